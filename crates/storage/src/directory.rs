//! A node's data directory, which holds its identity, its incarnation counter, small documents and its database.
//!
//! ```text
//! lock              locked while the directory is in use
//! identity.json     the node's ID and role, written once when the directory is created
//! incarnation.json         the current incarnation, fsynced before it is used
//! sequence.json     a lower bound of what the database has fsynced
//! fingerprint.json  shows whether the directory is a copy
//! corrupt.json      present once the database has been found corrupt
//! damage.json       present while the last start has failed because of damaged files
//! ballast           holds disk space that the node releases when the disk is full
//! documents/NAME    small documents that are replaced atomically, such as the cluster map
//! store/            the database of the node's role
//! ```

mod document;
mod fingerprint;
mod identity;
mod sequence;

use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use thiserror::Error;
use trunkline_types::{Incarnation, MutexExt as _, NodeId, Role};

pub(crate) use self::sequence::{SequenceFile, Synced};
use crate::ballast::Ballast;
use crate::error::REMEDY;

const CORRUPT_MARKER: &str = "corrupt.json";
const DAMAGE_MARKER: &str = "damage.json";

/// An error from opening, reading or writing a node's data directory. Each variant displays as a single line for
/// the operator.
#[derive(Debug, Error)]
pub enum DirectoryError {
    /// Another process holds the directory's lock.
    #[error("the data directory {} is in use by another process", path.display())]
    InUse {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory was created by a node with a different role.
    #[error("the data directory {} belongs to a {found} node, not to a {wanted} node", path.display())]
    OtherRole {
        /// The data directory.
        path: PathBuf,
        /// The role recorded in the directory.
        found: String,
        /// The role of the node that is starting.
        wanted: Role,
    },
    /// The directory was written by a version with a newer format.
    #[error("the data directory {} has format {found}; this version knows formats up to {known}: start a newer version", path.display())]
    NewerFormat {
        /// The data directory.
        path: PathBuf,
        /// The directory's format version.
        found: u64,
        /// The format version that this build supports.
        known: u64,
    },
    /// The directory has an older format that this version cannot read.
    #[error("the data directory {} has format {found}, but this version reads only format {known}: start the version that wrote it, or create a new cluster with empty data directories", path.display())]
    Outdated {
        /// The data directory.
        path: PathBuf,
        /// The directory's format version.
        found: u64,
        /// The format version that this build supports.
        known: u64,
    },
    /// A required file is missing or has invalid content. A node never starts with an uncertain identity.
    #[error("{} cannot be understood: {why}", path.display())]
    Unreadable {
        /// The affected file or directory.
        path: PathBuf,
        /// A description of the problem.
        why: String,
    },
    /// A file's checksum is missing or does not match its content.
    #[error("{} is corrupt: its checksum does not match. {REMEDY}", path.display())]
    Checksum {
        /// The corrupt file.
        path: PathBuf,
    },
    /// An earlier start found the database corrupt.
    #[error("the database is corrupt, as recorded in {}. {REMEDY}", path.display())]
    MarkedCorrupt {
        /// The marker file, which contains the original error.
        path: PathBuf,
    },
    /// An I/O operation failed.
    #[error("{}: {source}", path.display())]
    Disk {
        /// The affected file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
}

impl DirectoryError {
    fn disk(path: &Path) -> impl FnOnce(std::io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Disk { path, source }
    }
}

/// An open data directory, which stays locked until the last clone is dropped. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Directory(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    node: NodeId,
    incarnation: Incarnation,
    is_copy: bool,
    /// Serializes the saving of documents.
    saving: Mutex<()>,
    _lock: File,
}

impl Directory {
    /// Opens a node's data directory, or creates it with a new node ID.
    ///
    /// Every call increments the node's incarnation, a number that identifies each start, and fsyncs it before
    /// returning. Blocks for a few fsyncs.
    ///
    /// # Errors
    /// Returns a [`DirectoryError`] if the directory is locked, belongs to another role or format, is
    /// corrupt, or cannot be accessed.
    pub fn open(path: impl AsRef<Path>, role: Role) -> Result<Self, DirectoryError> {
        let path = path.as_ref().to_owned();
        create_durably(&path.join(document::FOLDER)).map_err(DirectoryError::disk(&path))?;
        let lock = lock(&path)?;
        let marker = path.join(CORRUPT_MARKER);
        if marker.exists() {
            return Err(DirectoryError::MarkedCorrupt { path: marker });
        }
        Ballast::new(&path).release_for_start(fs2::available_space(&path).unwrap_or(u64::MAX));
        let node = identity::open(&path, role)?;
        let incarnation = identity::next_incarnation(&path)?;
        // A store does not vote, so an outdated copy of one cannot split the order and needs no quarantine.
        let is_copy = role != Role::MessageStore && fingerprint::is_copy(&path)?;
        if !is_copy {
            fingerprint::renew(&path)?;
        }
        Ok(Self(Arc::new(Inner { path, node, incarnation, is_copy, saving: Mutex::default(), _lock: lock })))
    }

