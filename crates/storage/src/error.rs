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
            ErrorKind::IOError if why.contains("/LOCK:") && !why.contains("While open") => {
                Self::InUse { path }
            }
            kind if is_corruption(&kind, &why) => Self::Corrupt { path, why },
            _ => Self::Disk { path, why },
        }
    }
}

/// Returns whether an error of RocksDB proves that a file is damaged or missing.
pub(crate) fn is_corruption(kind: &ErrorKind, message: &str) -> bool {
    let is_missing = message.contains("No such file");
    match kind {
        // RocksDB wraps some errors of the operating system, such as a lack of file descriptors.
        ErrorKind::Corruption => is_missing || !message.contains("IO error"),
        ErrorKind::IOError => is_missing,
        _ => false,
    }
}

/// Converts the error of a read. A failed write is always [`StorageError::Failed`], because its effect is
/// unknown.
pub(crate) fn from_read_error(error: &rocksdb::Error) -> StorageError {
    let why = one_line(error.as_ref());
    if is_corruption(&error.kind(), &why) { StorageError::Corrupt(why) } else { StorageError::Failed(why) }
}

/// Returns RocksDB's `text` in a form that fits into a sentence.
fn one_line(text: &str) -> String {
    text.trim_end_matches(['.', '\n']).split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_of_the_operating_system_is_no_corruption() {
        for (kind, message, expected) in [
            (ErrorKind::Corruption, "Corruption: block checksum mismatch", true),
            (ErrorKind::Corruption, "Corruption: IO error: No such file or directory: 000009.sst", true),
            (ErrorKind::IOError, "IO error: No such file or directory: 000009.sst", true),
            (ErrorKind::Corruption, "Corruption: IO error: 000009.sst: Too many open files", false),
            (ErrorKind::IOError, "IO error: While pread: 000009.sst: Input/output error", false),
        ] {
            assert_eq!(is_corruption(&kind, message), expected, "{message}");
        }
    }
}
