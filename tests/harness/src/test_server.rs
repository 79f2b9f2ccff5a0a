//! A `quorate test-server` process, and its control API.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::{Client, Process};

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
        let (status, answer) = TestServer::request(self.control_address(), &format!("POST {path} HTTP/1.1\r\nHost: localhost"), body);
        assert_eq!(status, 200, "{path} {body}: {answer}");
        serde_json::from_str(&answer).expect("the answer is JSON")
    }

    /// Sends an HTTP request with this first line and these headers. Returns the status and the body.
    pub fn request(to: SocketAddr, head: &str, body: &str) -> (u16, String) {
        let (mut stream, mut answer) = (TcpStream::connect(to).expect("the port is open"), String::new());
        let request = format!("{head}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut answer)).expect("the request is answered");
        let (head, body) = answer.split_once("\r\n\r\n").expect("the answer has a head");
        (head[9..12].parse().expect("a status"), body.to_owned())
    }
}

fn address(url: &Value) -> SocketAddr {
    url.as_str().and_then(|url| url.split_once("://")?.1.parse().ok()).unwrap_or_else(|| panic!("{url} has no address"))
}
