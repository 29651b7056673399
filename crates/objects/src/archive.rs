//! Opens the locations of archived messages.

mod directory;
mod errors;
mod remote;
#[cfg(test)]
mod tests;
mod threads;

use std::path::PathBuf;
use std::sync::Arc;

use trunkline_ports::objects::{ObjectError, ObjectStore, ObjectStores};
use trunkline_types::DatacenterName;
use trunkline_types::map::check_location_url;

use self::directory::Directory;
use self::remote::Remote;
use crate::credentials::Credentials;
use crate::error::InvalidLocation;
use crate::location::Location;

/// Opens object stores and directories. No thread or client exists until the first request.
#[derive(Debug)]
pub struct ArchiveStores {
    data: PathBuf,
    credentials: Arc<Credentials>,
}

impl ArchiveStores {
    /// Returns the stores of a process. A relative directory starts at `data`, which is absolute.
    pub fn new(data: PathBuf, credentials: Credentials) -> Self {
        Self { data, credentials: Arc::new(credentials) }
    }
}

impl ObjectStores for ArchiveStores {
    fn open(&self, datacenter: &DatacenterName, url: &str) -> Result<Arc<dyn ObjectStore>, ObjectError> {
        Ok(match check_archive_location(url)? {
            Location::Directory(path) => Arc::new(Directory::new(&self.data, &path)),
            Location::Bucket(bucket) => {
                self.credentials.check_file()?;
                Arc::new(Remote::new(datacenter.clone(), bucket, self.credentials.clone()))
            }
        })
    }
}

/// Parses the location of a datacenter.
///
/// # Errors
/// Fails like [`Location::parse`], for a relative directory that is probably a mistyped URL or path, and for a URL that the cluster
/// map would reject.
pub fn check_archive_location(url: &str) -> Result<Location, InvalidLocation> {
    let location = Location::parse(url)?;
    let is_relative = matches!(&location, Location::Directory(path) if path.is_relative());
    if is_relative && url.contains([':', '~', '=', '?']) {
        let problem =
            "a relative directory must have no `:`, `~`, `=` or `?`; a URL starts with s3://, gs:// or az://";
        return Err(InvalidLocation(problem.to_owned()));
    }
    check_location_url(url).map_err(|rule| InvalidLocation(format!("the URL {rule}")))?;
    Ok(location)
}
