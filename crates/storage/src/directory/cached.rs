//! A document of a node that has no data directory.

use std::fs;
use std::path::{Path, PathBuf};

use super::{DirectoryError, create_durably, document};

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
