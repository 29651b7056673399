//! The byte streams below HTTP/2: TCP sockets, or their replacement in a simulation.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::resolver::Resolver;

/// The resolver of all connections of this process. Running nodes can reconnect during a day without name servers.
static RESOLVER: LazyLock<Resolver> = LazyLock::new(|| Resolver::new(Duration::from_secs(24 * 60 * 60)));

/// An ordered, bidirectional byte stream.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Socket for S {}

/// Opens outgoing connections.
pub trait Dial: fmt::Debug + Send + Sync + 'static {
    /// Returns the addresses to dial for `address`, in the order in which to try them. The default is `address` itself.
    ///
    /// # Errors
    /// Returns the error of the name lookup.
    fn resolve(&self, address: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
        Box::pin(std::future::ready(Ok(vec![address.to_owned()])))
    }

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
    fn resolve(&self, address: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
        Box::pin(resolve(address.to_owned()))
    }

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

async fn resolve(address: String) -> io::Result<Vec<String>> {
    if address.parse::<SocketAddr>().is_ok() {
        return Ok(vec![address]);
    }
    let (host, port) = address
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)))
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the address is not HOST:PORT"))?;
    let mut found = RESOLVER.resolve(host).await?;
    found.iter_mut().for_each(|address| address.set_port(port));
    Ok(found.iter().map(SocketAddr::to_string).collect())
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
