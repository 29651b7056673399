//! A node's data directory: who the node is, which start of it this is, and small documents.
//!
//! ```text
//! lock            held while the directory is in use
//! identity.json   who: written once, when the directory is created
//! boot.json       which start this is: on disk before it is used
//! sequence.json   how much the database has written at least
//! fingerprint.json  shows whether the directory is a copy
//! corrupt.json    present once the database has been found corrupt
//! damage.json     present while the last start has failed because of damaged files
//! documents/NAME  small documents, replaced as a whole (the cluster map)
//! store/          the database of the node's role
//! ```

mod document;
mod fingerprint;
mod identity;
mod sequence;

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use thiserror::Error;
use trunkline_types::{Boot, NodeId, Role};

pub(crate) use self::sequence::{SequenceFile, Synced};
use crate::error::REMEDY;

const CORRUPT_MARKER: &str = "corrupt.json";
const DAMAGE_MARKER: &str = "damage.json";

/// Each is one line for the person who started the process.
#[derive(Debug, Error)]
pub enum DirectoryError {
    #[error("the data directory {} is in use by another process", path.display())]
    InUse { path: PathBuf },
    #[error("the data directory {} belongs to a {found} node, not to a {wanted} node", path.display())]
    OtherRole { path: PathBuf, found: String, wanted: Role },
    #[error("the data directory {} has format {found}; this version knows formats up to {known}: start a newer version", path.display())]
    FromTheFuture { path: PathBuf, found: u64, known: u64 },
    #[error("the data directory {} has format {found}, but this version reads only format {known}: start the version that wrote it, or create a new cluster with empty data directories", path.display())]
    Outdated { path: PathBuf, found: u64, known: u64 },
    /// Not made by us, or changed by someone else: a node never goes on under an identity that it cannot be sure of.
    #[error("{} cannot be understood: {why}", path.display())]
    Unreadable { path: PathBuf, why: String },
    #[error("{} is corrupt: its checksum does not match. {REMEDY}", path.display())]
    Checksum { path: PathBuf },
    /// An earlier start found the database corrupt. `path` is the marker file, which contains the error.
    #[error("the database is corrupt, as recorded in {}. {REMEDY}", path.display())]
    MarkedCorrupt { path: PathBuf },
    #[error("{}: {source}", path.display())]
    Disk { path: PathBuf, source: std::io::Error },
}

impl DirectoryError {
    fn disk(path: &Path) -> impl FnOnce(std::io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Disk { path, source }
    }
}

/// An open data directory, locked until the last handle is gone. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Directory(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    node: NodeId,
    boot: Boot,
    is_copy: bool,
    /// One document is replaced at a time.
    saving: Mutex<()>,
    _lock: File,
}

impl Directory {
    /// Opens the directory of a node, or makes one: a new directory is a new node. Every call is a new boot, on disk
    /// before this returns. Blocks for a few fsyncs.
    ///
    /// # Errors
    /// See [`DirectoryError`]; nothing was changed.
    pub fn open(path: impl AsRef<Path>, role: Role) -> Result<Self, DirectoryError> {
        let path = path.as_ref().to_owned();
        create_durably(&path.join(document::FOLDER)).map_err(DirectoryError::disk(&path))?;
        let lock = lock(&path)?;
        let marker = path.join(CORRUPT_MARKER);
        if marker.exists() {
            return Err(DirectoryError::MarkedCorrupt { path: marker });
        }
        let node = identity::open(&path, role)?;
        let boot = identity::next_boot(&path)?;
        // A store does not vote, so an outdated copy of one cannot split the order and needs no quarantine.
        let is_copy = role != Role::MessageStore && fingerprint::is_copy(&path)?;
        if !is_copy {
            fingerprint::renew(&path)?;
        }
        Ok(Self(Arc::new(Inner { path, node, boot, is_copy, saving: Mutex::default(), _lock: lock })))
    }

    /// Records that a start has failed because files in `path` are damaged. Returns whether the previous start has failed
    /// with the same `error`. Unlike `corrupt.json`, the record does not prevent a start after a repair.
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

    /// Removes the record of [`Directory::record_damage`], if there is one.
    pub fn forget_damage(&self) {
        // A record that remains only makes a start with the same error wait instead of exit.
        let _ = fs::remove_file(self.0.path.join(DAMAGE_MARKER));
    }

    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// This start of the node.
    pub fn boot(&self) -> Boot {
        self.0.boot
    }

    /// Returns whether this is a voter's directory that was restored or moved from another file system. It stays so at
    /// every start until [`Directory::accept_copy`] is called.
    pub fn is_copy(&self) -> bool {
        self.0.is_copy
    }

    /// Makes later starts treat this directory as the original. Blocks for two fsyncs.
    ///
    /// # Errors
    /// An I/O error.
    pub fn accept_copy(&self) -> Result<(), DirectoryError> {
        fingerprint::renew(&self.0.path)
    }

    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Where the role's database belongs.
    pub fn store(&self) -> PathBuf {
        self.0.path.join("store")
    }

    /// The document that was last saved under this name.
    ///
    /// # Errors
    /// [`DirectoryError::Checksum`] if the file is corrupt, or an I/O error.
    pub fn load(&self, name: &str) -> Result<Option<Vec<u8>>, DirectoryError> {
        document::load(&document::path(&self.0.path, name))
    }

    /// Replaces a document, which must be a non-empty JSON object.
    ///
    /// The change is atomic and on disk when this returns. For a name that stands in the code:
    /// letters, digits and `-`. Blocks for two fsyncs: see [`Directory::save_in_background`].
    ///
    /// # Errors
    /// Of the disk: the old document or the new one is there.
    pub fn save(&self, name: &str, bytes: &[u8]) -> Result<(), DirectoryError> {
        let _one_at_a_time = self.0.saving.lock().unwrap_or_else(PoisonError::into_inner);
        document::save(&document::path(&self.0.path, name), bytes)
    }

    /// [`Directory::save`] off the async runtime. Its callers save one version after the other, not two at once.
    ///
    /// # Errors
    /// As [`Directory::save`].
    pub async fn save_in_background(&self, name: &'static str, bytes: Vec<u8>) -> Result<(), DirectoryError> {
        let directory = self.clone();
        #[allow(
            clippy::disallowed_methods,
            reason = "this is the adapter; its callers wait for one save at a time"
        )]
        let saved = tokio::task::spawn_blocking(move || directory.save(name, &bytes)).await;
        saved.unwrap_or_else(|ended| {
            let path = document::path(&self.0.path, name);
            Err(DirectoryError::Disk { path, source: std::io::Error::other(ended.to_string()) })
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

/// Creates a folder and those above it, so that it is still there after a loss of power: what is fsynced inside of it
/// is worth nothing without it.
pub(crate) fn create_durably(folder: &Path) -> std::io::Result<()> {
    let missing: Vec<_> =
        folder.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists()).collect();
    fs::create_dir_all(folder)?;
    for parent in missing.iter().filter_map(|path| path.parent()) {
        let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

/// Held by the open file: it goes with the process, however that ends.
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

#[cfg(test)]
mod tests;
