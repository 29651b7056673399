//! `trunkline dev`: three datacenters in one process on loopback ports, with real gRPC, disks and consensus,
//! and simulated WAN latency.

mod archive;
mod embedded;
mod layout;
mod welcome;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use tokio::signal::unix::Signal;
use tokio::time::{Instant, sleep};
use trunkline_admin::NodeInfo;
use trunkline_auth::issue::Directory;
use trunkline_auth::{IssuerOptions, WebhookKeys};
use trunkline_cli::Printer;
use trunkline_cluster::OsProcess;
use trunkline_ports::objects::ArchivePorts;
use trunkline_rpc::DataAccessLog;
use trunkline_storage::SharedMemory;
use trunkline_telemetry::{Guard, LogFormat, RELOAD_TARGET, Tracer};
use trunkline_tls::NodeRole;
use trunkline_transport::{AuditLog, InProcessTransport};
use trunkline_types::{ByteSize, DatacenterName, Role};

use self::embedded::EmbeddedNodes;
use self::layout::{
    CLUSTER, DATACENTERS, LAST_PORT_OFFSET, Layout, USUAL_KAFKA_PORT, WanLatency, kafka_ports_are_free,
};
use self::welcome::Welcome;
use crate::environment::Environment;
use crate::environment::metrics::Metrics;
use crate::environment::security::{ProcessSecurity, Tls, TlsMode};
use crate::environment::signals::{Signals, hangups};
use crate::environment::threads::{THREADS_MAX, Threads, available_cores, default_shards};
use crate::environment::webhooks::WebhookFiles;
use crate::listeners::admin::{AdminListener, AdminSpec};
use crate::listeners::clients::ClientListener;
use crate::operator::cluster_init::Bootstrapper;
use crate::operator::credentials::node_network;
use crate::options::Options;
use crate::startup_error::StartupError;

const BASE_PORT: u16 = 7100;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Size of the recent-records cache of each of the six stores.
const RECENT_RECORDS_BYTES: ByteSize = ByteSize::mib(128);
/// Size of that cache with `--small-caches`.
const SMALL_RECENT_RECORDS_BYTES: ByteSize = ByteSize::mib(8);
/// The memory of each store for reads of archived messages.
const ARCHIVE_CACHE_BYTES: ByteSize = ByteSize::mib(64);
const SMALL_BLOCK_CACHE: ByteSize = ByteSize::mib(8);

/// The modules whose INFO lines are shown. All others log only warnings, to keep the terminal readable.
const INFO_TARGETS: &str = "trunkline_server::dev=info,trunkline_server::events=info,\
                            trunkline_message_store::recovery::catchup=info,trunkline_push::topic_service=info,\
                            trunkline_message_id::leader::location=info,trunkline_kafka::metrics=info";

const EXAMPLES: &str = "Examples:
  trunkline dev
  # with TLS, tokens and an audit log
  trunkline dev --secure
  # with nine voters in each Raft group, as in production
  trunkline dev --voters-per-datacenter 3
  # with webhooks to this machine
  trunkline dev --allow-webhooks
  # with old messages in an object store
  trunkline dev --archive 's3://bucket/dev?endpoint=http://127.0.0.1:8333' \\
    --archive-credentials s3.toml
  # a second cluster on the same machine
  trunkline dev --base-port 8100 --data /tmp/trunkline-second";

