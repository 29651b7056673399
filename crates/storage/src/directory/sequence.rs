//! `sequence.json`: a lower bound of the database's last fsynced sequence number, kept outside the database.
//!
//! RocksDB cannot tell a truncated write-ahead log from a write that a crash interrupted, nor a deleted database from a
//! new one. This file can. It is overwritten shortly after an fsync of the database and is not fsynced itself, so a crash
//! can only make it too low, which never rejects an intact database.
//!
//! It also has a lower bound of the size of RocksDB's MANIFEST. RocksDB opens a truncated one without an error, forgets
//! the newer table files, and replays the write-ahead log on top, so the sequence number does not show that loss.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use serde::Deserialize;

use super::{DirectoryError, document};

const FILE: &str = "sequence.json";

/// A lower bound of the database's fsynced state.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(crate) struct Synced {
    /// The index of the last frame in the log segments or, without payloads, the RocksDB sequence number.
    pub(crate) sequence: u64,
    /// The number and the size in bytes of the MANIFEST file.
    pub(crate) manifest: (u64, u64),
}

/// The length is constant, so that an update overwrites part of one disk sector.
fn encode(Synced { sequence, manifest: (number, bytes) }: Synced) -> String {
    format!("{{\"sequence\": {sequence:20}, \"manifest\": [{number:20}, {bytes:20}]}}\n")
}

/// An open `sequence.json`.
#[derive(Debug)]
pub(crate) struct SequenceFile(File);

impl SequenceFile {
    /// Returns the record. Its sequence number is 0 until the database has been created.
    ///
    /// A missing or corrupt file yields sequence number 1: the database must exist, but its content is accepted.
    pub(crate) fn read(directory: &Path) -> Result<Synced, DirectoryError> {
        let path = directory.join(FILE);
        let bytes = match document::load(&path) {
            Err(DirectoryError::Checksum { .. }) => None,
            other => other?,
        };
        let content = bytes.and_then(|bytes| serde_json::from_slice::<Synced>(&bytes).ok());
        if content.is_none() {
            tracing::warn!(path = %path.display(), "missing or corrupt; skipping the check for lost writes");
        }
        Ok(content.unwrap_or(Synced { sequence: 1, ..Synced::default() }))
    }

    /// Replaces the file durably and opens it for updates.
    pub(crate) fn create(directory: &Path, synced: Synced) -> Result<Self, DirectoryError> {
        let path = directory.join(FILE);
        document::save(&path, encode(synced).as_bytes())?;
        File::options().write(true).open(&path).map(Self).map_err(DirectoryError::disk(&path))
    }

    /// Records what the database has fsynced.
    pub(crate) fn update(&self, synced: Synced) {
        // After a failure the previous value remains, which is still a lower bound.
        if let Err(error) = self.0.write_all_at(&document::seal(encode(synced).as_bytes()), 0) {
            tracing::debug!(%error, "cannot update {FILE}");
        }
    }
}
