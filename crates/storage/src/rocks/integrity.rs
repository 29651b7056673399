//! Detects lost writes when a node's database is opened, and stops the node when the database is corrupt.

use std::path::PathBuf;
use std::sync::Once;

use rocksdb::DB;
use trunkline_ports::{Process, Space};

use super::open;
use crate::directory::{Directory, DirectoryError, SequenceFile, mark_corrupt};
use crate::error::OpenError;
use crate::memory::SharedMemory;
use crate::options::Options;

/// Records the progress and the corruption of a database in its node's data directory.
pub(super) struct Integrity {
    directory: PathBuf,
    store: PathBuf,
    sequence: SequenceFile,
    reported: Once,
}

impl Integrity {
    /// Opens the database of `directory`, and checks that it contains every write that it has acknowledged.
    pub(super) fn open(
        directory: &Directory,
        spaces: &[Space],
        options: &Options,
        memory: &SharedMemory,
    ) -> Result<(Self, (DB, rocksdb::Options)), OpenError> {
        let (store, directory) = (directory.store(), directory.path().to_owned());
        let io_error =
            |error: DirectoryError| OpenError::Disk { path: store.clone(), why: error.to_string() };
        let expected = SequenceFile::read(&directory).map_err(io_error)?;
        // Checked first, because opening would create an empty database.
        if expected > 0 && matches!(store.join("CURRENT").try_exists(), Ok(false)) {
            return Err(OpenError::LostWrites { path: store, found: 0, expected });
        }
        let database = open::open(&store, spaces, options, memory).inspect_err(|error| {
            if let OpenError::Corrupt { why, .. } = error {
                mark_corrupt(&directory, why);
            }
        })?;
        let found = database.0.latest_sequence_number();
        if found < expected {
            return Err(OpenError::LostWrites { path: store, found, expected });
        }
        // RocksDB has flushed the replayed log by now, so `found` survives a power cut.
        let sequence = SequenceFile::create(&directory, found).map_err(io_error)?;
        Ok((Self { directory, store, sequence, reported: Once::new() }, database))
    }

    /// Call after each fsync, before its writes are acknowledged.
    pub(super) fn synced(&self, database: &DB) {
        self.sequence.update(database.latest_sequence_number());
    }

    /// Marks the directory as corrupt and stops the process. Concurrent callers wait for the first one.
    pub(super) fn report_corruption(&self, why: &str, process: &Process) {
        self.reported.call_once(|| {
            mark_corrupt(&self.directory, why);
            process.refuse(&OpenError::Corrupt { path: self.store.clone(), why: why.to_owned() }.to_string());
        });
    }
}
