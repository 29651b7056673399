//! The certificates and token keys of a process, and the section `[tls]` that configures them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use trunkline_auth::{Addresses, IssuerOptions, NameLookup, TokenVerifier};
use trunkline_cluster::metrics::{computed_counter, computed_gauge};
use trunkline_rpc::Process;
use trunkline_tls::{KeyPairFiles, NodeFiles, NodeRole, NodeTls};
use trunkline_transport::{Audience, GrpcTransport, Resolver, Security, roles};
use trunkline_types::{ClusterMap, Role};

use crate::startup_error::StartupError;

/// Looks up the host names of identity providers. Their addresses stay in use during a day without name servers.
pub(crate) const PROVIDER_LOOKUP: NameLookup = NameLookup(look_up_provider);

fn look_up_provider(host: String) -> Addresses {
    static RESOLVER: LazyLock<Resolver> = LazyLock::new(|| Resolver::new(Duration::from_secs(24 * 60 * 60)));
    Box::pin(async move { RESOLVER.resolve(&host).await })
}

/// The section `[tls]`: the certificate with which a process encrypts its traffic and authenticates its callers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Tls {
    /// The CA certificates that verify other nodes and client certificates, in PEM format. The file holds several
    /// during a rotation.
    pub ca: Option<PathBuf>,
    /// The certificate chain of this process, in PEM format. It must name the cluster and each role of the process.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`, in PEM format.
    pub key: Option<PathBuf>,
    /// A certificate chain that the client and admin listeners present instead of `cert`, such as one from a public
    /// CA.
    pub public_cert: Option<PathBuf>,
    /// The private key of `public-cert`.
    pub public_key: Option<PathBuf>,
    /// The step of a rolling migration from plaintext. `allow` accepts TLS and plaintext, and connects to other nodes
    /// in plaintext. `prefer` accepts both, and connects with TLS. `require` accepts plaintext only for health checks.
    /// With `allow` and `prefer`, plaintext callers may make every call. Default: `require`.
    pub mode: Option<TlsMode>,
}

/// The extent to which a process with a certificate uses TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TlsMode {
    /// Accepts TLS and plaintext, and connects in plaintext.
    Allow,
    /// Accepts TLS and plaintext, and connects with TLS.
    Prefer,
    /// Accepts plaintext only for health checks, and connects with TLS.
    #[default]
    Require,
}

impl Tls {
    /// Returns the settings for a directory that `trunkline certs init` has written.
    pub(crate) fn in_directory(directory: &Path) -> Self {
        let [ca, cert, key] = ["ca.pem", "tls.crt", "tls.key"].map(|name| Some(directory.join(name)));
        Self { ca, cert, key, ..Self::default() }
    }

    /// Returns the configured mode, or the default.
    pub(crate) fn mode(&self) -> TlsMode {
        self.mode.unwrap_or_default()
    }

    /// Returns the configured files, or `None` if the section is empty.
    ///
    /// # Errors
    /// Fails if the section is incomplete.
    pub(crate) fn files(&self) -> Result<Option<NodeFiles>, StartupError> {
        if *self == Self::default() {
            return Ok(None);
        }
        let required = |key: &str, path: &Option<PathBuf>, because: &str| {
            path.clone()
                .ok_or_else(|| StartupError::new(format!("tls.{key}: must be set, because {because}")))
        };
        let because = "TLS needs ca, cert and key; `trunkline certs init` creates them";
        let ca = required("ca", &self.ca, because)?;
        let node = KeyPairFiles {
            cert: required("cert", &self.cert, because)?,
            key: required("key", &self.key, because)?,
        };
        let public = match (&self.public_cert, &self.public_key) {
            (None, None) => None,
            (cert, key) => Some(KeyPairFiles {
                cert: required("public-cert", cert, "tls.public-key is set")?,
                key: required("public-key", key, "tls.public-cert is set")?,
            }),
        };
        Ok(Some(NodeFiles { ca, node, public }))
    }

