//! Accepts connections on a socket and serves gRPC or another protocol on them.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, FusedFuture as _, select_all};
use thiserror::Error;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::{Instant, sleep, timeout_at};
use trunkline_channel::Socket;
use trunkline_rpc::Process;
use trunkline_rpc::process::TaskGuard;

use crate::admission::{ClientLimits, Connection, Connections, Peer, Protection};
use crate::bounds::CONNECTIONS_PER_LISTENER_MAX;
use crate::listener::dispatch::RequestDispatcher;
use crate::listener::unregistered::UnregisteredSocket;
use crate::routes::Routes;

mod anonymous;
mod dispatch;
mod framing;
mod head_timer;
mod headers;
mod health;
mod kind;
mod layers;
mod plain_http;
mod read_ahead;
mod request_body;
mod serving;
mod unregistered;
mod visitor;

pub use kind::{ListenerKind, Page, Pages};
pub use visitor::Visitor;

/// How long a connection stays open after its certificate has become invalid, so that its calls can report the error.
const INVALID_CERTIFICATE_GRACE: Duration = Duration::from_secs(3);
/// Pause after a failed accept, which usually means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// An incoming connection, and the address of its other end if it has one.
pub type Accepted = (Box<dyn Socket>, Option<SocketAddr>);

/// A source of incoming connections for a [`Listener`], such as a bound TCP socket.
pub trait Accept: Send + 'static {
    /// Waits for the next connection.
    ///
    /// # Errors
    /// Returns the I/O error of a failed accept. The listener pauses and tries again.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>>;

    /// Returns how many accepted connections the whole process may keep open; `None` if they need no file descriptors.
    fn connections_max(&self) -> Option<usize> {
        None
    }

    /// Returns the port on which the latest connection was accepted, if this source has several.
    fn latest_port(&self) -> Option<u16> {
        None
    }
}

/// The error returned when binding a listening socket fails.
#[derive(Debug, Error)]
#[error("{address} cannot be listened on: {source}")]
pub struct BindError {
    /// The address as it was passed in.
    pub address: String,
    /// The error of the operating system.
    pub source: io::Error,
}

/// A running server. It accepts connections until it is dropped or shut down with [`Listener::drain`].
#[derive(Debug)]
pub struct Listener {
    draining: watch::Sender<bool>,
    connections: Arc<Semaphore>,
    accepting: Option<TaskGuard>,
}

/// A TCP socket that is bound but not served yet. Incoming connections wait in its backlog.
#[derive(Debug)]
pub struct BoundSocket(TcpListener);

impl BoundSocket {
    /// Binds `address`, given as `HOST:PORT`. Port 0 selects a free port.
    ///
    /// # Errors
    /// Returns [`BindError`] if binding fails, for example because the port is in use.
    pub async fn bind(address: &str) -> Result<Self, BindError> {
        let bound = TcpListener::bind(address).await;
        bound.map(Self).map_err(|source| BindError { address: address.to_owned(), source })
    }

    /// Returns the local address, including the port that was selected for port 0.
    ///
    /// # Errors
    /// Returns the error of the system call.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

impl Accept for BoundSocket {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async {
            let (stream, address) = self.0.accept().await?;
            stream.set_nodelay(true)?;
            Ok((Box::new(UnregisteredSocket::new(stream)?) as Box<dyn Socket>, Some(address)))
        })
    }

    /// Half of the file descriptor limit. The other half is for storage and outgoing connections.
    fn connections_max(&self) -> Option<usize> {
        let (soft, _) = rlimit::Resource::NOFILE.get().ok()?;
        usize::try_from(soft / 2).ok()
    }
}

/// Raises the soft file descriptor limit of the process to the hard limit, and returns the new limit.
///
/// # Errors
/// The error of the system call.
pub fn raise_open_files_limit() -> io::Result<u64> {
    rlimit::increase_nofile_limit(u64::MAX)
}

impl Listener {
    /// Starts a gRPC server that accepts connections from `bound` and serves the methods in `routes`. The standard
    /// gRPC health service reports the result of `healthy`. Connections and handlers run as tasks of `process`.
    ///
    /// The server accepts only plaintext, and allows every call.
    pub fn serve(
        bound: impl Accept,
        kind: ListenerKind,
        routes: Routes,
        healthy: Arc<dyn Fn() -> bool + Send + Sync>,
        process: &Process,
    ) -> Self {
        Self::serve_protected(bound, kind, Protection::default(), routes, healthy, process)
    }

