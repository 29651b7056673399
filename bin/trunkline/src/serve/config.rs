//! The configuration of `trunkline serve`. In increasing precedence, it comes from defaults, the file, the
//! environment and flags.

mod settings;

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use figment::Figment;
use figment::providers::Serialized;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use trunkline_cluster::OsProcess;
use trunkline_ports::objects::ArchivePorts;
use trunkline_tls::NodeRole;
use trunkline_transport::{Credentials, GrpcTransport};
use trunkline_types::{ByteSize, DatacenterName, Role};

pub(crate) use self::settings::override_options;
pub use self::settings::{Setting, Sources};
use crate::environment::NodeSpec;
use crate::environment::archive::Archive;
use crate::environment::security::{ProcessSecurity, Tls, TlsMode, sso_issuer};
use crate::environment::threads::{THREADS_MAX, available_cores, default_shards};
use crate::environment::webhooks::WebhookFiles;
use crate::listeners::kafka::KafkaPorts;
use crate::options::{Clients, Options};
use crate::startup_error::StartupError;

const ENVIRONMENT: &str = "TRUNKLINE_";
/// Upper limits of all tuning settings. They are far above any useful value, and low enough that no deadline, sum or
/// semaphore overflows.
const COUNT_MAX: u64 = 100_000_000;
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);
const SIZE_MAX: ByteSize = ByteSize::pib(100);
const SIZE_MAX_TEXT: &str = "100PiB";
/// The sections that hold names, addresses and paths, which may look like durations or sizes.
const TEXT_SECTIONS: [&str; 10] =
    ["cluster", "node", "listen", "advertise", "data", "tls", "auth", "archive", "telemetry", "console"];

/// The contents of the configuration file.
///
/// The doc comments of its fields, and of their fields, are published in docs/reference/configuration.md.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Config {
    /// The cluster that this process joins.
    pub cluster: Cluster,
    /// Settings that apply to all roles of this process.
    pub node: NodeSection,
    /// The `HOST:PORT` to which each listener binds. A process opens only the listeners of its roles, and the
    /// admin listener.
    pub listen: Listen,
    /// The `HOST:PORT` at which other nodes reach each role. Defaults to the role's listen address.
    pub advertise: PerRole<String>,
    /// The data directory of each role. Defaults to a subdirectory of `node.data-dir`, named after the role.
    /// The roles push and pop keep only a copy of the cluster map there, and probe stores nothing.
    pub data: PerRole<PathBuf>,
    /// The certificate of this process. With it, all listeners use TLS, and every call is authenticated and
    /// authorized. The files are reloaded when they change. `trunkline certs init` creates them.
    pub tls: Tls,
    /// Authentication of clients. It needs `[tls]`.
    pub auth: trunkline_auth::Options,
    /// The secrets with which the message-store role archives old messages. The files are reloaded when they change. The locations
    /// are in the cluster map.
    pub archive: Archive,
    /// Logs, audit records and traces.
    pub telemetry: trunkline_telemetry::Options,
    /// The web console on the admin listener.
    pub console: trunkline_console::Options,
    /// Settings of the push role.
    pub push: trunkline_push::Options,
    /// Settings of the pop role.
    pub pop: trunkline_pop::Options,
    /// Settings of the message-id role.
    pub message_id: trunkline_message_id::Options,
    /// Settings of the message-store role.
    pub message_store: trunkline_message_store::Options,
    /// Settings of the probe role.
    pub probe: trunkline_probe::Options,
    /// Failure detection between nodes.
    pub timeouts: crate::options::Timeouts,
    /// When nodes batch their network traffic and disk writes.
    pub batching: crate::options::Batching,
    /// When nodes count as overloaded, so that pushes are throttled.
    pub overload: crate::options::Overload,
    /// Settings of RocksDB, for the roles message-store, message-id and subscription-position.
    pub storage: trunkline_storage::Options,
    /// Settings of the Raft groups, for the roles message-id and subscription-position.
    pub consensus: trunkline_consensus::Options,
    /// HTTP requests to the client listener, for the roles push and pop.
    pub http: trunkline_http::Options,
    /// Limits of the client listener, for the roles push and pop. Kafka's listener has separate limits of the same size.
    pub clients: Clients,
    /// The Google Cloud Pub/Sub API on the client listener, for the roles push and pop.
    pub pubsub: trunkline_google_gateway::Options,
    /// Kafka's protocol, which `listen.kafka` turns on.
    pub kafka: trunkline_kafka::Options,
}