/// Run a complete development cluster in one process. The cluster has three datacenters, named nyc, mci and sea. Each
/// has two stores and, by default, one node each of push, pop, message-id and subscription-position.
#[derive(Clone, Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Dev {
    /// The base port of the datacenter nyc. The base ports of mci and sea are 100 and 200 higher. In each
    /// datacenter, the client port is the base port + 1, the admin port is the base port + 20, and Kafka's port is the
    /// base port + 40. Without this flag, the base port is 7100, and nyc uses Kafka's usual port 9092 if it is free.
    #[arg(long)]
    base_port: Option<u16>,
    /// The data directory.
    #[arg(long, default_value = "./data")]
    data: PathBuf,
    /// Simulated round-trip time between datacenters: `real` (33, 70 and 72 ms for the three pairs), `none`,
    /// or one duration for all pairs, such as 150ms.
    #[arg(long, default_value = "real")]
    wan: WanLatency,
    /// The number of message-id and of subscription-position nodes in each datacenter, from 1 to 3. Production has 3, which
    /// survives the loss of a datacenter and of one more machine. Existing data needs the number with which it was created.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=3))]
    voters_per_datacenter: u16,
    /// Sets `consensus.election-timeout`. A higher value tolerates longer pauses of a leader. In return, the failover
    /// after a network cut takes longer.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    election_timeout: Option<Duration>,
    /// Sets `overload.queue-delay`. On a machine that other programs keep busy, a value such as 10s prevents throttling.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    queue_delay: Option<Duration>,
    /// Sets `node.threads`. The datacenters divide these threads among themselves. By default, each has at least one, if
    /// there are enough cores.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(THREADS_MAX)))]
    threads: Option<u16>,
    /// Also run a probe in each datacenter. The probes measure the SLOs, which `trunkline slo` and the
    /// console show. Without this flag, `trunkline start nyc-probe` starts one later.
    #[arg(long)]
    probe: bool,
    /// Let the web pages of this origin, such as http://localhost:8000, call the HTTP APIs on the client ports. Can be
    /// repeated.
    #[arg(long, value_name = "ORIGIN")]
    cors_origin: Vec<String>,
    /// Do not serve the web console at the admin addresses.
    #[arg(long)]
    no_console: bool,
    /// Use TLS, and authenticate and authorize every call. Writes the CA certificate `ca.pem`, the administrator's
    /// token `admin.token` and the audit log `audit.log` to the data directory.
    #[arg(long)]
    secure: bool,
    /// Also accept the tokens of the OpenID Connect provider at URL, if they have the audience `trunkline`. Its subject
    /// `alice` is the principal `NAME:alice`, and the value `ops` in its claim `groups` or `realm_access.roles` is the
    /// identity group `group:NAME:ops`. Can be repeated.
    #[arg(long, value_name = "NAME=URL", requires = "secure", value_parser = parse_issuer)]
    issuer: Vec<IssuerOptions>,
    /// Let users sign in to the web console at the first issuer. ID is a public client of that provider, with the redirect
    /// URI `https://127.0.0.1:7120/session/callback`.
    #[arg(long, value_name = "ID", requires = "issuer", conflicts_with = "no_console")]
    console_client_id: Option<String>,
    /// Let webhooks connect to these addresses, as the setting `pop.webhook-allow` does. Without a value, to those of
    /// this machine's loopback interface. Writes the signing key `webhook.key` to the data directory.
    #[arg(long, value_name = "NETWORK", num_args = 0.., value_delimiter = ',', default_missing_value = "loopback")]
    allow_webhooks: Vec<String>,
    /// The location to which a new cluster moves old messages: a URL, a directory relative to --data, or `none`. With a name, it
    /// is for that datacenter alone. Can be repeated. Default: ./archive. The key is `archive.key` in the data directory.
    #[arg(long, value_name = "[DATACENTER=]URL")]
    archive: Vec<String>,
    /// Sets `archive.credentials-file`.
    #[arg(long, value_name = "FILE")]
    archive_credentials: Option<PathBuf>,
    /// Change a tuning setting of all nodes, such as message-store.archive.object-bytes=1MiB. Can be repeated.
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
    /// Use small caches and direct I/O, to simulate data that is far larger than memory. For benchmarks.
    #[arg(long, hide = true)]
    small_caches: bool,
    /// The number of workers of each store, and of ordering groups, in a new cluster. For tests.
    #[arg(long, hide = true, env = "TRUNKLINE_DEV_STORE_WORKERS", default_value_t = 1)]
    store_workers: u8,
    /// Minimum size of each store's recent-records cache. For benchmarks with delayed readers.
    #[arg(long, hide = true, default_value = "0")]
    record_cache_bytes: ByteSize,
    /// Export traces to this OTLP/gRPC endpoint, such as http://127.0.0.1:4317
    #[arg(long, env = "TRUNKLINE_OTLP_ENDPOINT")]
    otlp_endpoint: Option<String>,
}

