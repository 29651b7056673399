//! Opens a connection to an address: the socket, then the HTTP/2 handshake.

use std::sync::Arc;

use tokio::time::timeout;
use tonic::Status;
use trunkline_rpc::Process;
use trunkline_types::limits::CONNECT_TIMEOUT;

use crate::connection::{Connection, unreachable};
use crate::socket::Dial;

/// Opens HTTP/2 connections on sockets from `dial`. Their tasks belong to `process`.
#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    pub(crate) process: Process,
    pub(crate) dial: Arc<dyn Dial>,
}

impl Dialer {
    /// Connects to `address`. With `verify`, also waits for the peer's first bytes, because the kernel accepts
    /// connections for a paused process.
    pub(crate) async fn connect(&self, address: &Arc<str>, verify: bool) -> Result<Connection, DialError> {
        let attempt = async {
            let socket = self.dial.dial(address).await.map_err(|error| unreachable(address, error));
            let socket = socket.map_err(DialError::Failed)?;
            let connection = Connection::over(socket, address.clone(), &self.process).await;
            let connection = connection.map_err(DialError::Failed)?;
            if verify && !connection.peer_responds().await {
                return Err(DialError::TimedOut);
            }
            Ok(connection)
        };
        timeout(CONNECT_TIMEOUT, attempt).await.unwrap_or(Err(DialError::TimedOut))
    }
}

/// Why a connection attempt failed.
#[derive(Debug)]
pub(crate) enum DialError {
    /// The peer did not respond.
    TimedOut,
    /// Any other reason, such as a refused connection.
    Failed(Status),
}
