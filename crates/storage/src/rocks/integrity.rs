//! Detects lost writes when a node's database is opened, and stops the node when the database is corrupt.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, Once};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_ports::ColumnFamily;
use trunkline_rpc::Process;
use trunkline_types::MutexExt as _;

use super::open::{self, Recovered};
use super::wal;
use crate::directory::{Directory, DirectoryError, SequenceFile, Synced, mark_corrupt};
use crate::error::OpenError;
use crate::memory::SharedMemory;
use crate::options::Options;

/// Commits update `sequence.json` at most this often. Damage to a later commit looks like a torn write if the process is
/// killed before the next update, and no other commit follows it.
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);

/// The fsynced state of a database, and the state of its record in `sequence.json`.
#[derive(Debug)]
struct Progress {
    synced: Synced,
    is_recorded: bool,
    next_update_at: Instant,
}

/// Records the progress and the corruption of a database in its node's data directory.
pub(super) struct Integrity {
    directory: PathBuf,
    store: PathBuf,
    sequence: SequenceFile,
    progress: Mutex<Progress>,
    reported: Once,
}

impl Integrity {
    /// Opens the database of `directory`, and checks that it contains every write that it has acknowledged.
    pub(super) fn open(
        directory: &Directory,
        families: &[ColumnFamily],
        options: &Options,
        memory: &SharedMemory,
    ) -> Result<(Self, Recovered), OpenError> {
        let (store, directory) = (directory.store(), directory.path().to_owned());
        let io_error =
            |error: DirectoryError| OpenError::Disk { path: store.clone(), why: error.to_string() };
        let Synced { sequence: expected, manifest } = SequenceFile::read(&directory).map_err(io_error)?;
        // Checked first, because opening would create an empty database.
        if expected > 0 && matches!(store.join("CURRENT").try_exists(), Ok(false)) {
            return Err(OpenError::LostWrites { path: store, found: 0, expected });
        }
        // Also checked first, because opening would delete the table files that the MANIFEST no longer lists.
        if let Some((file, (number, bytes))) = current_manifest(&store) {
            let synced_bytes = if number == manifest.0 { manifest.1 } else { 0 };
            if bytes < synced_bytes {
                let why = format!("its MANIFEST has {bytes} bytes, but had {synced_bytes}");
                mark_corrupt(&directory, &why);
                return Err(OpenError::Corrupt { path: store, why });
            }
            wal::drop_torn_manifest_record(&file, synced_bytes)
                .map_err(|error| OpenError::Disk { path: store.clone(), why: error.to_string() })?;
        }
        let recovered = open::recover(&store, families, options, memory, expected).inspect_err(|error| {
            if let OpenError::Corrupt { why, .. } = error {
                mark_corrupt(&directory, why);
            }
        })?;
        // Recovery has made the replayed writes durable, so this number survives a power cut.
        let sequence = open::last_write(&recovered.database, recovered.log.as_ref());
        let synced = Synced { sequence, ..Synced::default() };
        let sequence = SequenceFile::create(&directory, synced).map_err(io_error)?;
        let progress = Mutex::new(Progress { synced, is_recorded: true, next_update_at: Instant::now() });
        Ok((Self { directory, store, sequence, progress, reported: Once::new() }, recovered))
    }

    /// Returns the node's data directory.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Call after each fsync, before its writes are acknowledged.
    pub(super) fn synced(&self, last_write: u64) {
        {
            let mut progress = self.progress.locked();
            (progress.synced.sequence, progress.is_recorded) = (last_write, false);
        }
        self.record_if_due();
    }

    /// Records the latest fsync if that is due. Returns the time after which the next call is needed, if any.
    pub(super) fn record_if_due(&self) -> Option<Duration> {
        let (mut progress, now) = (self.progress.locked(), Instant::now());
        if !progress.is_recorded && now >= progress.next_update_at {
            self.sequence.update(progress.synced);
            (progress.is_recorded, progress.next_update_at) = (true, now + UPDATE_INTERVAL);
        }
        (!progress.is_recorded).then(|| progress.next_update_at - now)
    }

    /// Records the latest fsync at once. Call before the database is closed.
    pub(super) fn record(&self) {
        self.sequence.update(self.progress.locked().synced);
    }

    /// Records the size of the MANIFEST if it has changed. Call periodically.
    pub(super) fn record_manifest(&self) {
        let mut progress = self.progress.locked();
        let synced = &mut progress.synced;
        let Some((file, (number, bytes))) = current_manifest(&self.store) else { return };
        let is_same_file = number == synced.manifest.0;
        let recorded_bytes = if is_same_file { synced.manifest.1 } else { 0 };
        // RocksDB may be between a write and its fsync, or between switching to this file and syncing the folder.
        if bytes > recorded_bytes
            && let Ok(durable_bytes) = wal::durable_manifest_bytes(&file, recorded_bytes, bytes)
            && (is_same_file || File::open(&self.store).and_then(|folder| folder.sync_all()).is_ok())
        {
            synced.manifest = (number, durable_bytes);
            self.sequence.update(*synced);
        }
    }

    /// Marks the directory as corrupt and stops the process. Concurrent callers wait for the first one.
    pub(super) fn report_corruption(&self, why: &str, process: &Process) {
        self.reported.call_once(|| {
            mark_corrupt(&self.directory, why);
            process.refuse(&OpenError::Corrupt { path: self.store.clone(), why: why.to_owned() }.to_string());
        });
    }
}

/// Returns the MANIFEST file that the database uses, with its number and size in bytes.
fn current_manifest(store: &Path) -> Option<(PathBuf, (u64, u64))> {
    let name = fs::read_to_string(store.join("CURRENT")).ok()?;
    let number = name.trim_end().strip_prefix("MANIFEST-")?.parse().ok()?;
    let file = store.join(name.trim_end());
    let bytes = file.metadata().ok()?.len();
    Some((file, (number, bytes)))
}