impl Dev {
    /// Runs the cluster until SIGINT or SIGTERM, then shuts it down gracefully. With `json_logs`, the log is JSON.
    ///
    /// # Errors
    /// Fails if a flag is invalid or a node cannot start.
    pub async fn run(self, out: &mut Printer, json_logs: bool) -> anyhow::Result<()> {
        let (hangups, had_terminal) = (hangups(), has_terminal());
        let layout = self.layout()?;
        let certs = self.secure.then(|| DevCerts::prepare(&layout, self.issuer)).transpose()?;
        let telemetry = trunkline_telemetry::Options {
            log_filter: format!("{},{INFO_TARGETS}", trunkline_telemetry::options::WARNINGS_FILTER),
            log_format: if json_logs { LogFormat::Json } else { LogFormat::Text },
            otlp_endpoint: self.otlp_endpoint,
            audit_file: self.secure.then(|| layout.data.join("audit.log")),
            ..trunkline_telemetry::Options::default()
        };
        telemetry.validate().map_err(StartupError::new)?;
        let logging = trunkline_telemetry::init(&telemetry, "trunkline")?;
        let _panics = trunkline_telemetry::abort_on_panic();
        let mut signals = Signals::listen();
        let mut options = options(self.small_caches, self.record_cache_bytes);
        options.http.cors_origins = self.cors_origin;
        options.http.validate().map_err(StartupError::new)?;
        options.consensus.election_timeout =
            self.election_timeout.unwrap_or(options.consensus.election_timeout);
        options.consensus.validate().map_err(StartupError::new)?;
        options.overload.queue_delay = self.queue_delay.unwrap_or(options.overload.queue_delay);
        options.overload.validate().map_err(StartupError::new)?;
        let databases = layout.plans().iter().filter(|plan| plan.role.is_stateful()).count();
        crate::serve::limit_open_files(&mut options.storage, databases);
        allow_webhooks(&mut options.pop, self.allow_webhooks, &layout.data)?;
        options.probe.endpoints = layout.endpoints();
        options.kafka.brokers = layout.brokers();
        options.probe.kafka_endpoints = layout.brokers();
        options.probe.ca = certs.as_ref().map(|certs| certs.probe_file("ca.pem"));
        let admins = layout.datacenters().map(|name| format!("{name}={}", layout.admin(&name)));
        options.kafka.admin = Vec::from_iter(admins).join(",");
        options.kafka.admin_ca.clone_from(&options.probe.ca);
        options.probe.token_file = certs.as_ref().map(|certs| certs.probe_file("token"));
        let options = crate::serve::override_options(options, &self.set)?;
        let archive = archive::prepare(&layout.data, self.archive_credentials)?;
        let archive = archive.load(&layout.data, &options.storage)?;
        let token = certs.is_some().then(|| layout.data.join("admin.token"));
        let threads = start_threads(self.threads, &layout)?;
        let cluster = tokio::select! {
            biased;
            () = signals.stop() => return Ok(()),
            cluster = Cluster::start(layout, certs, options, archive, &threads, logging.tracer()) => cluster?,
        };
        let outcome = tokio::select! {
            biased;
            () = signals.stop() => Ok(()),
            () = terminal_closed(hangups, had_terminal, &logging) => Ok(()),
            never = trunkline_cli::admin_token::keep_fresh(token.as_deref()) => match never {},
            outcome = cluster.run(out) => outcome,
        };
        if outcome.is_ok() {
            tracing::info!("stopping");
        }
        signals.wait_or_exit(cluster.stop(Instant::now() + DRAIN_TIMEOUT)).await;
        outcome?;
        tracing::info!("stopped");
        Ok(())
    }

    fn layout(&self) -> Result<Layout, StartupError> {
        let layout = Layout {
            base_port: self.base_port.unwrap_or(BASE_PORT),
            kafka_port: Some(USUAL_KAFKA_PORT)
                .filter(|port| self.base_port.is_none() && kafka_ports_are_free(*port)),
            data: self.data.clone(),
            latency: self.wan,
            voters_per_datacenter: self.voters_per_datacenter,
            store_workers: self.store_workers,
            has_probes: self.probe,
            has_console: !self.no_console,
            console_client_id: self.console_client_id.clone(),
            archive: archive::locations(&self.archive, &DATACENTERS.map(DatacenterName::from))?,
            has_archive_flags: !self.archive.is_empty(),
        };
        if !layout.ports_fit() {
            return Err(StartupError::new(format!(
                "--base-port {}: too high; the next {LAST_PORT_OFFSET} ports must also be valid",
                layout.base_port
            )));
        }
        Ok(layout)
    }
}

fn start_threads(count: Option<u16>, layout: &Layout) -> std::io::Result<Threads> {
    let datacenters: Vec<String> = layout.datacenters().map(|datacenter| datacenter.0).collect();
    let roles: Vec<Role> = layout.all_plans().iter().map(|plan| plan.role).collect();
    let cores = available_cores();
    let default = default_shards(cores).max(cores.min(datacenters.len()));
    Threads::start(count.map_or(default, usize::from), &datacenters, &roles)
}

fn has_terminal() -> bool {
    std::io::stdout().is_terminal() || std::io::stderr().is_terminal()
}