    /// Loads the certificate, which must name `cluster` and all `roles`. Returns `None` if the section is empty.
    pub(crate) fn load(&self, cluster: &str, roles: &[NodeRole]) -> Result<Option<NodeTls>, StartupError> {
        let load = |files| NodeTls::load(files, cluster, roles).map_err(StartupError::new);
        self.files()?.map(load).transpose()
    }
}

/// Returns the issuer at which the console's users sign in, or `None` if single sign-on is off.
pub(crate) fn sso_issuer<'a>(
    console: &trunkline_console::Options,
    issuers: &'a [IssuerOptions],
) -> Result<Option<&'a IssuerOptions>, StartupError> {
    if console.sso_client_id.is_none() {
        return Ok(None);
    }
    let found = match &console.sso_issuer {
        Some(name) => issuers
            .iter()
            .find(|issuer| issuer.name == *name)
            .ok_or_else(|| format!("console.sso-issuer: auth.issuers has no entry with the name {name:?}")),
        None => {
            issuers.first().ok_or_else(|| "console.sso-client-id: needs an entry in auth.issuers".to_owned())
        }
    };
    found.map(Some).map_err(StartupError::new)
}

/// The credentials that the nodes of a process present, and the keys with which its listeners verify tokens.
#[derive(Debug)]
pub(crate) struct ProcessSecurity {
    /// The certificates, each with the roles that use it. Only `trunkline dev` has several.
    certificates: Vec<(Vec<Role>, NodeTls)>,
    tokens: TokenVerifier,
    sso_issuer: Option<IssuerOptions>,
    mode: TlsMode,
    anonymous_metrics: bool,
    trusts_forwarded_for: bool,
    plaintext_connections: Gauge,
}

impl ProcessSecurity {
    /// Loads the token keys. Keys that are fetched from a URL are saved in `key_cache`.
    pub(crate) fn new(
        certificates: Vec<(Vec<Role>, NodeTls)>,
        mode: TlsMode,
        auth: &trunkline_auth::Options,
        console: &trunkline_console::Options,
        cluster: &str,
        key_cache: Option<&Path>,
    ) -> Result<Self, StartupError> {
        let tokens = TokenVerifier::new(auth, cluster, key_cache).map_err(StartupError::new)?;
        // If there are several certificates, the first is that of the push role, which names all hosts.
        if let Some((_, tls)) = certificates.first() {
            tokens.set_certificate(tls);
        }
        let sso_issuer = sso_issuer(console, &auth.issuers)?.cloned();
        if let (Some(issuer), Some(client_id)) = (&sso_issuer, &console.sso_client_id) {
            tokens.limit_sessions(issuer, client_id, console.session_lifetime);
        }
        Ok(Self {
            certificates,
            tokens,
            sso_issuer,
            mode,
            anonymous_metrics: auth.anonymous_metrics,
            trusts_forwarded_for: auth.trust_forwarded_for,
            plaintext_connections: Gauge::default(),
        })
    }

    /// Starts the tasks that reload the certificates and keys.
    pub(crate) fn spawn_reloading(&self, process: &Process) {
        for (_, tls) in &self.certificates {
            process.spawn("reload certificates", tls.clone().run());
        }
        process.spawn("reload token keys", self.tokens.clone().run(PROVIDER_LOOKUP));
    }

    /// Makes the nodes of `role` reject the node certificates that `map` revokes: now, and for as long as `process` runs.
    pub(crate) fn follow_revocations(
        &self,
        role: Role,
        mut map: watch::Receiver<Arc<ClusterMap>>,
        process: &Process,
    ) {
        let tls = self.certificate(role).clone();
        tls.apply_policy(&map.borrow_and_update().policy);
        process.spawn("follow revocations", async move {
            while map.changed().await.is_ok() {
                tls.apply_policy(&map.borrow_and_update().policy);
            }
        });
    }

