//! `trunkline serve`: runs selected roles of one datacenter in one process.

mod config;
mod datacenter;
mod inspect;
mod reload;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use clap::Args;
use futures::future::{join_all, select_all};
use tokio::sync::Notify;
use tokio::time::Instant;
use trunkline_admin::NodeInfo;
use trunkline_rpc::DataAccessLog;
use trunkline_storage::SharedMemory;
use trunkline_telemetry::Tracer;
use trunkline_transport::{AuditLog, InProcessTransport, raise_open_files_limit};
use trunkline_types::{DatacenterName, Role};

pub(crate) use self::config::override_options;
use self::config::serves_clients;
pub use self::config::{Config, Setting, Sources};
pub(crate) use self::inspect::Inspect;
use self::reload::Reloader;
use crate::environment::Environment;
use crate::environment::metrics::Metrics;
use crate::environment::security::ProcessSecurity;
use crate::environment::signals::{Signals, hangups};
use crate::environment::threads::Threads;
use crate::listeners::admin::{AdminListener, AdminSpec};
use crate::listeners::clients::ClientListener;
use crate::node::{Node, skip_retired, stop_all};
use crate::startup_error::{Kind, StartupError};

/// Run one or more roles of a datacenter: push, pop, message-id, subscription-position, message-store, probe.
#[derive(Clone, Debug, Args)]
pub struct Serve {
    /// The roles to run, such as push,pop
    #[arg(value_delimiter = ',', required = true, value_name = "ROLE[,ROLE…]")]
    roles: Vec<Role>,
    #[command(flatten)]
    config: ConfigArgs,
}

/// The flags that select the configuration of `trunkline serve`.
#[derive(Clone, Debug, Args)]
struct ConfigArgs {
    /// The configuration file. Environment variables of the form TRUNKLINE_SECTION__KEY override it.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Override a setting from the file or environment: --set listen.admin=127.0.0.1:7121
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
}

impl ConfigArgs {
    fn sources(&self) -> Result<Sources, StartupError> {
        Sources::read(&self.config, &self.set)
    }
}

impl Serve {
    /// Runs `trunkline serve`: starts the configured services and runs them until SIGINT or SIGTERM. Then finishes
    /// the work in flight and stops. SIGHUP reloads the configuration. With `json_logs`, the log is JSON.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or a node cannot start.
    pub async fn run(mut self, json_logs: bool) -> anyhow::Result<()> {
        self.config.set.extend(json_logs.then(|| "telemetry.log-format=json".to_owned()));
        // A SIGHUP that arrives during start-up is handled afterward.
        let mut hangups = hangups();
        let sources = self.config.sources()?;
        let config = sources.config()?;
        datacenter::check_case(&config, &self.roles)?;
        config.check(&self.roles).map_err(exit_error)?;
        let mut reloader = Reloader::new(&self.config, &self.roles, sources.settings()?);
        let logging = trunkline_telemetry::init(&config.telemetry, "trunkline")?;
        let _panics = trunkline_telemetry::abort_on_panic();
        let mut signals = Signals::listen();
        let datacenters = std::slice::from_ref(&config.node.datacenter);
        let threads =
            Threads::start(config.node.shards(), datacenters, &self.roles).context("cannot start threads")?;
        let process = tokio::select! {
            biased;
            () = signals.stop() => return Ok(()),
            process = Server::start(&config, &self.roles, &threads, logging.tracer()) => process,
        };
        let mut process = match process {
            // Docker and Kubernetes restart a process whatever its exit code, so exiting again would be a crash loop.
            Err(refusal) if matches!(refusal.kind(), Kind::MarkedCorrupt | Kind::Retired) => {
                tracing::error!(%refusal, "not serving; waiting to be stopped");
                signals.stop().await;
                return Ok(());
            }
            other => other.map_err(exit_error)?,
        };
        let mut drain_timeout = config.node.drain_timeout;
        let outcome = loop {
            tokio::select! {
                biased;
                () = signals.stop() => break Ok(()),
                refusal = process.failed() => break Err(refusal),
                () = process.retirements.notified() => {
                    process.release_retired().await;
                    continue;
                }
                _ = hangups.recv() => {}
            }
            logging.reopen_audit_file();
            process.security.iter().for_each(|security| security.reload());
            reloader.reload(|config| {
                logging.set_log_filter(&config.telemetry.log_filter);
                process.client_listener.iter().for_each(|listener| listener.set_limits(&config.clients));
                drain_timeout = config.node.drain_timeout;
            });
        };
        tracing::info!("stopping");
        signals.wait_or_exit(process.stop(Instant::now() + drain_timeout)).await;
        outcome.map_err(exit_error)
    }
}

/// Converts a transient start-up error into a plain error, because supervisors retry exit code 1 but not exit
/// code 2.
fn exit_error(refusal: StartupError) -> anyhow::Error {
    if refusal.kind() == Kind::Transient { anyhow::anyhow!("{refusal}") } else { refusal.into() }
}

/// The running nodes and listeners of this process.
struct Server {
    nodes: Vec<Node>,
    client_listener: Option<ClientListener>,
    admin: AdminListener,
    retirements: Arc<Notify>,
    security: Option<Arc<ProcessSecurity>>,
    data_access: DataAccessLog,
}

