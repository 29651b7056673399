//! Generates the files of every machine from the description of a cluster, for `trunkline cluster generate`.
//!
//! 1. `description` parses and validates the user's file. The result is a `Cluster`, which has no defaults left to apply.
//! 2. `processes`, `compose` or `kubernetes` turns that into `Files` in memory, and `operator` adds those of all platforms.
//! 3. `output` creates or extends the certificates, and writes the files.

mod cluster;
mod compose;
mod config;
mod description;
mod files;
mod kubernetes;
mod operator;
mod output;
mod processes;

use std::path::{Path, PathBuf};

use thiserror::Error;
use trunkline_auth::issue::IssueError;
use trunkline_objects::{Credentials, Location, Variables};
use trunkline_types::Role;

use self::cluster::Cluster;
pub use self::cluster::Platform;
use self::description::Problem;
use self::files::{Content, Files};
pub use self::output::{Changes, FixedNumber};

/// The reason why no files, or not all files, were generated.
#[derive(Debug, Error)]
pub enum GenerateError {
    /// The description or the choice of the directory is wrong. Nothing was written.
    #[error("{0}")]
    Invalid(String),
    /// A file cannot be read or written.
    #[error("cannot {action} {}: {error}", path.display())]
    File {
        /// The operation, such as `read`.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        error: std::io::Error,
    },
    /// The certificates cannot be created or extended.
    #[error(transparent)]
    Certificates(#[from] IssueError),
}

/// The files of a cluster, before they are written.
#[derive(Debug)]
pub struct Deployment {
    cluster: Cluster,
    files: Files,
}

impl Deployment {
    /// Generates the files for the description at `path`.
    ///
    /// `check` receives the text of a configuration file and the roles of its process, and returns the server's objection.
    ///
    /// # Errors
    /// [`GenerateError::Invalid`] with the file, the line and the cause of the first mistake.
    pub fn read(
        path: &Path,
        check: impl Fn(&str, &[Role]) -> Result<(), String>,
    ) -> Result<Self, GenerateError> {
        let text = trunkline_text::read_to_string(path)
            .map_err(|error| GenerateError::Invalid(format!("{}: {error}", path.display())))?;
        let invalid = |problem: Problem| {
            GenerateError::Invalid(format!("{}, line {}: {problem}", path.display(), problem.line(&text)))
        };
        let mut deployment = Self::parse(&text, check).map_err(invalid)?;
        if let Some(file) = &mut deployment.cluster.archive_credentials {
            *file = path.parent().unwrap_or(path).join(&file);
            let key = "archive-credentials";
            let credentials = Credentials::load(Some(file), Variables::default())
                .map_err(|error| invalid(Problem::new(key, format!("{key}: {error}"))))?;
            for (datacenter, url) in &deployment.cluster.map.archive {
                let Ok(Location::Bucket(bucket)) = Location::parse(url) else { continue };
                if let Some(table) = bucket.credentials_table().filter(|table| !credentials.has_table(table))
                {
                    let problem = format!(
                        "{key}: {} has no table [{table}], which the archive location of {datacenter} names",
                        file.display()
                    );
                    return Err(invalid(Problem::new(key, problem)));
                }
            }
        }
        Ok(deployment)
    }

    fn parse(text: &str, check: impl Fn(&str, &[Role]) -> Result<(), String>) -> Result<Self, Problem> {
        let cluster = description::parse(text)?;
        let mut files = Files::default();
        match cluster.platform {
            Platform::Systemd | Platform::Manual => processes::generate(&cluster, &mut files),
            Platform::Compose => compose::generate(&cluster, &mut files),
            Platform::Kubernetes => kubernetes::generate(&cluster, &mut files),
        }
        operator::generate(&cluster, &mut files);
        for (config, roles) in files.configs() {
            check(config, roles)
                .map_err(|why| Problem::of_setting(why, config, &cluster.settings, roles, &check))?;
        }
        Ok(Self { cluster, files })
    }

    /// Returns the name of the cluster.
    pub fn name(&self) -> &str {
        &self.cluster.map.name
    }

    /// Returns the platform that the files are for.
    pub fn platform(&self) -> Platform {
        self.cluster.platform
    }

    /// Returns the names of the datacenters.
    pub fn datacenters(&self) -> impl Iterator<Item = &str> {
        self.cluster.datacenters.iter().map(|datacenter| datacenter.name.as_str())
    }

    /// Returns the name and the archive location of each datacenter. Empty if the cluster does not archive.
    pub fn locations(&self) -> impl Iterator<Item = (&str, &str)> {
        self.cluster.map.archive.iter().map(|(name, url)| (name.0.as_str(), url.as_str()))
    }

    /// Returns a sentence for each weakness of the cluster that its author may have overlooked.
    pub fn warnings(&self) -> &[String] {
        &self.cluster.warnings
    }

    /// Writes the files to `directory`, and creates the keys in its subdirectory `certs` unless they exist. Deletes the files
    /// of an earlier call that are no longer needed. Safe to repeat after an interruption.
    ///
    /// # Errors
    /// [`GenerateError::Invalid`] if it would overwrite a file that it has not written, or if the keys of an earlier call are
    /// missing or belong to another cluster.
    pub fn write(&self, directory: &Path) -> Result<Changes, GenerateError> {
        output::write(&self.files, &self.cluster, directory)
    }
}

/// Returns the text file that `description` gives at the relative `path`, such as `map.toml`. Does not check the settings.
///
/// # Errors
/// Returns the cause if the description is invalid, or gives no such file.
pub fn generate_file(description: &str, path: &str) -> Result<String, String> {
    let deployment = Deployment::parse(description, |_, _| Ok(())).map_err(|problem| problem.to_string())?;
    match deployment.files.contents().get(path) {
        Some(Content::Text(text)) => Ok(text.clone()),
        _ => Err(format!("the description gives no file {path}")),
    }
}

#[cfg(test)]
mod tests;
