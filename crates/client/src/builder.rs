//! Creates clients that connect over gRPC.

use std::time::Duration;

use tokio::runtime::Handle;
use trunkline_api::Status;
use trunkline_channel::GrpcTransport;
use trunkline_rpc::{Network, Process};

use crate::client::Client;
use crate::endpoints::{Endpoints, InvalidEndpoints};
use crate::options::Options;
use crate::ping::ping_any;
use crate::tokio_process::TokioProcess;

/// The error of [`Client::connect`] and [`ClientBuilder::connect`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum ConnectError {
    /// The text is not a list of endpoints.
    #[error(transparent)]
    InvalidEndpoints(#[from] InvalidEndpoints),
    /// No endpoint responded within 2 s. Contains the error of the endpoint that failed last.
    #[error("no endpoint is reachable: {}", .0.message())]
    Unreachable(Status),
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
}

impl Client {
    /// Connects to a cluster with the default options. `endpoints` lists the client address of each datacenter,
    /// as in `nyc=HOST:PORT,sea=HOST:PORT`.
    ///
    /// Returns as soon as one datacenter responds. The client runs its background tasks on the current Tokio
    /// runtime.
    ///
    /// # Errors
    /// - [`ConnectError::InvalidEndpoints`] if `endpoints` is malformed.
    /// - [`ConnectError::Unreachable`] if no datacenter responds. Retry, or use [`ClientBuilder::connect_lazy`].
    pub async fn connect(endpoints: &str) -> Result<Self, ConnectError> {
        Self::builder(endpoints.parse()?).connect().await
    }

    /// Returns a builder for a client of `endpoints`. Use it instead of [`Client::connect`] to change the default
    /// options.
    pub fn builder(endpoints: Endpoints) -> ClientBuilder {
        ClientBuilder { endpoints, options: Options::default() }
    }
}

impl ClientBuilder {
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

    /// Sets whether the client gives each message a producer ID and a sequence number. The cluster deduplicates by
    /// these, which makes every push safe to retry. Enabled by default. See [`Options::producers`].
    pub fn assign_producer_ids(mut self, enabled: bool) -> Self {
        self.options.producers = enabled;
        self
    }

    /// Replaces all options, including those set before.
    pub fn options(self, options: Options) -> Self {
        Self { options, ..self }
    }

    /// Creates the client, and waits until one datacenter responds.
    ///
    /// # Errors
    /// [`ConnectError::Unreachable`] if none does.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        let client = self.connect_lazy();
        ping_any(&client.inner).await.map_err(ConnectError::Unreachable)?;
        Ok(client)
    }

    /// Creates the client without waiting for a connection. If the cluster is unreachable, its calls fail.
    ///
    /// # Panics
    /// If it is called outside a Tokio runtime.
    pub fn connect_lazy(self) -> Client {
        let process = Process::new(TokioProcess(Handle::current()));
        let network = Network::new(GrpcTransport::new(process.clone()));
        Client::with_network(network, process, &self.endpoints, self.options)
    }
}
