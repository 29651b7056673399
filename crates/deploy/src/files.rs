//! The generated files, in memory.

use std::collections::BTreeMap;

use trunkline_cli::archive_keys;
use trunkline_types::Role;

use crate::cluster::{Cluster, certificate_holder};

/// The comment at the top of a generated file.
pub(crate) const GENERATED: &str = "# Written by `trunkline cluster generate`, which overwrites changes.";
/// The directory that has a subdirectory for each machine.
pub(crate) const MACHINES: &str = "machines";
/// The name of the copies of the file in `archive-credentials`.
pub(crate) const ARCHIVE_CREDENTIALS: &str = "archive-credentials.toml";

/// The steps that every machine's script `install` starts with.
const INSTALL_PRELUDE: &str = include_str!("../scripts/prelude.sh");

#[derive(Debug)]
pub(crate) enum Content {
    Text(String),
    Script(String),
    /// A copy of this file in the directory of `trunkline certs init`.
    Credential(String),
    /// A copy of the file in `archive-credentials`.
    ArchiveCredentials,
}

/// Files by their relative paths.
#[derive(Debug, Default)]
pub(crate) struct Files {
    contents: BTreeMap<String, Content>,
    configs: Vec<(String, Vec<Role>)>,
}

impl Files {
    pub(crate) fn text(&mut self, path: impl Into<String>, text: impl Into<String>) {
        self.contents.insert(path.into(), Content::Text(text.into()));
    }

    pub(crate) fn script(&mut self, path: impl Into<String>, text: impl Into<String>) {
        self.contents.insert(path.into(), Content::Script(text.into()));
    }

    /// Adds the script that installs the files in a machine's `directory`.
    pub(crate) fn installer(&mut self, directory: &str, steps: &str) {
        self.script(format!("{directory}/install"), format!("{INSTALL_PRELUDE}\n{steps}"));
    }

    /// Copies one file of `certs/` into a machine's `directory`.
    pub(crate) fn credential(&mut self, directory: &str, file: &str) {
        self.contents.insert(format!("{directory}/certs/{file}"), Content::Credential(file.to_owned()));
    }

    /// Copies the subdirectory `holder` of `certs/` into a machine's `directory`.
    pub(crate) fn credentials(&mut self, directory: &str, holder: &str) {
        let further: &[&str] = match holder {
            "all" => &["token", "webhook.key"],
            "probe" => &["token"],
            "push-pop" => &["webhook.key"],
            _ => &[],
        };
        for name in ["ca.pem", "jwks.json", "tls.crt", "tls.key"].iter().chain(further) {
            self.credential(directory, &format!("{holder}/{name}"));
        }
    }

    /// Copies the files that a process with `roles` needs into a machine's `directory`.
    pub(crate) fn process_credentials(&mut self, directory: &str, cluster: &Cluster, roles: &[Role]) {
        let holder = certificate_holder(roles);
        self.credentials(directory, holder);
        if cluster.archives_in(roles) {
            self.credential(directory, &format!("{holder}/{}", archive_keys::FILE));
            self.archive_credentials(&format!("{directory}/certs/{holder}"), cluster);
        }
    }

    /// Copies the credentials of the archive's locations into `directory`, if the description has any.
    pub(crate) fn archive_credentials(&mut self, directory: &str, cluster: &Cluster) {
        if cluster.archive_credentials.is_some() {
            self.contents.insert(format!("{directory}/{ARCHIVE_CREDENTIALS}"), Content::ArchiveCredentials);
        }
    }

    /// Registers the configuration of a process with `roles`, which must be valid before any file is written.
    pub(crate) fn require_valid(&mut self, config: String, roles: &[Role]) {
        self.configs.push((config, roles.to_vec()));
    }

    pub(crate) fn configs(&self) -> impl Iterator<Item = (&str, &[Role])> {
        self.configs.iter().map(|(config, roles)| (config.as_str(), roles.as_slice()))
    }

    pub(crate) fn contents(&self) -> &BTreeMap<String, Content> {
        &self.contents
    }
}
