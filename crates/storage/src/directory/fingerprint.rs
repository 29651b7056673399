//! `fingerprint.json`: a file that contains its own inode number and birth time, which no file copy preserves.
//!
//! Each start replaces the file, so an older copy is also recognized when it is written over the existing files.
//! A block-level snapshot preserves both values and is not recognized.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use super::{DirectoryError, document};

const FILE: &str = "fingerprint.json";

fn encode(file: &Metadata) -> Vec<u8> {
    // 0 on file systems without birth times.
    let born = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    format!("{{\"inode\": {}, \"born_ns\": {}}}\n", file.ino(), born.as_nanos()).into_bytes()
}

/// Returns whether the fingerprint was copied or is corrupt. A directory without a fingerprint is not a copy.
pub(super) fn is_copy(directory: &Path) -> Result<bool, DirectoryError> {
    let path = directory.join(FILE);
    match document::load(&path) {
        Ok(None) => Ok(false),
        Ok(Some(stored)) => Ok(stored != encode(&path.metadata().map_err(DirectoryError::disk(&path))?)),
        Err(DirectoryError::Checksum { .. }) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Writes a new fingerprint.
pub(super) fn renew(directory: &Path) -> Result<(), DirectoryError> {
    document::save_with(&directory.join(FILE), encode)
}
