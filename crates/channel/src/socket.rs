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
        Box::pin(async move {
            let stream = connect_tcp(&address).await?;
            // The kernel would otherwise keep sending the data of a closed connection. After a network cut, a push
            // that has failed long ago could then arrive, and replace a newer value of its key.
            stream.set_zero_linger()?;
            Ok(Box::new(stream) as Box<dyn Socket>)
        })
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

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn closing_aborts_the_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = Tcp.dial(&listener.local_addr().unwrap().to_string()).await.unwrap();
        let (mut accepted, _) = listener.accept().await.unwrap();
        drop(socket);
        assert_eq!(accepted.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
}