/// The section `[cluster]`: the cluster to join.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Cluster {
    /// The cluster's name. A node never joins a cluster with a different name.
    pub name: String,
    /// The nodes from which this process requests the cluster map at startup, as the `HOST:PORT` of their
    /// internal listeners. DNS names are resolved at each connection. At least one is required. With TLS, they must
    /// be message-id nodes.
    pub seeds: Vec<String>,
}

impl Default for Cluster {
    fn default() -> Self {
        Self { name: "trunkline".to_owned(), seeds: Vec::new() }
    }
}

/// The section `[node]`: settings that all roles of this process share.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct NodeSection {
    /// The datacenter that this process runs in. Required.
    pub datacenter: String,
    /// The node's name. A process with several roles runs one node per role, and names each NAME-ROLE.
    /// Defaults to DATACENTER-ROLE.
    pub name: Option<String>,
    /// The parent of the roles' data directories, and the start of an archive location that is a relative directory. Default: `data`.
    pub data_dir: PathBuf,
    /// Allows listening on non-loopback addresses, although traffic is neither encrypted nor authenticated. Not
    /// needed with a `[tls]` certificate in the mode `require`.
    pub insecure: bool,
    /// How long work in flight may take to finish after SIGTERM. Default: 10 s.
    #[serde(with = "humantime_serde")]
    pub drain_timeout: Duration,
    /// The only role whose readiness `/health` reports. By default, every role of the process must be ready. Set it to
    /// `pop` if the process runs the push role only for Kafka's clients, so that a proxy keeps sending it reads while
    /// the datacenter's stores are down.
    pub health_role: Option<Role>,
    /// The number of threads that serve connections, stores and subscriptions. The voters get a further one for every four
    /// of them, or all if the process has no other role. At most 256. The default, 0, selects three quarters of the
    /// cores that the process may use, within the limit of its cgroup.
    pub threads: u16,
}

impl NodeSection {
    pub(crate) fn shards(&self) -> usize {
        if self.threads == 0 { default_shards(available_cores()) } else { self.threads.into() }
    }
}

impl Default for NodeSection {
    fn default() -> Self {
        Self {
            datacenter: String::new(),
            name: None,
            data_dir: PathBuf::from("data"),
            insecure: false,
            drain_timeout: Duration::from_secs(10),
            health_role: None,
            threads: 0,
        }
    }
}

/// The `[listen]` section of the configuration file: the `HOST:PORT` addresses on which the process accepts
/// connections.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Listen {
    /// The listener for clients. It serves the public API of the push and pop roles.
    pub clients: String,
    /// The first port for Kafka's clients, usually 9092. The process also listens on one following port for each entry of
    /// `kafka.brokers`. It needs both the push and the pop role; a process with neither ignores it. By default, Kafka's
    /// protocol is not served.
    pub kafka: Option<String>,
    /// The internal listener of the push role.
    pub push: String,
    /// The internal listener of the pop role.
    pub pop: String,
    /// The internal listener of the message-id role.
    pub message_id: String,
    /// The internal listener of the subscription-position role.
    pub subscription_position: String,
    /// The internal listener of the message-store role.
    pub message_store: String,
    /// The internal listener of the probe role.
    pub probe: String,
    /// The admin listener. It serves operator commands such as `trunkline status`, Prometheus metrics at
    /// `/metrics`, a health check at `/health`, and the web console at `/`.
    pub admin: String,
}