/// Handles SIGHUP. Resolves only if the signal means that the terminal was closed, because the cluster would otherwise
/// keep its ports and its data directory without a visible process.
async fn terminal_closed(mut hangups: Signal, had_terminal: bool, logging: &Guard) {
    while hangups.recv().await.is_some() && (has_terminal() || !had_terminal) {
        logging.reopen_audit_file();
        tracing::info!(target: RELOAD_TARGET, "received SIGHUP; `trunkline dev` has no configuration to reload");
    }
}

/// Returns options that suit many nodes on one machine.
fn options(small_caches: bool, record_cache_bytes: ByteSize) -> Options {
    let mut options = Options { storage: trunkline_storage::Options::small(), ..Options::default() };
    options.message_store.record_cache_bytes = record_cache_bytes.max(RECENT_RECORDS_BYTES);
    options.message_store.archive.cache_bytes = ARCHIVE_CACHE_BYTES;
    if small_caches {
        options.message_store.record_cache_bytes = SMALL_RECENT_RECORDS_BYTES;
        options.storage.block_cache = SMALL_BLOCK_CACHE;
        options.storage.direct_reads = true;
    }
    options
}

/// Lets webhooks connect to `networks`. If there are any, creates a signing key in the directory `data`.
fn allow_webhooks(
    options: &mut trunkline_pop::Options,
    networks: Vec<String>,
    data: &Path,
) -> Result<(), StartupError> {
    if networks.is_empty() {
        return Ok(());
    }
    let key = data.join("webhook.key");
    (options.webhook_allow, options.webhook_key) = (networks, Some(key.clone()));
    options.validate().map_err(StartupError::new)?;
    WebhookKeys::create_if_missing(&key).map_err(StartupError::new)
}

/// The running nodes and listeners of the development cluster.
struct Cluster {
    layout: Layout,
    /// Set with `--secure`.
    certs: Option<DevCerts>,
    embedded: Arc<EmbeddedNodes>,
    client_listeners: Vec<ClientListener>,
    admins: Vec<AdminListener>,
    data_access: DataAccessLog,
}

impl Cluster {
    async fn start(
        layout: Layout,
        certs: Option<DevCerts>,
        options: Options,
        archive: ArchivePorts,
        threads: &Threads,
        tracer: Tracer,
    ) -> Result<Self, StartupError> {
        let load = trunkline_ports::Load::new(options.overload.queue_delay);
        let env = Environment {
            cluster_name: CLUSTER.to_owned(),
            seeds: layout.seeds(),
            memory: SharedMemory::new(&options.storage),
            probe_credentials: options.probe.credentials(None),
            webhooks: WebhookFiles::load(&options.pop, CLUSTER)?,
            archive: Some(archive),
            batching: trunkline_ports::Batching::new(options.batching.interval, &load),
            load,
            options: Arc::new(options),
            metrics: Arc::new(Metrics::default()),
            events: Arc::default(),
            runtimes: threads.runtimes(),
            retirements: Arc::default(),
            wan: Some(Arc::new(layout.wan())),
            in_process: InProcessTransport::default(),
            round_trips: Some(layout.round_trips()),
            tracer,
            newest_map: None,
            audit: certs.is_some().then(AuditLog::default),
            data_access: DataAccessLog::new(false),
            audit_interval: trunkline_telemetry::Options::default().audit_interval,
            security: certs.as_ref().map(|certs| certs.load(&layout)).transpose()?.map(Arc::new),
            // Containers of Docker Desktop reach the loopback interface by this name.
            hosts: Arc::from(["host.docker.internal".to_owned()]),
        };
        env.start();
        let (embedded, client_listeners) = EmbeddedNodes::start(&layout, env.clone()).await?;
        let mut admins = Vec::new();
        for datacenter in layout.datacenters() {
            let admin = open_admin(&layout, datacenter, &env, &embedded).await?;
            admins.push(admin);
        }
        Ok(Self { layout, certs, embedded, client_listeners, admins, data_access: env.data_access })
    }

