//! The certificates and token keys of `trunkline dev --secure`.

use std::path::PathBuf;

use trunkline_auth::IssuerOptions;
use trunkline_auth::issue::Directory;
use trunkline_types::Role;

use super::layout::{CLUSTER, Layout};
use crate::security::{ProcessSecurity, Tls, TlsMode};
use crate::startup_error::StartupError;

/// The audience that the tokens of an identity provider must have.
const AUDIENCE: &str = "trunkline";
/// The usual claim for groups, and Keycloak's for realm roles.
const GROUPS_CLAIMS: [&str; 2] = ["groups", "realm_access.roles"];

/// Parses the value of `--issuer`.
pub(super) fn parse_issuer(text: &str) -> Result<IssuerOptions, &'static str> {
    let (name, url) = text.split_once('=').ok_or("must have the form NAME=URL")?;
    let groups_claims = GROUPS_CLAIMS.map(str::to_owned).to_vec();
    Ok(IssuerOptions { groups_claims, ..IssuerOptions::new(name, url, AUDIENCE) })
}

/// The credentials that the development cluster presents and trusts.
#[derive(Clone, Debug)]
pub(super) struct DevCerts {
    /// The directory `certs` in the data directory, which has the layout of `trunkline certs init`.
    path: PathBuf,
    issuers: Vec<IssuerOptions>,
}

impl DevCerts {
    /// Creates the directory and the links `ca.pem` and `admin.token`, or reuses those of an earlier run.
    pub(super) fn prepare(layout: &Layout, issuers: Vec<IssuerOptions>) -> Result<Self, StartupError> {
        let directory = Directory::prepare_dev(&layout.data, CLUSTER, &[]).map_err(StartupError::new)?;
        Ok(Self { path: directory.path().to_owned(), issuers })
    }

    /// Loads a separate certificate for each role.
    pub(super) fn load(&self, layout: &Layout) -> Result<ProcessSecurity, StartupError> {
        let mut certificates = Vec::new();
        for role in Role::ALL {
            let tls = Tls::in_directory(&self.path.join(role.as_str())).load(CLUSTER, &[role.into()])?;
            certificates.extend(tls.map(|tls| (vec![role], tls)));
        }
        let (jwks_file, issuers) = (Some(self.path.join("jwks.json")), self.issuers.clone());
        let auth = trunkline_auth::Options { jwks_file, issuers, ..Default::default() };
        ProcessSecurity::new(certificates, TlsMode::Require, &auth, &layout.console(), CLUSTER, None)
    }

    pub(super) fn operator(&self) -> Tls {
        Tls::in_directory(&self.path.join("operator"))
    }

    /// Returns the path of a file in the probe's directory.
    pub(super) fn probe_file(&self, name: &str) -> PathBuf {
        self.path.join(Role::Probe.as_str()).join(name)
    }
}
