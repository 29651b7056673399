//! `trunkline serve`: runs selected roles of one datacenter in one process.

mod config;

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use futures::future::{join_all, select_all};
use tokio::time::Instant;
use trunkline_ports::Network;
use trunkline_runtime::OsProcess;
use trunkline_storage::SharedMemory;
use trunkline_transport::{GrpcTransport, Neighbors, raise_open_files_limit};
use trunkline_types::{DatacenterName, Role};

pub use self::config::Config;
use self::config::serves_clients;
use crate::admin::{Admin, Known, Subject};
use crate::follow_map::Follower;
use crate::front::Front;
use crate::known_map::KnownMap;
use crate::metrics::Metrics;
use crate::node::{Node, Surroundings, stop_all};
use crate::refusal::{Kind, Refusal};
use crate::signals::Signals;

/// Run one or more roles of a datacenter: push, pop, message-id, subscription-position, message-store, probe.
#[derive(Clone, Debug, Args)]
pub struct Serve {
    /// The roles to run, such as push,pop
    #[arg(value_delimiter = ',', required = true, value_name = "ROLE[,ROLE…]")]
    roles: Vec<Role>,
    /// The configuration file. Environment variables of the form TRUNKLINE_SECTION__KEY override it.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Override a setting from the file or environment: --set listen.admin=127.0.0.1:7121
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
}

impl Serve {
    /// Runs until SIGINT or SIGTERM, then drains the work in flight and stops.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or a node cannot start.
    pub async fn run(self) -> anyhow::Result<()> {
        let config = Config::read(&self.config, &self.set)?;
        config.validate(&self.roles).map_err(exit_error)?;
        let _telemetry = trunkline_telemetry::init(&config.telemetry, "trunkline")?;
        let _panics = trunkline_telemetry::abort_on_panic();
        let mut signals = Signals::listen();
        let process = tokio::select! {
            biased;
            () = signals.stop() => return Ok(()),
            process = Process::start(&config, &self.roles) => process,
        };
        let process = match process {
            // Docker and Kubernetes restart a process whatever its exit code, so exiting again would be a crash loop.
            Err(refusal) if refusal.kind() == Kind::MarkedCorrupt => {
                tracing::error!(%refusal, "not serving; waiting to be stopped");
                signals.stop().await;
                return Ok(());
            }
            other => other.map_err(exit_error)?,
        };
        let outcome = tokio::select! {
            biased;
            () = signals.stop() => Ok(()),
            refusal = process.failed() => Err(refusal),
        };
        tracing::info!("stopping");
        signals.or_at_once(process.stop(Instant::now() + config.node.drain_timeout)).await;
        outcome.map_err(exit_error)
    }
}

/// Converts a transient start-up error into a plain error, because supervisors retry exit code 1 but not exit
/// code 2.
fn exit_error(refusal: Refusal) -> anyhow::Error {
    if refusal.kind() == Kind::Transient { anyhow::anyhow!("{refusal}") } else { refusal.into() }
}

/// The running nodes and listeners of this process.
struct Process {
    nodes: Vec<Node>,
    front: Option<Front>,
    admin: Admin,
}

impl Process {
    async fn start(config: &Config, roles: &[Role]) -> Result<Self, Refusal> {
        let mut options = config.options();
        let databases = roles.iter().filter(|role| role.is_stateful()).count();
        limit_open_files(&mut options.storage, databases);
        let surroundings = Surroundings {
            cluster_name: config.cluster.name.clone(),
            seeds: config.cluster.seeds.clone(),
            memory: SharedMemory::new(&options.storage),
            options: Arc::new(options),
            metrics: Arc::new(Metrics::default()),
            wan: None,
            neighbors: Neighbors::default(),
            round_trips: None,
            traced: config.telemetry.otlp_endpoint.is_some(),
            newest_map: None,
        };
        let front = open_front(config, roles, &surroundings).await?;
        let starts = roles.iter().map(|role| {
            let parts = front.as_ref().filter(|_| role.serves_clients()).map(Front::parts);
            Node::start(config.plan(*role, roles.len() == 1), &surroundings, parts)
        });
        let nodes: Result<Vec<Node>, Refusal> = join_all(starts).await.into_iter().collect();
        let nodes = nodes?;
        let admin = open_admin(config, &surroundings, &nodes).await?;
        Ok(Self { nodes, front, admin })
    }

    /// Resolves with the error if any service fails to start. Otherwise never resolves.
    async fn failed(&self) -> Refusal {
        select_all(self.nodes.iter().map(|node| Box::pin(node.failed()))).await.0
    }

    async fn stop(self, deadline: Instant) {
        stop_all(self.front.into_iter().collect(), self.nodes, deadline).await;
        self.admin.close(Instant::now()).await;
    }
}

/// Raises the file descriptor limit, and keeps the table files of all databases within a quarter of it. Accepted
/// connections may use half.
pub(crate) fn limit_open_files(storage: &mut trunkline_storage::Options, databases: usize) {
    match raise_open_files_limit() {
        Ok(limit) if databases > 0 => {
            let share = u32::try_from(limit / 4 / databases as u64).unwrap_or(u32::MAX).max(1);
            if share < storage.open_files_max {
                tracing::info!(
                    limit,
                    share,
                    "lowering storage.open-files-max to fit the file descriptor limit"
                );
                storage.open_files_max = share;
            }
        }
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "cannot raise the file descriptor limit"),
    }
}

async fn open_front(
    config: &Config,
    roles: &[Role],
    shared: &Surroundings,
) -> Result<Option<Front>, Refusal> {
    if !serves_clients(roles) {
        return Ok(None);
    }
    let roles = roles.iter().copied().filter(|role| role.serves_clients()).collect();
    Ok(Some(
        Front::open(&config.listen.clients, roles, &config.node.datacenter, shared, OsProcess::new(|_| ()))
            .await?,
    ))
}

async fn open_admin(config: &Config, shared: &Surroundings, nodes: &[Node]) -> Result<Admin, Refusal> {
    let own = OsProcess::new(|_| ());
    let process = own.process();
    let datacenter = DatacenterName(config.node.datacenter.clone());
    let network = Network::new(GrpcTransport::new(process.clone(), datacenter.clone(), None));
    let known = Arc::new(KnownMap::open("admin", None, &shared.cluster_name, None)?);
    let map = known.watch();
    // This process's own nodes are also sources of the map.
    let here: Vec<Known> = nodes.iter().map(Known::from).collect();
    let seeds = here.iter().map(|node| node.address.clone()).chain(shared.seeds.iter().cloned()).collect();
    let follower = Follower {
        known,
        network: network.clone(),
        process: process.clone(),
        datacenter: datacenter.clone(),
        own: None,
        seeds,
    };
    process.spawn("follow map", follower.follow());
    let readiness: Vec<_> = nodes.iter().map(Node::readiness).collect();
    let subject = Subject {
        network,
        map,
        nodes: here.into(),
        metrics: shared.metrics.clone(),
        datacenter,
        healthy: Arc::new(move || readiness.iter().all(|ready| ready())),
        wan: None,
        controls: None,
    };
    Ok(Admin::open(&config.listen.admin, subject, own).await?)
}