    /// Writes a marker file to the data directory `path`, to note that the node failed to start because of damaged
    /// files. Returns `true` if the previous start failed with the same `error`, which shows that restarting does
    /// not help.
    ///
    /// The marker does not prevent the node from starting once the files are repaired.
    pub fn record_damage(path: &Path, error: &str) -> bool {
        let (path, content) = (path.join(DAMAGE_MARKER), serde_json::json!({ "error": error }).to_string());
        if document::load(&path).is_ok_and(|previous| previous.as_deref() == Some(content.as_bytes())) {
            return true;
        }
        if let Err(error) = document::save(&path, content.as_bytes()) {
            tracing::warn!(%error, "cannot record that the data directory is damaged");
        }
        false
    }

    /// Removes the marker file that [`Directory::record_damage`] wrote after an earlier failed start, if there is
    /// one.
    pub fn forget_damage(&self) {
        // A record that remains only makes a start with the same error wait instead of exit.
        let _ = fs::remove_file(self.0.path.join(DAMAGE_MARKER));
    }

    /// Returns the node's ID, which was generated when the directory was created.
    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// Returns the node's incarnation: the number that identifies this start of the node. Every [`Directory::open`]
    /// increases it.
    pub fn incarnation(&self) -> Incarnation {
        self.0.incarnation
    }

    /// Returns whether this data directory belongs to a Raft voter and was restored from a backup or moved from
    /// another file system. Such a directory may lack votes or log entries, so the voter must be checked before it
    /// takes part in Raft.
    ///
    /// The result stays `true` across restarts until [`Directory::accept_copy`] is called.
    pub fn is_copy(&self) -> bool {
        self.0.is_copy
    }

    /// Accepts a restored or moved data directory as the node's real one, so that [`Directory::is_copy`] returns
    /// `false` from the next start on. Blocks for two fsyncs.
    ///
    /// # Errors
    /// An I/O error.
    pub fn accept_copy(&self) -> Result<(), DirectoryError> {
        fingerprint::renew(&self.0.path)
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Returns the path of the node's database.
    pub fn store(&self) -> PathBuf {
        self.0.path.join("store")
    }

    /// Returns the small JSON document, such as the cluster map, that [`Directory::save`] last saved under `name`.
    /// Returns `None` if there is none.
    ///
    /// # Errors
    /// Returns [`DirectoryError::Checksum`] if the file is corrupt, or [`DirectoryError::Disk`] for an I/O
    /// error.
    pub fn load(&self, name: &str) -> Result<Option<Vec<u8>>, DirectoryError> {
        Self::peek(&self.0.path, name)
    }

    /// Like [`Directory::load`], for a directory that is not open and need not exist. Changes nothing on disk.
    ///
    /// # Errors
    /// The same as for [`Directory::load`].
    pub fn peek(path: &Path, name: &str) -> Result<Option<Vec<u8>>, DirectoryError> {
        document::load(&document::path(path, name))
    }

    /// Saves a small JSON document, such as the cluster map, under `name`. It replaces the previous version
    /// atomically and durably. `bytes` must be a non-empty JSON object, and `name` may contain only letters, digits
    /// and `-`.
    ///
    /// Blocks for two fsyncs. Async code should use [`Directory::save_in_background`].
    ///
    /// # Errors
    /// Returns [`DirectoryError::Disk`] for an I/O error. The file then holds either the old or the new
    /// document.
    pub fn save(&self, name: &str, bytes: &[u8]) -> Result<(), DirectoryError> {
        let _guard = self.0.saving.locked();
        document::save(&document::path(&self.0.path, name), bytes)
    }

    /// Runs [`Directory::save`] on a blocking thread. Callers must await one save before they start the next.
    ///
    /// # Errors
    /// The same as for [`Directory::save`].
    pub async fn save_in_background(&self, name: &'static str, bytes: Vec<u8>) -> Result<(), DirectoryError> {
        let directory = self.clone();
        #[allow(
            clippy::disallowed_methods,
            reason = "this is the adapter; its callers wait for one save at a time"
        )]
        let saved = tokio::task::spawn_blocking(move || directory.save(name, &bytes)).await;
        saved.unwrap_or_else(|join_error| {
            let path = document::path(&self.0.path, name);
            Err(DirectoryError::Disk { path, source: std::io::Error::other(join_error.to_string()) })
        })
    }
}

