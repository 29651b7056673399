//! The probe as a long-running service, with one instance per datacenter.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;
use thiserror::Error;
use tokio::sync::watch;
use trunkline_ports::{Host, Router};
use trunkline_runtime::{Backoff, Service, Shutdown};
use trunkline_types::ClusterMap;
use trunkline_wire::internal::GetStatusResponse;

use crate::lags;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::page::{self, Shown};
use crate::probe::Probe;
use crate::world::Target;

/// The delay before the first large transfer, so that a probe in a restart loop does not push a large message
/// on every start.
const LARGE_FIRST: Duration = Duration::from_secs(3_600);

/// The error returned by [`start`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StartError {
    /// The configuration is invalid. The message names the key.
    #[error("probe: {0}")]
    Options(String),
}

/// The handles of a started probe service.
pub struct Started {
    /// The hooks through which the node monitors and drains the service.
    pub service: Service,
    /// Renders the current status page as HTML.
    pub page: Arc<dyn Fn() -> String + Send + Sync>,
}

impl fmt::Debug for Started {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Started").field("service", &self.service).finish_non_exhaustive()
    }
}

/// Starts the probe service. The cluster map must have version 1 or higher.
///
/// Measuring starts as soon as the probe has created its topics in any datacenter. Until then, its page shows
/// that nothing is measured.
///
/// # Errors
/// Returns [`StartError`], before any task is started, if the options are invalid or have no endpoint for
/// this datacenter.
#[allow(clippy::unused_async, reason = "every service starts alike")]
pub async fn start(
    host: Host,
    options: Options,
    shutdown: Shutdown,
    metrics: &mut Registry,
) -> Result<Started, StartError> {
    let home = host.identity.datacenter.0.clone();
    options.validate().map_err(StartError::Options)?;
    let endpoints = options.addresses().map_err(StartError::Options)?;
    if !endpoints.datacenters().any(|name| name == home) {
        let problem = format!("endpoints: there is none of {home}, where this probe is");
        return Err(StartError::Options(problem));
    }
    let target = Target {
        network: host.network.clone(),
        process: host.process.clone(),
        endpoints,
        // Use the datacenter's name. On Kubernetes the node's name changes on each start, and each name would
        // leave topics behind.
        name: home.clone(),
        home: Some(home),
        every: options.every,
        large: Some(LARGE_FIRST),
        map: None,
    };
    let shown = Arc::new(watch::Sender::new(None));
    let probing = run(target, host.map.clone(), Metrics::new(metrics), shown.clone(), shutdown);
    let task = host.process.spawn("probe", probing);
    let name = host.identity.name.clone();
    Ok(Started {
        service: Service {
            internal: Router::new(),
            public: Router::new(),
            status: Arc::new(GetStatusResponse::default),
            ready: Arc::new(|| true),
            drained: Box::pin(task.ended()),
        },
        page: Arc::new(move || page::html(&name, shown.borrow().as_ref())),
    })
}

/// Runs the probe until the node starts draining. The topics are kept for the next start. A new cluster map
/// restarts the probe, because there may be new nodes to cover.
async fn run(
    mut target: Target,
    mut map: watch::Receiver<Arc<ClusterMap>>,
    metrics: Metrics,
    shown: Arc<watch::Sender<Option<Shown>>>,
    shutdown: Shutdown,
) {
    let (schedule, places) = target.schedule(0);
    metrics.begin(&schedule, &places);
    loop {
        target.map = Some(map.borrow_and_update().clone());
        tokio::select! {
            biased;
            () = shutdown.draining() => return,
            Ok(()) = map.changed() => {}
            () = probe(&target, &metrics, &shown) => {}
        }
    }
}

/// Starts the probe, retrying until that succeeds, and runs it until the future is dropped.
async fn probe(target: &Target, metrics: &Metrics, shown: &watch::Sender<Option<Shown>>) {
    let mut backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));
    let probe = loop {
        match Probe::begin(target, metrics.clone()).await {
            Ok(probe) => break probe,
            Err(why) => tracing::info!(%why, "the probe cannot start yet"),
        }
        backoff.wait(&target.process).await;
    };
    let world = probe.world();
    shown.send_replace(Some(Shown { board: world.board.clone(), covered: world.covered }));
    // The probe's tasks run for as long as `probe` stays in scope.
    lags::look(world, metrics).await;
}
