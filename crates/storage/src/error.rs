//! The errors of opening a database, and the mapping of RocksDB's errors to those of the storage port.

use std::path::{Path, PathBuf};

use rocksdb::ErrorKind;
use thiserror::Error;
use trunkline_ports::StorageError;

/// The next step for an operator whose node has lost or damaged state.
pub(crate) const REMEDY: &str = "Replace this node: start it with an empty data directory and run `trunkline nodes \
                                 replace` (docs/operations/damaged-state.md)";

/// The reason why a database cannot be opened. Each message is a single line for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum OpenError {
    /// Another process holds the database's lock.
    #[error("the store {} is in use by another process", path.display())]
    InUse {
        /// The database's directory.
        path: PathBuf,
    },
    /// The database was written by a version with another format.
    #[error("the store {} has format {found}, but this version reads only format {known}; start the version that wrote it", path.display())]
    UnsupportedFormat {
        /// The database's directory.
        path: PathBuf,
        /// The database's format version.
        found: u32,
        /// The format version that this build supports.
        known: u32,
    },
    /// A file of the database is damaged or missing. It is never repaired automatically.
    #[error("the store {} is corrupt: {why}. {REMEDY}", path.display())]
    Corrupt {
        /// The database's directory.
        path: PathBuf,
        /// A description of the damage.
        why: String,
    },
    /// The database was deleted, truncated or replaced by an older copy.
    #[error("the store {} has lost acknowledged writes: it ends at write {found}, but had reached {expected}. {REMEDY}", path.display())]
    LostWrites {
        /// The database's directory.
        path: PathBuf,
        /// The number of the last write in the database, or 0 if the database is missing.
        found: u64,
        /// The number of the last write that is known to have been fsynced.
        expected: u64,
    },
    /// Any other failure, usually an I/O error.
    #[error("the store {} cannot be opened: {why}", path.display())]
    Disk {
        /// The database's directory.
        path: PathBuf,
        /// The underlying error message.
        why: String,
    },
}

impl OpenError {
    pub(crate) fn from_rocksdb(path: &Path, error: &rocksdb::Error) -> Self {
        let (path, why) = (path.to_owned(), one_line(error.as_ref()));
        match error.kind() {
            ErrorKind::Corruption => Self::Corrupt { path, why },
            ErrorKind::IOError if why.contains("/LOCK:") && !why.contains("While open") => {
                Self::InUse { path }
            }
            // A file that the database refers to is missing.
            ErrorKind::IOError if why.contains("No such file") => Self::Corrupt { path, why },
            _ => Self::Disk { path, why },
        }
    }
}

/// Converts the error of a read. A failed write is always [`StorageError::Failed`], because its effect is
/// unknown.
pub(crate) fn from_read_error(error: &rocksdb::Error) -> StorageError {
    let why = one_line(error.as_ref());
    match error.kind() {
        ErrorKind::Corruption => StorageError::Corrupt(why),
        ErrorKind::IOError if why.contains("No such file") => StorageError::Corrupt(why),
        _ => StorageError::Failed(why),
    }
}

/// Returns RocksDB's `text` in a form that fits into a sentence.
fn one_line(text: &str) -> String {
    text.trim_end_matches(['.', '\n']).split_whitespace().collect::<Vec<_>>().join(" ")
}