impl Default for Listen {
    fn default() -> Self {
        let loopback = |port: u16| format!("127.0.0.1:{port}");
        Self {
            clients: loopback(7101),
            kafka: None,
            push: loopback(7102),
            pop: loopback(7103),
            message_id: loopback(7104),
            subscription_position: loopback(7105),
            message_store: loopback(7106),
            probe: loopback(7108),
            admin: loopback(7120),
        }
    }
}

impl Listen {
    fn of(&self, role: Role) -> &str {
        match role {
            Role::Push => &self.push,
            Role::Pop => &self.pop,
            Role::MessageId => &self.message_id,
            Role::SubscriptionPosition => &self.subscription_position,
            Role::MessageStore => &self.message_store,
            Role::Probe => &self.probe,
        }
    }
}

/// One optional value, such as an address or a data directory, for each role (service) that a process can run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct PerRole<T> {
    /// The address or directory of the push role. `None` selects the default.
    pub push: Option<T>,
    /// The address or directory of the pop role. `None` selects the default.
    pub pop: Option<T>,
    /// The address or directory of the message-id role. `None` selects the default.
    pub message_id: Option<T>,
    /// The address or directory of the subscription-position role. `None` selects the default.
    pub subscription_position: Option<T>,
    /// The address or directory of the message-store role. `None` selects the default.
    pub message_store: Option<T>,
    /// The address or directory of the probe role. `None` selects the default.
    pub probe: Option<T>,
}

impl<T> PerRole<T> {
    fn of(&self, role: Role) -> Option<&T> {
        match role {
            Role::Push => self.push.as_ref(),
            Role::Pop => self.pop.as_ref(),
            Role::MessageId => self.message_id.as_ref(),
            Role::SubscriptionPosition => self.subscription_position.as_ref(),
            Role::MessageStore => self.message_store.as_ref(),
            Role::Probe => self.probe.as_ref(),
        }
    }
}

impl Config {
    /// Validates the configuration for a process that runs `roles`, and loads the files that it names. Opens no port and
    /// no data directory.
    pub(crate) fn check(&self, roles: &[Role]) -> Result<(), StartupError> {
        self.validate(roles)?;
        trunkline_telemetry::check(&self.telemetry)
            .map_err(|error| StartupError::new(format!("{error:#}")))?;
        self.load_security(roles, None)?;
        self.load_webhooks(roles)?;
        self.load_archive(roles)?;
        if let Some(ca) = self.console_options(roles).ca.filter(|_| self.console.enabled) {
            let invalid = |error| StartupError::new(format!("console.ca: {error}"));
            trunkline_tls::ClientTls::load(Some(ca), None).map_err(invalid)?;
        }
        if roles.contains(&Role::Probe) {
            let invalid = |why: String| StartupError::new(format!("[probe] {why}"));
            self.probe.endpoints_for(&self.node.datacenter).map_err(invalid)?;
            let transport = GrpcTransport::new(OsProcess::new(|_| ()).process());
            transport
                .with_credentials(&self.probe_credentials())
                .map_err(|error| invalid(error.to_string()))?;
        }
        Ok(())
    }

    /// Loads the certificate and the token keys. Returns `None` if the configuration has no certificate. Keys that are
    /// fetched from a URL are saved in `key_cache`.
    pub(crate) fn load_security(
        &self,
        roles: &[Role],
        key_cache: Option<&Path>,
    ) -> Result<Option<ProcessSecurity>, StartupError> {
        let (cluster, mode) = (&self.cluster.name, self.tls.mode());
        let required: Vec<NodeRole> = roles.iter().copied().map(NodeRole::from).collect();
        let tls = self.tls.load(cluster, &required).map_err(|error| error.with_prefix("tls"))?;
        let Some(tls) = tls else { return Ok(None) };
        let certificates = vec![(roles.to_vec(), tls)];
        ProcessSecurity::new(certificates, mode, &self.auth, &self.console, cluster, key_cache).map(Some)
    }

    /// Loads the files of webhooks. Returns `None` if a process with `roles` sends none.
    pub(crate) fn load_webhooks(&self, roles: &[Role]) -> Result<Option<WebhookFiles>, StartupError> {
        if roles.contains(&Role::Pop) { WebhookFiles::load(&self.pop, &self.cluster.name) } else { Ok(None) }
    }

