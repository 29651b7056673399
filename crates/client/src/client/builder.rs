//! Creates clients that connect over gRPC.

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::{BoxFuture, err};
use rand::Rng as _;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use trunkline_api::status::not_stored;
use trunkline_api::v1::Compression;
use trunkline_api::{Code, Status};
use trunkline_channel::{Credentials, CredentialsError, GrpcTransport, is_tls_failure};
use trunkline_rpc::{CallOptions, Network, Peer, Process, ProcessPort, RawMessage, RawStream, Transport};

use super::Client;
use crate::endpoints::{Endpoints, InvalidEndpoints};
use crate::options::Options;
use crate::ping::ping_any;

/// The error of [`Client::connect`] and [`ClientBuilder::connect`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum ConnectError {
    /// The text is not a list of endpoints.
    #[error(transparent)]
    InvalidEndpoints(#[from] InvalidEndpoints),
    /// No endpoint responded within 2 s. Contains the error of the endpoint that failed last.
    #[error("no endpoint is reachable: {}", .0.message())]
    Unreachable(Status),
    /// The CA, token or certificate cannot be loaded.
    #[error(transparent)]
    InvalidCredentials(#[from] CredentialsError),
    /// TLS failed, and no other endpoint responded. The message names the certificate or setting that is wrong.
    #[error("{}", .0.message())]
    Tls(Status),
    /// A server rejected the token or certificate, or requires one. No other endpoint accepted the client.
    #[error("the server rejected the client: {}", .0.message())]
    Rejected(Status),
}

impl ConnectError {
    /// Returns the most specific of the endpoints' errors. `errors` must not be empty.
    fn from_pings(errors: Vec<Status>) -> Self {
        let is_rejection =
            |error: &Status| matches!(error.code(), Code::Unauthenticated | Code::PermissionDenied);
        let error = errors.into_iter().max_by_key(|error| (is_rejection(error), is_tls_failure(error)));
        match error.expect("there is an endpoint") {
            error if is_rejection(&error) => Self::Rejected(error),
            error if is_tls_failure(&error) => Self::Tls(error),
            error => Self::Unreachable(error),
        }
    }
}

/// Configures a [`Client`]. Created by [`Client::builder`].
///
/// ```no_run
/// use std::time::Duration;
///
/// use trunkline_client::Client;
///
/// # async fn connect() -> Result<(), Box<dyn std::error::Error>> {
/// let client = Client::builder("nyc=10.0.0.1:7101,sea=10.2.0.1:7101".parse()?)
///     .ca("ca.pem")
///     .token_file("billing.token")
///     .deadline(Duration::from_secs(30))
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct ClientBuilder {
    endpoints: Endpoints,
    options: Options,
    credentials: Credentials,
}

impl ClientBuilder {
    pub(super) fn new(endpoints: Endpoints) -> Self {
        Self { endpoints, options: Options::default(), credentials: Credentials::default() }
    }

    /// Uses TLS, and trusts only the CAs in this PEM file instead of those of the operating system.
    pub fn ca(self, path: impl Into<PathBuf>) -> Self {
        Self { credentials: self.credentials.ca(path), ..self }
    }

    /// Uses TLS, and authenticates with this bearer token. Streams end when it expires.
    pub fn token(self, token: impl Into<String>) -> Self {
        Self { credentials: self.credentials.token(token), ..self }
    }

    /// Uses TLS, and authenticates with the bearer token in this file. The file is read again when it changes. A call or
    /// consumer whose token expires continues with the newer one.
    pub fn token_file(self, path: impl Into<PathBuf>) -> Self {
        Self { credentials: self.credentials.token_file(path), ..self }
    }

    /// Uses TLS, and authenticates with the certificate and private key in these PEM files. Each new connection uses
    /// their current contents.
    pub fn client_certificate(self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { credentials: self.credentials.client_certificate(cert, key), ..self }
    }

    /// Replaces the CA, the token and the certificate, for example with [`Credentials::from_env`].
    pub fn credentials(self, credentials: Credentials) -> Self {
        Self { credentials, ..self }
    }

    /// Sets the time limit for one call, including all retries. See [`Options::deadline`].
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.options.deadline = deadline;
        self
    }

    /// Sets how often the client measures its latency to each datacenter, in order to choose the nearest one. See
    /// [`Options::ping_interval`].
    pub fn ping_interval(mut self, interval: Duration) -> Self {
        self.options.ping_interval = interval;
        self
    }

    /// Sets whether the client prefers datacenters in the order in which their endpoints are listed, instead of by
    /// lowest latency. See [`Options::prefer_configured_order`].
    pub fn prefer_configured_order(mut self, enabled: bool) -> Self {
        self.options.prefer_configured_order = enabled;
        self
    }

    /// Makes the client compress its pushes. See [`Options::compression`].
    pub fn compression(mut self, compression: Compression) -> Self {
        self.options.compression = compression;
        self
    }

    /// Replaces all [`Options`], including those set before.
    pub fn options(self, options: Options) -> Self {
        Self { options, ..self }
    }

    /// Creates the client, and waits until one datacenter responds.
    ///
    /// # Errors
    /// Fails like [`Client::connect`].
    pub async fn connect(self) -> Result<Client, ConnectError> {
        let process = Process::new(TokioProcess(Handle::current()));
        let client = Client::with_network(self.network(&process)?, process, &self.endpoints, self.options);
        ping_any(&client.caller.inner).await.map_err(ConnectError::from_pings)?;
        Ok(client)
    }

    /// Creates the client without waiting for a connection. If the cluster is unreachable, its calls fail. If the
    /// credentials cannot be loaded, all its calls fail with `FAILED_PRECONDITION`.
    ///
    /// # Panics
    /// If it is called outside a Tokio runtime.
    pub fn connect_lazy(self) -> Client {
        let process = Process::new(TokioProcess(Handle::current()));
        let network = self.network(&process).unwrap_or_else(|error| {
            Network::new(FailingTransport(not_stored(&Status::failed_precondition(error.to_string()))))
        });
        Client::with_network(network, process, &self.endpoints, self.options)
    }

    fn network(&self, process: &Process) -> Result<Network, CredentialsError> {
        GrpcTransport::new(process.clone()).with_credentials(&self.credentials).map(Network::new)
    }
}

/// A transport that fails every call with the same error.
struct FailingTransport(Status);

impl Transport for FailingTransport {
    fn call(
        &self,
        _: &Peer,
        _: &'static str,
        _: RawMessage,
        _: CallOptions,
    ) -> BoxFuture<'static, Result<RawMessage, Status>> {
        Box::pin(err(self.0.clone()))
    }

    fn open(
        &self,
        _: &Peer,
        _: &'static str,
        _: CallOptions,
    ) -> BoxFuture<'static, Result<RawStream, Status>> {
        Box::pin(err(self.0.clone()))
    }
}

// Runs the client's background tasks on the application's Tokio runtime.

/// A [`ProcessPort`] for a library. Unlike that of a server, it never exits the process.
pub(crate) struct TokioProcess(pub(crate) Handle);

impl ProcessPort for TokioProcess {
    fn spawn(&self, _name: &'static str, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        self.0.spawn(task)
    }

    #[allow(clippy::disallowed_methods, reason = "this is the replacement")]
    fn wall_clock_ms(&self) -> u64 {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }

    fn random(&self) -> u64 {
        rand::rng().next_u64()
    }

    fn fail(&self, reason: &str) {
        panic!("{reason}");
    }
}
