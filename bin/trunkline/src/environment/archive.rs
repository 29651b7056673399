//! The section `[archive]`, and the ports with which the stores of a process reach archived messages.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use trunkline_objects::{ArchiveStores, Credentials, KeyFile, Variables};
use trunkline_ports::objects::ArchivePorts;

use crate::startup_error::StartupError;

/// The section `[archive]`: the secrets with which stores use the archive's locations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Archive {
    /// The keys that encrypt archived messages, in the format of `age-keygen`. All stores need the same ones, and the messages
    /// are lost without them. New objects are encrypted to every key. `trunkline certs init` writes `archive.key`. Required if
    /// the cluster has locations.
    pub key_file: Option<PathBuf>,
    /// A TOML file with the credentials of the object stores, under the names of their environment variables, such as
    /// `AWS_ACCESS_KEY_ID`. A table with the name of a datacenter replaces them for its location. By default, a store uses those
    /// environment variables, or else the identity that its cloud gives it.
    pub credentials_file: Option<PathBuf>,
}

impl Archive {
    /// Loads the files. A relative location starts at the directory `data`. Starts no thread, and writes nothing.
    pub(crate) fn load(
        &self,
        data: &Path,
        storage: &trunkline_storage::Options,
    ) -> Result<ArchivePorts, StartupError> {
        // The error would quote the path.
        if self.key_file.as_ref().is_some_and(|path| path.to_string_lossy().contains("AGE-SECRET-KEY")) {
            return Err(StartupError::new(
                "archive.key-file: must be the path of a file, and not the key itself",
            ));
        }
        let keys = KeyFile::load(self.key_file.as_deref())
            .map_err(|error| StartupError::new(format!("archive.key-file: {error}")))?;
        let credentials = Credentials::load(self.credentials_file.as_deref(), Variables::from_environment())
            .map_err(|error| StartupError::new(format!("archive.credentials-file: {error}")))?;
        // An empty path is the working directory.
        let data = std::path::absolute(Path::new(".").join(data))?;
        Ok(ArchivePorts {
            stores: Arc::new(ArchiveStores::new(data, credentials)),
            keys: Arc::new(keys),
            erasure_deadline: storage.erasure_deadline,
        })
    }
}