    /// Loads the archive's keys and credentials. Returns `None` if a process with `roles` runs no store.
    pub(crate) fn load_archive(&self, roles: &[Role]) -> Result<Option<ArchivePorts>, StartupError> {
        let load = || self.archive.load(&self.node.data_dir, &self.storage);
        roles.contains(&Role::MessageStore).then(load).transpose()
    }

    /// Returns the credentials with which a probe calls the client listeners.
    pub(crate) fn probe_credentials(&self) -> Credentials {
        match self.tls.mode() {
            // Other processes may not accept TLS yet.
            TlsMode::Allow => Credentials::default(),
            _ => self.probe.credentials(self.tls.ca.as_deref()),
        }
    }

    /// Returns a warning for each setting that is valid for a process with `roles`, but probably not intended.
    pub(crate) fn warnings(&self, roles: &[Role]) -> Vec<&'static str> {
        if self.tls.cert.is_none() {
            return Vec::new();
        }
        let plaintext = (self.tls.mode() != TlsMode::Require).then_some(
            "plaintext callers may make every call without credentials; finish the migration with tls.mode = \"require\"",
        );
        plaintext.into_iter().chain(self.token_warnings(roles)).collect()
    }

    /// Returns a warning for each token setting that a process with a certificate and with `roles` probably lacks.
    fn token_warnings(&self, roles: &[Role]) -> Vec<&'static str> {
        let mut warnings = Vec::new();
        if self.auth.jwks_file.is_none() && self.auth.issuers.is_empty() {
            warnings.push(
                "neither auth.jwks-file nor auth.issuers is set, so every token is rejected and only client \
                 certificates work",
            );
        }
        if roles.contains(&Role::Probe) && self.probe.token_file.is_none() {
            warnings.push(
                "probe.token-file is not set, so servers that require TLS reject the probe's calls; \
                 `trunkline certs init` writes the token to probe/token",
            );
        }
        warnings
    }

    /// Validates the configuration for a process that runs `roles`, without reading a file.
    ///
    /// # Errors
    /// Fails if a setting is missing or invalid, or if `roles` has duplicates.
    pub fn validate(&self, roles: &[Role]) -> Result<(), StartupError> {
        if self.node.datacenter.is_empty() {
            return Err(StartupError::new("node.datacenter: must be set"));
        }
        if self.cluster.seeds.is_empty() {
            return Err(StartupError::new("cluster.seeds: at least one is needed"));
        }
        for (index, role) in roles.iter().enumerate() {
            if roles[..index].contains(role) {
                return Err(StartupError::new(format!("{role} is listed twice")));
            }
        }
        if let Some(role) = self.node.health_role.filter(|role| !roles.contains(role)) {
            return Err(StartupError::new(format!("node.health-role: the process does not run {role}")));
        }
        if self.node.threads > THREADS_MAX {
            return Err(StartupError::new(format!("node.threads: must be at most {THREADS_MAX}")));
        }
        self.validate_upper_limits()?;
        self.options().validate().map_err(StartupError::new)?;
        self.telemetry.validate().map_err(StartupError::new)?;
        self.console.validate().map_err(|why| StartupError::new(format!("[console] {why}")))?;
        self.validate_security()?;
        sso_issuer(&self.console, &self.auth.issuers)?;
        self.validate_kafka(roles)?;
        self.validate_listeners(roles)
    }

    /// Returns the first address for Kafka's clients, if a process with `roles` serves them.
    pub(crate) fn kafka_address(&self, roles: &[Role]) -> Option<&str> {
        self.listen.kafka.as_deref().filter(|_| serves_clients(roles))
    }

    fn validate_kafka(&self, roles: &[Role]) -> Result<(), StartupError> {
        let Some(address) = self.kafka_address(roles) else { return Ok(()) };
        if !(roles.contains(&Role::Push) && roles.contains(&Role::Pop)) {
            return Err(StartupError::new("listen.kafka: needs the roles push and pop in one process"));
        }
        KafkaPorts::new(address, &self.node.datacenter, &self.kafka).map(drop)
    }

    /// Checks the sections `[tls]` and `[auth]`, without reading their files.
    fn validate_security(&self) -> Result<(), StartupError> {
        if self.tls.files()?.is_some() {
            let invalid = |error| StartupError::new(format!("cluster.name: {error}"));
            trunkline_tls::check_cluster_name(&self.cluster.name).map_err(invalid)?;
        } else if self.auth != trunkline_auth::Options::default() {
            return Err(StartupError::new(
                "auth: needs the section [tls], because no caller is authenticated without a certificate",
            ));
        }
        self.auth.validate().map_err(StartupError::new)
    }

    /// Returns the `section.key` and value of every setting. A section can be inside another, such as `message-store.archive`.
    fn values(&self) -> Vec<(String, Value)> {
        let mut settings = Vec::new();
        flatten("", serde_json::to_value(self).unwrap_or_default(), &mut settings);
        settings
    }

    /// Returns the `section.key` and value of every count, duration and size.
    fn tuning_settings(&self) -> Vec<(String, Value)> {
        let is_text =
            |key: &str| key.split_once('.').is_some_and(|(section, _)| TEXT_SECTIONS.contains(&section));
        self.values().into_iter().filter(|(key, _)| !is_text(key) || key == "node.drain-timeout").collect()
    }

    /// Checks the limits that apply to every setting of a kind, so that a new setting cannot lack one.
    fn validate_upper_limits(&self) -> Result<(), StartupError> {
        for (key, value) in self.tuning_settings() {
            let text = value.as_str().unwrap_or_default();
            let limit = if value.as_u64().is_some_and(|count| count > COUNT_MAX) {
                COUNT_MAX.to_string()
            } else if humantime::parse_duration(text).is_ok_and(|duration| duration > DURATION_MAX) {
                "365 days".to_owned()
            } else if text.parse::<ByteSize>().is_ok_and(|size| size > SIZE_MAX) {
                SIZE_MAX_TEXT.to_owned()
            } else {
                continue;
            };
            return Err(StartupError::new(format!("{key}: must be at most {limit}")));
        }
        Ok(())
    }

    /// Returns the key and address of each listener of a process that runs `roles`.
    fn listeners(&self, roles: &[Role]) -> impl Iterator<Item = (&str, &str)> {
        let internal = roles.iter().map(|role| (role.as_str(), self.listen.of(*role)));
        let clients = serves_clients(roles).then_some(("clients", self.listen.clients.as_str()));
        let kafka = self.kafka_address(roles).map(|address| ("kafka", address));
        internal.chain(clients).chain(kafka).chain([("admin", self.listen.admin.as_str())])
    }

    fn validate_listeners(&self, roles: &[Role]) -> Result<(), StartupError> {
        let (is_secured, remedy) = match self.tls.cert {
            Some(_) => (self.tls.mode() == TlsMode::Require, "set tls.mode = \"require\""),
            None => (false, "configure [tls] with the files of `trunkline certs init`"),
        };
        for (name, address) in self.listeners(roles) {
            let bound: Vec<SocketAddr> = match address.to_socket_addrs() {
                Ok(bound) => bound.collect(),
                Err(error) => {
                    return Err(StartupError::from(error).with_prefix(&format!("listen.{name}: {address}")));
                }
            };
            if !is_secured && !self.node.insecure && bound.iter().any(|address| !address.ip().is_loopback()) {
                return Err(StartupError::new(format!(
                    "listen.{name}: {address} is not loopback, and plaintext traffic is neither encrypted nor \
                     authenticated; {remedy}, or set node.insecure = true to allow it"
                )));
            }
        }
        for role in roles {
            let address = self.advertised(*role);
            if address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified()) {
                return Err(StartupError::new(format!(
                    "advertise.{role}: must be set, because other nodes cannot connect to {address}"
                )));
            }
        }
        Ok(())
    }

    fn advertised(&self, role: Role) -> &str {
        self.advertise.of(role).map_or_else(|| self.listen.of(role), String::as_str)
    }

    /// Returns the settings of the node for `role`. `alone` is true if it is the only role in the process.
    pub(crate) fn node_spec(&self, role: Role, alone: bool) -> NodeSpec {
        let name = match &self.node.name {
            Some(name) if alone => name.clone(),
            Some(name) => format!("{name}-{role}"),
            None => format!("{}-{role}", self.node.datacenter),
        };
        let directory =
            || self.data.of(role).cloned().unwrap_or_else(|| self.node.data_dir.join(role.as_str()));
        NodeSpec {
            role,
            datacenter: DatacenterName(self.node.datacenter.clone()),
            name,
            listen: self.listen.of(role).to_owned(),
            advertise: self.advertised(role).to_owned(),
            data: role.is_stateful().then(directory),
            map_folder: role.serves_clients().then(directory),
        }
    }

    /// Returns the section `[console]` of a process that runs `roles`, with the defaults from other sections.
    pub(crate) fn console_options(&self, roles: &[Role]) -> trunkline_console::Options {
        let mut options = self.console.clone();
        if options.endpoints.is_empty() {
            options.endpoints.clone_from(&self.probe.endpoints);
        }
        if options.endpoints.is_empty() && roles.contains(&Role::Push) && roles.contains(&Role::Pop) {
            // Certificates name the loopback address, but not the unspecified one.
            let address = match self.listen.clients.parse::<SocketAddr>() {
                Ok(address) if address.ip().is_unspecified() => format!("localhost:{}", address.port()),
                _ => self.listen.clients.clone(),
            };
            options.endpoints = format!("{}={address}", self.node.datacenter);
        }
        options.ca = options.ca.or_else(|| self.probe.ca.clone()).or_else(|| self.tls.ca.clone());
        options
    }

    pub(crate) fn options(&self) -> Options {
        Options {
            push: self.push.clone(),
            pop: self.pop.clone(),
            message_id: self.message_id.clone(),
            message_store: self.message_store.clone(),
            probe: self.probe.clone(),
            timeouts: self.timeouts.clone(),
            batching: self.batching.clone(),
            overload: self.overload.clone(),
            storage: self.storage.clone(),
            consensus: self.consensus.clone(),
            http: self.http.clone(),
            clients: self.clients.clone(),
            pubsub: self.pubsub.clone(),
            kafka: trunkline_kafka::Options {
                admin_ca: self.kafka.admin_ca.clone().or_else(|| self.tls.ca.clone()),
                ..self.kafka.clone()
            },
        }
    }
}

