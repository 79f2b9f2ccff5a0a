//! A `quorate test-server` process, and its control API.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::{Client, Process, http1};

/// The process is killed on drop.
pub struct TestServer {
    pub process: Process,
    /// The JSON line that the server printed when it became ready.
    pub ready: Value,
}

impl TestServer {
    /// Blocks until the server is ready.
    pub fn start(binary: &Path, args: &[&str]) -> TestServer {
        let mut command = Command::new(binary);
        let mut process = Process::start(command.arg("test-server").args(args).stdin(Stdio::piped()).stdout(Stdio::piped()));
        let mut line = String::new();
        BufReader::new(process.child().stdout.as_mut().expect("a pipe")).read_line(&mut line).expect("the pipe is readable");
        TestServer { process, ready: serde_json::from_str(&line).unwrap_or_else(|error| panic!("{line:?} is no JSON: {error}")) }
    }

    pub fn client(&self, member: usize) -> Client {
        Client::at(address(&self.ready["endpoints"][member]))
    }

    pub fn control_address(&self) -> SocketAddr {
        address(&self.ready["control"])
    }

    /// Calls an endpoint of the control API, and panics if the call fails.
    pub fn control(&self, path: &str, body: &str) -> Value {
        let response =
            http1::request(self.control_address(), &format!("POST {path} HTTP/1.1\r\nHost: localhost"), body).expect("a response");
        assert_eq!(response.status, 200, "{path} {body}: {}", response.body);
        serde_json::from_str(&response.body).expect("the response is JSON")
    }
}

fn address(url: &Value) -> SocketAddr {
    url.as_str().and_then(|url| url.split_once("://")?.1.parse().ok()).unwrap_or_else(|| panic!("{url} has no address"))
}
