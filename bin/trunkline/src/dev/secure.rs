//! The certificates and token keys of `trunkline dev --secure`.

use std::path::PathBuf;

use trunkline_auth::issue::Directory;
use trunkline_types::Role;

use super::layout::{CLUSTER, Layout};
use crate::security::{ProcessSecurity, Tls, TlsMode};
use crate::startup_error::StartupError;

/// The directory `certs` in the data directory, which has the layout of `trunkline certs init`.
#[derive(Clone, Debug)]
pub(super) struct DevCerts(PathBuf);

impl DevCerts {
    /// Creates the directory and the links `ca.pem` and `admin.token`, or reuses those of an earlier run.
    pub(super) fn prepare(layout: &Layout) -> Result<Self, StartupError> {
        let directory = Directory::prepare_dev(&layout.data, CLUSTER, &[]).map_err(StartupError::new)?;
        Ok(Self(directory.path().to_owned()))
    }

    /// Loads a separate certificate for each role.
    pub(super) fn load(&self) -> Result<ProcessSecurity, StartupError> {
        let mut certificates = Vec::new();
        for role in Role::ALL {
            let tls = Tls::in_directory(&self.0.join(role.as_str())).load(CLUSTER, &[role.into()])?;
            certificates.extend(tls.map(|tls| (vec![role], tls)));
        }
        let auth =
            trunkline_auth::Options { jwks_file: Some(self.0.join("jwks.json")), ..Default::default() };
        ProcessSecurity::new(certificates, TlsMode::Require, &auth, CLUSTER, None)
    }

    pub(super) fn operator(&self) -> Tls {
        Tls::in_directory(&self.0.join("operator"))
    }

    /// Returns the path of a file in the probe's directory.
    pub(super) fn probe_file(&self, name: &str) -> PathBuf {
        self.0.join(Role::Probe.as_str()).join(name)
    }
}