    /// Like [`Listener::serve`], but with the access control and the audit log of `protection`.
    pub fn serve_protected(
        bound: impl Accept,
        kind: ListenerKind,
        protection: Protection,
        routes: Routes,
        healthy: Arc<dyn Fn() -> bool + Send + Sync>,
        process: &Process,
    ) -> Self {
        let limits = if let ListenerKind::Clients(limits) = &kind { Some(limits.clone()) } else { None };
        let dispatcher = Arc::new(RequestDispatcher::new(kind, routes, healthy, process.clone()));
        Self::serve_protocol(bound, limits, protection, process, move |connection, socket, closing| {
            serving::serve(dispatcher.clone(), connection, socket, closing)
        })
    }

    /// Starts a server for any protocol. `limits` is `None` unless the listener is for clients, and must not be shared
    /// with another listener.
    ///
    /// `serve` runs for each connection after its TLS handshake, and uses [`admission`](crate::admission) for its calls.
    /// Its last argument resolves when the listener drains or the peer's certificate has become invalid. It should then
    /// finish the calls in flight and return. It is cancelled if the connection is evicted.
    pub fn serve_protocol<F: Future<Output = ()> + Send + 'static>(
        bound: impl Accept,
        limits: Option<ClientLimits>,
        protection: Protection,
        process: &Process,
        serve: impl Fn(Arc<Connection>, Box<dyn Socket>, oneshot::Receiver<()>) -> F + Clone + Send + 'static,
    ) -> Self {
        let connections = Arc::new(Semaphore::new(CONNECTIONS_PER_LISTENER_MAX as usize));
        // Many idle clients must not decide the threads of the few busy connections between nodes.
        let task_name = if limits.is_some() { "client connection" } else { "node connection" };
        let is_secured = protection.security.as_ref().is_some_and(|security| !security.allows_plaintext);
        let (draining, open) =
            (watch::Sender::new(false), Connections::new(process.clone(), limits, is_secured));
        let drain = draining.subscribe();
        let serve = move |accepted, connection| {
            supervise(accepted, protection.clone(), connection, drain.clone(), serve.clone())
        };
        let accepting = accept(bound, open, connections.clone(), process.clone(), task_name, serve);
        let accepting = Some(process.spawn("listener", accepting).abort_on_drop());
        Self { draining, connections, accepting }
    }

    /// Stops accepting, shuts the open connections down gracefully, and waits for them to close until
    /// `deadline`.
    pub async fn drain(mut self, deadline: Instant) {
        self.accepting = None;
        self.draining.send_replace(true);
        let _ = timeout_at(deadline, self.connections.acquire_many(CONNECTIONS_PER_LISTENER_MAX)).await;
    }
}

async fn accept<F: Future<Output = ()> + Send + 'static>(
    mut listener: impl Accept,
    open: Arc<Connections>,
    connections: Arc<Semaphore>,
    process: Process,
    task_name: &'static str,
    serve: impl Fn(Accepted, Arc<Connection>) -> F,
) {
    loop {
        let Ok(connection) = connections.clone().acquire_owned().await else { return };
        let socket = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "accept failed");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some(mut registration) = open.admit(listener.connections_max()).await else {
            tracing::debug!("connection refused: the file descriptor limit is reached");
            continue;
        };
        if let Some(port) = listener.latest_port() {
            registration.connection.set_local_port(port);
        }
        let served = serve(socket, registration.connection.clone());
        process.spawn_balanced(task_name, async move {
            tokio::select! {
                biased;
                () = registration.evicted() => {}
                () = served => {}
            }
            drop(connection);
        });
    }
}

/// Performs the handshake of a connection, and runs `serve` until it returns or the peer's certificate is invalid.
async fn supervise<F: Future<Output = ()>>(
    (socket, address): Accepted,
    protection: Protection,
    connection: Arc<Connection>,
    mut draining: watch::Receiver<bool>,
    serve: impl FnOnce(Arc<Connection>, Box<dyn Socket>, oneshot::Receiver<()>) -> F,
) {
    let Some((peer, socket)) = Box::pin(Peer::accept(socket, address, protection)).await else { return };
    let (peer, (close, closing)) = (connection.set_peer(peer), oneshot::channel());
    let grace_over = async {
        let mut invalidated = pin!(peer.certificate_invalidated(connection.process()).fuse());
        tokio::select! {
            biased;
            () = &mut invalidated => {}
            // This also resolves when the listener is dropped.
            () = draining.wait_for(|draining| *draining).map(drop) => {}
        }
        let _ = close.send(());
        if !invalidated.is_terminated() {
            invalidated.await;
        }
        sleep(INVALID_CERTIFICATE_GRACE).await;
    };
    tokio::select! {
        biased;
        // This branch comes first, so that no call is served before the certificate's first check.
        () = grace_over => {}
        () = serve(connection.clone(), socket, closing) => {}
    }
}

// Several ports that one listener serves.

/// Sockets whose connections share the limits of one listener.
/// [`Connection::local_port`] tells them apart.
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
    use trunkline_cluster::OsProcess;

    use super::*;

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
