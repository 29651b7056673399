//! Several ports that one listener serves.

use std::io;

use futures::future::{BoxFuture, select_all};

use super::{Accept, Accepted, BoundSocket};

/// Sockets whose connections share the limits of one listener.
/// [`Connection::local_port`](crate::admission::Connection::local_port) tells them apart.
#[derive(Debug)]
pub struct BoundSockets(Vec<BoundSocket>);

impl BoundSockets {
    /// Combines `sockets`.
    ///
    /// # Panics
    /// If there is none.
    pub fn new(sockets: Vec<BoundSocket>) -> Self {
        assert!(!sockets.is_empty(), "a listener needs a socket");
        Self(sockets)
    }
}

impl Accept for BoundSockets {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async move {
            let accepts = select_all(self.0.iter_mut().map(Accept::accept));
            let (accepted, index, others) = accepts.await;
            drop(others);
            // The socket becomes the last one, so that a busy port cannot starve the others.
            self.0.rotate_left(index + 1);
            accepted
        })
    }

    fn connections_max(&self) -> Option<usize> {
        self.0.first()?.connections_max()
    }

    fn latest_port(&self) -> Option<u16> {
        Some(self.0.last()?.address().ok()?.port())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use trunkline_runtime::OsProcess;

    use super::*;
    use crate::{Listener, Protection};

    #[tokio::test]
    async fn connection_knows_its_port() {
        let mut sockets = Vec::new();
        for _ in 0..3 {
            sockets.push(BoundSocket::bind("127.0.0.1:0").await.unwrap());
        }
        let addresses = [1, 1, 0, 2].map(|index| sockets[index].address().unwrap());
        let _listener = Listener::serve_protocol(
            BoundSockets::new(sockets),
            None,
            Protection::default(),
            &OsProcess::new(|_| ()).process(),
            |connection, mut socket, _| async move {
                socket.write_u16(connection.local_port()).await.unwrap();
            },
        );
        for address in addresses {
            let mut client = TcpStream::connect(address).await.unwrap();
            assert_eq!(client.read_u16().await.unwrap(), address.port());
        }
    }
}
