//! A minimal HTTP/1 client for probes, metrics and REST APIs.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, bail};

const TIMEOUT: Duration = Duration::from_secs(40);
const BYTES_MAX: u64 = 16 << 20;

/// An HTTP response.
#[derive(Debug)]
pub struct Page {
    /// The status code.
    pub status: u16,
    /// The status line and the headers, in lower case.
    pub head: String,
    /// The response body.
    pub body: String,
}

/// Sends a GET request.
///
/// # Errors
/// Returns an error if the connection fails or the response is not HTTP.
pub fn get(address: SocketAddr, path: &str) -> anyhow::Result<Page> {
    call(address, "GET", path)
}

/// Sends a GET request with an API key or a token, as Prometheus does.
///
/// # Errors
/// Returns an error if the connection fails or the response is not HTTP.
pub fn get_with_key(address: SocketAddr, path: &str, key: &str) -> anyhow::Result<Page> {
    send(address, "GET", path, &format!("Authorization: Bearer {key}\r\n"), "")
}

/// Sends a request without a body.
///
/// # Errors
/// Returns an error if the connection fails or the response is not HTTP.
pub fn call(address: SocketAddr, method: &str, path: &str) -> anyhow::Result<Page> {
    send(address, method, path, "", "")
}

/// Sends a request with a JSON body. Each line of `headers` ends with `\r\n`.
///
/// # Errors
/// Returns an error if the connection fails or the response is not HTTP.
pub fn send_json(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> anyhow::Result<Page> {
    send(address, method, path, &format!("Content-Type: application/json\r\n{headers}"), body)
}

fn send(address: SocketAddr, method: &str, path: &str, headers: &str, body: &str) -> anyhow::Result<Page> {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).context("cannot connect")?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    // With HTTP/1.0 the body ends with the connection and is never chunked.
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
    )?;
    let mut bytes = Vec::new();
    stream.take(BYTES_MAX).read_to_end(&mut bytes).context("cannot read the response")?;
    let text = String::from_utf8(bytes).context("the response is not UTF-8")?;
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        bail!("the response has no header: {text:?}")
    };
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.with_context(|| format!("the response has no status code: {head:?}"))?;
    Ok(Page { status, head: head.to_lowercase(), body: body.to_owned() })
}
