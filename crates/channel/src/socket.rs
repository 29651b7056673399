//! The byte streams below HTTP/2: TCP sockets, or their replacement in a simulation.

use std::fmt;
use std::io;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// An ordered, bidirectional byte stream.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Socket for S {}

/// Opens outgoing connections.
pub trait Dial: fmt::Debug + Send + Sync + 'static {
    /// Connects to `address`. The future may never resolve, so the caller must apply a timeout.
    ///
    /// # Errors
    /// Returns the I/O error of a failed attempt.
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>>;
}

/// Dials TCP sockets.
#[derive(Debug)]
pub(crate) struct Tcp;

impl Dial for Tcp {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
        let address = address.to_owned();
        Box::pin(async move { Ok(Box::new(connect_tcp(&address).await?) as Box<dyn Socket>) })
    }
}

/// Connects to `address`, given as `HOST:PORT`, with Nagle's algorithm disabled.
///
/// # Errors
/// Returns the error of the name lookup or of the connection attempt.
pub async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
