//! The console's configuration.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use trunkline_client::Endpoints;

const SESSION_LIFETIMES: RangeInclusive<Duration> = Duration::from_mins(1)..=Duration::from_hours(30 * 24);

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
    /// The time after which a user must sign in again, from 1 minute to 30 days. Default: 8 h.
    #[serde(with = "humantime_serde")]
    pub session_lifetime: Duration,
    /// Turns single sign-on on. It is the ID of a public client at the identity provider, whose redirect URI is
    /// `/session/callback` at the console's address. Set it in every process, so that all of them reject that client's
    /// tokens after `session-lifetime`.
    pub sso_client_id: Option<String>,
    /// The `name` of the entry of `auth.issuers` at which users sign in. Defaults to the first entry.
    pub sso_issuer: Option<String>,
    /// The scopes that single sign-on requests. Some providers need `offline_access` to renew tokens.
    pub sso_scopes: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            enabled: true,
            endpoints: String::new(),
            ca: None,
            hosts: Vec::new(),
            session_lifetime: Duration::from_hours(8),
            sso_client_id: None,
            sso_issuer: None,
            sso_scopes: vec!["openid".to_owned()],
        }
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
        if !SESSION_LIFETIMES.contains(&self.session_lifetime) {
            return Err("session-lifetime: must be from 1 minute to 30 days".to_owned());
        }
        if self.sso_client_id.as_deref().map_or(self.sso_issuer.is_some(), str::is_empty) {
            return Err("sso-client-id: single sign-on needs the ID of the console's client".to_owned());
        }
        self.parse_endpoints().map(drop)
    }

    /// Returns `None` if `endpoints` is empty.
    pub(crate) fn parse_endpoints(&self) -> Result<Option<Endpoints>, String> {
        let parsed = (!self.endpoints.is_empty()).then(|| self.endpoints.parse::<Endpoints>());
        parsed.transpose().map_err(|error| format!("endpoints: {error}"))
    }
}