impl Server {
    async fn start(
        config: &Config,
        roles: &[Role],
        threads: &Threads,
        tracer: Tracer,
    ) -> Result<Self, StartupError> {
        for warning in config.warnings(roles) {
            tracing::warn!("{warning}");
        }
        let key_cache = config.node.data_dir.join("issuer-keys");
        let mut options = config.options();
        let databases = roles.iter().filter(|role| role.is_stateful()).count();
        limit_open_files(&mut options.storage, databases);
        let load = trunkline_ports::Load::new(options.overload.queue_delay);
        let env = Environment {
            cluster_name: config.cluster.name.clone(),
            seeds: config.cluster.seeds.clone(),
            memory: SharedMemory::new(&options.storage),
            batching: trunkline_ports::Batching::new(options.batching.interval, &load),
            load,
            options: Arc::new(options),
            metrics: Arc::new(Metrics::default()),
            events: Arc::default(),
            runtimes: threads.runtimes(),
            retirements: Arc::default(),
            wan: None,
            in_process: InProcessTransport::default(),
            round_trips: None,
            tracer,
            newest_map: None,
            audit: Some(AuditLog::new(config.telemetry.audit_sign_ins)),
            data_access: DataAccessLog::new(config.telemetry.audit_data_access),
            audit_interval: config.telemetry.audit_interval,
            security: config.load_security(roles, Some(&key_cache))?.map(Arc::new),
            webhooks: config.load_webhooks(roles)?,
            archive: config.load_archive(roles)?,
            hosts: config.console.hosts.as_slice().into(),
            probe_credentials: config.probe_credentials(),
        };
        env.start();
        let mut client_listener = None;
        if serves_clients(roles) {
            let (address, kafka) = (&config.listen.clients, config.kafka_address(roles));
            let roles = roles.iter().copied().filter(|role| role.serves_clients()).collect();
            client_listener =
                Some(ClientListener::open(address, kafka, roles, &config.node.datacenter, &env).await?);
        }
        let starts = roles.iter().map(|role| {
            let routes =
                client_listener.as_ref().filter(|_| role.serves_clients()).map(ClientListener::client_routes);
            Node::start(config.node_spec(*role, roles.len() == 1), &env, routes)
        });
        let nodes = skip_retired(join_all(starts).await).await?;
        let admin = open_admin(config, &env, &nodes).await?;
        log_start(config, roles);
        let Environment { retirements, security, data_access, .. } = env;
        Ok(Self { nodes, client_listener, admin, retirements, security, data_access })
    }

    /// Resolves with the error if any service fails to start. Otherwise never resolves.
    async fn failed(&self) -> StartupError {
        if self.nodes.is_empty() {
            return std::future::pending().await;
        }
        select_all(self.nodes.iter().map(|node| Box::pin(node.failed()))).await.0
    }

    /// Closes the listeners and databases of the nodes that have stopped because they were retired.
    async fn release_retired(&mut self) {
        let retired: Vec<Node> = self.nodes.extract_if(.., |node| node.is_retired()).collect();
        join_all(retired.into_iter().map(Node::kill)).await;
    }

    async fn stop(mut self, deadline: Instant) {
        self.release_retired().await;
        stop_all(self.client_listener.into_iter().collect(), self.nodes, deadline).await;
        self.data_access.flush();
        self.admin.close(Instant::now()).await;
        tracing::info!("stopped");
    }
}

fn log_start(config: &Config, roles: &[Role]) {
    let node = |role: &Role| {
        let spec = config.node_spec(*role, roles.len() == 1);
        let advertised =
            if spec.advertise == spec.listen { String::new() } else { format!(" as {}", spec.advertise) };
        format!("{} ({role}) on {}{advertised}", spec.name, spec.listen)
    };
    tracing::info!(
        version = crate::events::VERSION,
        cluster = config.cluster.name,
        datacenter = config.node.datacenter,
        nodes = roles.iter().map(node).collect::<Vec<_>>().join(", "),
        clients = serves_clients(roles).then_some(config.listen.clients.as_str()),
        kafka = config.kafka_address(roles),
        admin = config.listen.admin,
        "started"
    );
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

async fn open_admin(
    config: &Config,
    env: &Environment,
    nodes: &[Node],
) -> Result<AdminListener, StartupError> {
    let local_nodes: Arc<[NodeInfo]> = nodes.iter().map(|node| NodeInfo::from(node.identity())).collect();
    let node = nodes.iter().find(|node| node.identity().role == Role::MessageId).unwrap_or(&nodes[0]);
    let counts = |node: &&Node| config.node.health_role.is_none_or(|role| node.identity().role == role);
    let readiness: Vec<_> = nodes.iter().filter(counts).map(Node::readiness).collect();
    let roles: Vec<Role> = nodes.iter().map(|node| node.identity().role).collect();
    let spec = AdminSpec {
        address: config.listen.admin.clone(),
        datacenter: DatacenterName(config.node.datacenter.clone()),
        role: node.identity().role,
        map: Some(node.watch_map()),
        nodes: local_nodes,
        // Retired nodes do not count, but a process without any other node is not healthy.
        healthy: Arc::new(move || readiness.iter().filter_map(|ready| ready()).min().unwrap_or(false)),
        controls: None,
        console: config.console_options(&roles),
    };
    AdminListener::open(spec, env).await
}
