//! Object stores and directories, and the keys that encrypt their contents.
//!
//! - Backups and archiving share [`Location`], which parses a URL, [`Bucket::client`], the age [`Keys`], and [`files`].
//! - [`ArchiveStores`] and [`KeyFile`] implement [`trunkline_ports::objects`] for the stores of a cluster.

mod archive;
mod bucket;
mod credentials;
mod error;
pub mod files;
mod key_file;
mod keys;
mod location;
mod variables;

pub use archive::{ArchiveStores, check_archive_location};
pub use bucket::Bucket;
pub use credentials::Credentials;
pub use error::InvalidLocation;
pub use key_file::KeyFile;
pub use keys::{AGE_PREFIX, InvalidKeys, Keys, generate_key};
pub use location::Location;
pub use variables::Variables;