    /// Checks the certificate files for changes now, instead of within a second.
    pub(crate) fn reload(&self) {
        for (_, tls) in &self.certificates {
            tls.reload();
        }
    }

    fn certificate(&self, role: Role) -> &NodeTls {
        let found = self.certificates.iter().find(|(roles, _)| roles.contains(&role));
        &found.expect("every role of the process has a certificate").1
    }

    /// Returns the certificate of the pop role, if the process has it.
    pub(crate) fn ticket_signer(&self) -> Option<NodeTls> {
        self.certificates.iter().find(|(roles, _)| roles.contains(&Role::Pop)).map(|(_, tls)| tls.clone())
    }

    /// Returns the settings with which a pop server checks the owners of webhooks and dead-letter policies.
    pub(crate) fn pop_settings(&self) -> trunkline_pop::AuthSettings {
        trunkline_pop::AuthSettings {
            superusers: self.tokens.superusers().to_vec(),
            allows_plaintext: self.mode != TlsMode::Require,
        }
    }

    /// Returns the issuer at which the console's users sign in, if single sign-on is on.
    pub(crate) fn sso_issuer(&self) -> Option<&IssuerOptions> {
        self.sso_issuer.as_ref()
    }

    /// Returns whether this process connects to other nodes with TLS.
    pub(crate) fn dials_tls(&self) -> bool {
        self.mode != TlsMode::Allow
    }

    /// Makes `transport` call other nodes with the certificate of `role`, unless the mode is `allow`.
    pub(crate) fn secure_transport(&self, transport: GrpcTransport, role: Role) -> GrpcTransport {
        match self.dials_tls() {
            true => transport.with_node_tls(self.certificate(role).clone(), roles::server_check(role)),
            false => transport,
        }
    }

    /// Returns the settings of a listener that presents the certificate of `role`.
    pub(crate) fn listener(&self, role: Role, audience: Audience) -> Security {
        Security {
            tls: self.certificate(role).clone(),
            tokens: self.tokens.clone(),
            audience,
            allows_plaintext: self.mode != TlsMode::Require,
            anonymous_metrics: self.anonymous_metrics,
            trusts_forwarded_for: self.trusts_forwarded_for,
            plaintext_connections: self.plaintext_connections.clone(),
        }
    }

    /// Adds the metrics of certificates and keys to `registry`.
    pub(crate) fn register(self: &Arc<Self>, registry: &mut Registry) {
        for kind in self.expiries().into_keys() {
            let security = self.clone();
            registry.sub_registry_with_label(("certificate".into(), kind.into())).register(
                "tls_certificate_expiry_timestamp_seconds",
                "Unix time at which a certificate expires: the node certificate (`node`), the CA that has issued it \
                 (`ca`), or `tls.public-cert` (`public`)",
                computed_gauge(move || security.expiries()[kind]),
            );
        }
        let security = self.clone();
        registry.register(
            "tls_reload_failures",
            "Checks that found the certificate files invalid. The previous certificates stay in use",
            computed_counter(move || {
                security.certificates.iter().map(|(_, tls)| tls.reload_failures()).sum()
            }),
        );
        registry.register(
            "plaintext_connections",
            "Open plaintext connections that have made a gRPC call other than a health check. It must be 0 before \
             `tls.mode` becomes `require`",
            self.plaintext_connections.clone(),
        );
        let tokens = self.tokens.clone();
        registry.register(
            "auth_key_refresh_failures",
            "Failed attempts to reload or fetch the keys of a token issuer. The previous keys stay in use",
            computed_counter(move || tokens.refresh_failures()),
        );
    }

    /// Returns the earliest expiry of each kind of certificate, in Unix seconds.
    fn expiries(&self) -> BTreeMap<&'static str, u64> {
        let mut earliest = BTreeMap::new();
        for (kind, expiry) in self.certificates.iter().flat_map(|(_, tls)| tls.expiries()) {
            let known = earliest.entry(kind).or_insert(expiry);
            *known = expiry.min(*known);
        }
        earliest
    }
}
