//! The console's configuration.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use trunkline_client::Endpoints;

/// The settings of the web console, from the `[console]` section of the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Options {
    /// Whether the admin listener serves the console.
    pub enabled: bool,
    /// The client addresses at which the console reaches topics and subscriptions, as `nyc=HOST:PORT,mci=HOST:PORT`. It
    /// prefers its own datacenter. Defaults to `probe.endpoints`, or else to `listen.clients` if the process runs the
    /// push and pop roles.
    pub endpoints: String,
    /// The CAs that sign the certificates of `endpoints`, as a PEM file. Defaults to `probe.ca`, or else to `tls.ca`.
    pub ca: Option<PathBuf>,
    /// The DNS names by which callers without TLS may use the console, `/metrics` and the REST API. IP addresses and
    /// `localhost` are always allowed. This prevents DNS rebinding attacks. It also applies if the console is turned off.
    pub hosts: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        Self { enabled: true, endpoints: String::new(), ca: None, hosts: Vec::new() }
    }
}

impl Options {
    /// Checks the settings.
    ///
    /// # Errors
    /// Returns a message that names the invalid configuration key.
    pub fn validate(&self) -> Result<(), String> {
        if let Some(host) = self.hosts.iter().find(|host| host.is_empty() || host.contains([':', '/', '*'])) {
            return Err(format!("hosts: {host:?} must be a DNS name, without a scheme, port or wildcard"));
        }
        self.parse_endpoints().map(drop)
    }

    /// Returns `None` if `endpoints` is empty.
    pub(crate) fn parse_endpoints(&self) -> Result<Option<Endpoints>, String> {
        let parsed = (!self.endpoints.is_empty()).then(|| self.endpoints.parse::<Endpoints>());
        parsed.transpose().map_err(|error| format!("endpoints: {error}"))
    }
}
