//! Opens a connection to an address: the name lookup, the socket, then TLS if it is configured, then the HTTP/2 handshake.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;
use trunkline_rpc::fallback::connect_any;
use trunkline_rpc::{Process, TrafficClass};
use trunkline_types::limits::CONNECT_TIMEOUT;

use crate::connection::Connection;
use crate::error::{connect_failure, is_tls_failure};
use crate::security::{Secured, Security};
use crate::socket::{Dial, Socket};

/// How long an attempt runs before one at the host's next address starts.
const STAGGER: Duration = Duration::from_millis(250);

/// Opens HTTP/2 connections on sockets from `dial`. Their tasks belong to `process`.
#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    pub(crate) process: Process,
    dial: Arc<dyn Dial>,
    /// `None` for plaintext.
    pub(crate) security: Option<Security>,
    /// The traffic that the connections will carry.
    pub(crate) class: TrafficClass,
}

impl Dialer {
    /// Creates a dialer without TLS.
    pub(crate) fn new(process: Process, dial: Arc<dyn Dial>) -> Self {
        Self { process, dial, security: None, class: TrafficClass::Records }
    }

    /// Looks up the targets to dial for `address`. This can take up to a minute.
    pub(crate) async fn resolve(&self, address: &str) -> Result<Vec<String>, Status> {
        self.dial.resolve(address).await.map_err(|error| connect_failure(address, error))
    }

    /// Connects to one of the `targets` of `address`. With `verify`, or if there is a choice, also waits for the peer's first
    /// bytes, because the kernel accepts connections for a paused process.
    pub(crate) async fn connect(
        &self,
        address: &Arc<str>,
        targets: Vec<String>,
        verify: bool,
    ) -> Result<Connection, DialError> {
        let verify = verify || targets.len() > 1;
        let connect = |target: String| self.connect_to(address, target, verify);
        connect_any(targets, STAGGER, connect).await.map_err(|errors| {
            let error = errors.into_iter().max_by_key(DialError::relevance);
            error.unwrap_or_else(|| no_address(address).into())
        })
    }

    async fn connect_to(
        &self,
        address: &Arc<str>,
        target: String,
        verify: bool,
    ) -> Result<Connection, DialError> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let socket = timeout_at(deadline, self.dial.dial(&target)).await.map_err(|_| DialError::TimedOut)?;
        let socket = socket.map_err(|error| connect_failure(address, error))?;
        let connection = match &self.security {
            None => timeout_at(deadline, self.over_plaintext(socket, address, verify)).await,
            // TLS adds up to two round trips. They get their own timeout, so that a host that drops all packets is
            // detected as early as without TLS.
            Some(security) => timeout(CONNECT_TIMEOUT, self.over_tls(security, socket, address)).await,
        };
        connection.unwrap_or(Err(DialError::TimedOut))
    }

    /// Opens a socket to `address`, with TLS if it is configured. It has no timeout.
    pub(crate) async fn open_socket(&self, address: &Arc<str>) -> Result<Box<dyn Socket>, Status> {
        let targets = self.resolve(address).await?;
        let socket = connect_any(targets, STAGGER, |target: String| self.dial.dial(&target)).await;
        let socket = socket.map_err(|errors| match errors.first() {
            Some(error) => connect_failure(address, error),
            None => no_address(address),
        })?;
        match &self.security {
            None => Ok(socket),
            Some(security) => Ok(security.secure(socket, address).await?.socket),
        }
    }

    async fn over_plaintext(
        &self,
        socket: Box<dyn Socket>,
        address: &Arc<str>,
        verify: bool,
    ) -> Result<Connection, DialError> {
        let connection = Connection::over(socket, address.clone(), None, &self.process, self.class).await?;
        if !verify {
            return Ok(connection);
        }
        let responds = connection.peer_responds().await;
        match connection.plaintext_rejection() {
            Some(error) => Err(error.into()),
            None if responds => Ok(connection),
            None => Err(DialError::TimedOut),
        }
    }

    async fn over_tls(
        &self,
        security: &Security,
        socket: Box<dyn Socket>,
        address: &Arc<str>,
    ) -> Result<Connection, DialError> {
        let Secured { socket, server, has_certificate } = security.secure(socket, address).await?;
        let connection = Connection::over(socket, address.clone(), server, &self.process, self.class).await?;
        // In TLS 1.3, only the server's first bytes show that it has accepted the client certificate.
        if has_certificate && !connection.peer_responds().await {
            return Err(connection.rejection().into());
        }
        Ok(connection)
    }
}

fn no_address(address: &str) -> Status {
    connect_failure(address, "its name has no address")
}

/// Why a connection attempt failed.
#[derive(Debug)]
pub(crate) enum DialError {
    /// The peer did not respond.
    TimedOut,
    /// Any other reason, such as a refused connection.
    Failed(Status),
}

impl DialError {
    /// Ranks the errors of several targets. A timeout outranks a refusal, so that later calls do not wait for it again.
    fn relevance(&self) -> u8 {
        match self {
            Self::Failed(error) if is_tls_failure(error) => 2,
            Self::TimedOut => 1,
            Self::Failed(_) => 0,
        }
    }
}

impl From<Status> for DialError {
    fn from(error: Status) -> Self {
        Self::Failed(error)
    }
}
