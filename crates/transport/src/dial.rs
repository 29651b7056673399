//! Opens a connection to an address: DNS, TCP, the optional WAN emulation, and the HTTP/2 handshake.

use std::io;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Status;
use trunkline_ports::Process;
use trunkline_types::DatacenterName;
use trunkline_types::limits::CONNECT_TIMEOUT;

use crate::connection::{Connection, unreachable};
use crate::delay_line::DelayLine;
use crate::socket::{Dial, Socket};
use crate::wan::{Wan, WanLinkPair};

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

/// Dials TCP sockets from `datacenter`, through the emulated `wan` of `trunkline dev` if there is one.
#[derive(Debug)]
pub(crate) struct Tcp {
    pub(crate) process: Process,
    pub(crate) datacenter: DatacenterName,
    pub(crate) wan: Option<Arc<Wan>>,
}

impl Dial for Tcp {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
        let links = self.wan.as_ref().and_then(|wan| wan.links(&self.datacenter, address));
        connect(address.to_owned(), links, self.process.clone()).boxed()
    }
}

async fn connect(
    address: String,
    links: Option<WanLinkPair>,
    process: Process,
) -> io::Result<Box<dyn Socket>> {
    if let Some((outbound, inbound)) = &links {
        outbound.handshake(inbound).await;
    }
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(match links {
        None => Box::new(stream),
        Some((outbound, inbound)) => {
            let (reader, writer) = stream.into_split();
            Box::new(DelayLine::over(reader, writer, outbound, inbound, &process))
        }
    })
}
