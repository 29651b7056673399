//! A minimal blocking HTTP client.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

/// Sends a GET request. Returns the response including its headers, or `None` if the connection fails.
///
/// # Panics
/// Panics if the response is not UTF-8.
pub fn get(address: &str, path: &str) -> Option<String> {
    let mut stream = TcpStream::connect(address).ok()?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").ok()?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).ok()?;
    Some(String::from_utf8(response).expect("it answers with text"))
}

/// Percent-encodes `text` for use in a query string.
pub fn percent_encode(text: &str) -> String {
    let byte = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' => char::from(byte).to_string(),
        other => format!("%{other:02X}"),
    };
    text.bytes().map(byte).collect()
}