/// Appends the values at any depth of `table` to `settings`. Their keys start with `prefix`.
fn flatten(prefix: &str, table: Value, settings: &mut Vec<(String, Value)>) {
    let Value::Object(entries) = table else { return };
    for (key, value) in entries {
        if value.is_object() {
            flatten(&format!("{prefix}{key}."), value, settings);
        } else {
            settings.push((format!("{prefix}{key}"), value));
        }
    }
}

/// Converts an error in reading the configuration. For a size, the parser's own message does not help.
fn describe(error: &figment::Error) -> StartupError {
    let key = error.path.join(".");
    // The default cannot show the type, because an optional size has none.
    let accepts = |text: &str| Figment::from(Serialized::default(&key, text)).extract::<Config>().is_ok();
    if accepts("1B") && !accepts("B") {
        return StartupError::new(format!(
            "{key}: must be a number of bytes, or a size such as \"512MiB\", of at most {SIZE_MAX_TEXT}"
        ));
    }
    // figment prefixes the key with its profile, which the configuration file does not have.
    StartupError::new(error.to_string().replace("for key \"default.", "for key \""))
}

/// Whether any of these roles has methods for clients.
pub(crate) fn serves_clients(roles: &[Role]) -> bool {
    roles.iter().any(|role| role.serves_clients())
}

#[cfg(test)]
mod tests;