/// Makes every later [`Directory::open`] of `directory` fail with [`DirectoryError::MarkedCorrupt`].
pub(crate) fn mark_corrupt(directory: &Path, why: &str) {
    let content = serde_json::json!({ "error": why }).to_string();
    if let Err(error) = document::save(&directory.join(CORRUPT_MARKER), content.as_bytes()) {
        tracing::warn!(%error, "cannot record that the database is corrupt");
    }
}

/// Creates a folder and its ancestors, and fsyncs their parents. Otherwise a power cut could lose the folder
/// together with the fsynced files in it.
///
/// Only the owner can enter the new folders, because RocksDB creates its files with the default mode.
pub(crate) fn create_durably(folder: &Path) -> std::io::Result<()> {
    let missing: Vec<_> =
        folder.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists()).collect();
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    for parent in missing.iter().filter_map(|path| path.parent()) {
        let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

/// Locks the directory. The lock belongs to the returned file, so it is released however the process ends.
fn lock(directory: &Path) -> Result<File, DirectoryError> {
    let path = directory.join("lock");
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(DirectoryError::disk(&path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DirectoryError::InUse { path: directory.to_owned() }),
        Err(TryLockError::Error(error)) => Err(DirectoryError::disk(&path)(error)),
    }
}

// A document of a node that has no data directory.

/// A small JSON document in a file of its own, which has a checksum and is replaced atomically.
#[derive(Clone, Debug)]
pub struct CachedDocument(PathBuf);

impl CachedDocument {
    /// Refers to the file `name` in `folder`. Neither needs to exist.
    pub fn new(folder: &Path, name: &str) -> Self {
        Self(folder.join(name))
    }

    /// Returns the document, or `None` if there is none.
    ///
    /// # Errors
    /// Fails if the file is corrupt or unreadable.
    pub fn load(&self) -> Result<Option<Vec<u8>>, DirectoryError> {
        document::load(&self.0)
    }

    /// Replaces the document durably, on a blocking thread. `bytes` must be a non-empty JSON object. Callers must await
    /// one save before they start the next.
    ///
    /// # Errors
    /// An I/O error. The previous document is then removed if possible, because it is outdated.
    pub async fn save(&self, bytes: Vec<u8>) -> Result<(), DirectoryError> {
        let path = self.0.clone();
        let save = move || {
            // On a full disk, a rewrite could lose a document that is still valid.
            if document::load(&path).is_ok_and(|saved| saved.as_ref() == Some(&bytes)) {
                return Ok(());
            }
            let folder = path.parent().expect("a document has a parent folder");
            create_durably(folder).map_err(DirectoryError::disk(folder))?;
            document::save(&path, &bytes)
        };
        #[allow(
            clippy::disallowed_methods,
            reason = "this is the adapter; its callers wait for one save at a time"
        )]
        let saved = tokio::task::spawn_blocking(save).await;
        let interrupted = |error| Err(DirectoryError::disk(&self.0)(std::io::Error::other(error)));
        saved.unwrap_or_else(interrupted).inspect_err(|_| self.remove())
    }

    /// Removes the document, if there is one and that is possible.
    pub fn remove(&self) {
        let _ = fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests;