    /// Initializes the cluster if necessary, and prints the welcome text once it is ready. Returns only on
    /// failure.
    async fn run(&self, out: &mut Printer) -> Result<(), StartupError> {
        let os_process = OsProcess::new(|_| ());
        let process = os_process.process();
        let deadline = Instant::now() + START_TIMEOUT;
        let operator = self.certs.as_ref().map(DevCerts::operator).unwrap_or_default();
        let network = node_network(&process, &operator, CLUSTER, &[NodeRole::Operator])?;
        let bootstrapper = Bootstrapper { network, process, deadline };
        let file = self.layout.map_file();
        let init = bootstrapper.init_if_missing(&file);
        // Check the start-up result first, because it explains a failure better than the bootstrapper's
        // timeout.
        let (initialized, started) = tokio::join!(init, self.embedded.started());
        started.and(initialized.map(|_| ()))?;
        while !self.embedded.is_ready().await {
            if Instant::now() > deadline {
                let unready = self.embedded.unready().await.join(", ");
                return Err(StartupError::new(format!(
                    "not ready after {}s: {unready}",
                    START_TIMEOUT.as_secs()
                )));
            }
            sleep(READY_POLL_INTERVAL).await;
        }
        os_process.kill().await;
        tracing::info!(version = crate::events::VERSION, clients = %self.layout.endpoints(), "started");
        let welcome = Welcome::new(&self.layout, self.certs.is_some(), self.embedded.waiting().await);
        // Ignore write errors, because standard output may be closed.
        let _ = out.print(&welcome, Welcome::write_text).and_then(|()| out.flush());
        match self.embedded.release_retired().await {}
    }

    async fn stop(self, deadline: Instant) {
        self.embedded.stop(self.client_listeners, deadline).await;
        self.data_access.flush();
        join_all(self.admins.into_iter().map(|admin| admin.close(Instant::now()))).await;
    }
}

async fn open_admin(
    layout: &Layout,
    datacenter: DatacenterName,
    env: &Environment,
    embedded: &Arc<EmbeddedNodes>,
) -> Result<AdminListener, StartupError> {
    let spec = AdminSpec {
        address: layout.admin(&datacenter),
        datacenter,
        role: Role::MessageId,
        map: None,
        nodes: layout.plans().iter().filter(|plan| !plan.role.is_stateful()).map(NodeInfo::from).collect(),
        healthy: embedded.readiness(),
        controls: Some(embedded.clone()),
        console: trunkline_console::Options { ca: env.options.probe.ca.clone(), ..layout.console() },
    };
    AdminListener::open(spec, env).await
}

/// The audience that the tokens of an identity provider must have.
const AUDIENCE: &str = "trunkline";
/// The usual claim for groups, and Keycloak's for realm roles.
const GROUPS_CLAIMS: [&str; 2] = ["groups", "realm_access.roles"];

/// Parses the value of `--issuer`.
fn parse_issuer(text: &str) -> Result<IssuerOptions, &'static str> {
    let (name, url) = text.split_once('=').ok_or("must have the form NAME=URL")?;
    let groups_claims = GROUPS_CLAIMS.map(str::to_owned).to_vec();
    Ok(IssuerOptions { groups_claims, ..IssuerOptions::new(name, url, AUDIENCE) })
}

/// The credentials that the development cluster presents and trusts.
#[derive(Clone, Debug)]
struct DevCerts {
    /// The directory `certs` in the data directory, which has the layout of `trunkline certs init`.
    path: PathBuf,
    issuers: Vec<IssuerOptions>,
}

impl DevCerts {
    /// Creates the directory and the links `ca.pem` and `admin.token`, or reuses those of an earlier run.
    fn prepare(layout: &Layout, issuers: Vec<IssuerOptions>) -> Result<Self, StartupError> {
        let directory = Directory::prepare_dev(&layout.data, CLUSTER, &[]).map_err(StartupError::new)?;
        Ok(Self { path: directory.path().to_owned(), issuers })
    }

    /// Loads a separate certificate for each role.
    fn load(&self, layout: &Layout) -> Result<ProcessSecurity, StartupError> {
        let mut certificates = Vec::new();
        for role in Role::ALL {
            let tls = Tls::in_directory(&self.path.join(role.as_str())).load(CLUSTER, &[role.into()])?;
            certificates.extend(tls.map(|tls| (vec![role], tls)));
        }
        let (jwks_file, issuers) = (Some(self.path.join("jwks.json")), self.issuers.clone());
        let auth = trunkline_auth::Options { jwks_file, issuers, ..Default::default() };
        ProcessSecurity::new(certificates, TlsMode::Require, &auth, &layout.console(), CLUSTER, None)
    }

    fn operator(&self) -> Tls {
        Tls::in_directory(&self.path.join("operator"))
    }

    /// Returns the path of a file in the probe's directory.
    fn probe_file(&self, name: &str) -> PathBuf {
        self.path.join(Role::Probe.as_str()).join(name)
    }
}
