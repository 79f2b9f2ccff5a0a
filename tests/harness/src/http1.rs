//! One HTTP/1 request per connection. Callers write the request line and the headers themselves, so that they can send unusual ones.

use std::fmt::Display;
use std::io::{self, Read, Write};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

#[derive(Debug, Default)]
pub struct Response {
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    pub body: String,
}

/// The head of a plain GET request.
pub fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: localhost")
}

/// Sends a request to an address or an `http` URL, and blocks until the response is complete.
pub fn request(to: impl Display, head: &str, body: &str) -> io::Result<Response> {
    let (mut stream, mut received) = (std::net::TcpStream::connect(to.to_string().trim_start_matches("http://"))?, Vec::new());
    stream.set_read_timeout(Some(crate::CALL_LIMIT))?;
    stream.write_all(encode(head, body).as_bytes())?;
    stream.read_to_end(&mut received)?;
    parse(&received)
}

/// Sends a request on an open connection.
pub async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, head: &str, body: &str) -> io::Result<Response> {
    stream.write_all(encode(head, body).as_bytes()).await?;
    let mut received = Vec::new();
    match stream.read_to_end(&mut received).await {
        // Some servers close a TLS connection without sending close_notify.
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => parse(&received),
    }
}

pub fn encode(head: &str, body: &str) -> String {
    format!("{head}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn parse(received: &[u8]) -> io::Result<Response> {
    let text = String::from_utf8_lossy(received);
    let parts = text.split_once("\r\n\r\n").and_then(|(head, body)| Some((head.split(' ').nth(1)?.parse().ok()?, head, body)));
    let (status, head, body) = parts.ok_or_else(|| io::Error::other(format!("invalid response {text:?}")))?;
    Ok(Response { status, head: head.into(), body: body.into() })
}
