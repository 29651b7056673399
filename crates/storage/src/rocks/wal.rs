//! Works on the files of RocksDB's own write-ahead log, where RocksDB has no suitable option.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::preallocation::{self, COMMIT_BYTES_MAX};

/// The size of a fragment's header: checksum (4), length (2) and type (1). The numbers are little-endian.
const HEADER_BYTES: usize = 7;

/// Keeps zeros after the end of RocksDB's newest log file.
///
/// RocksDB writes at its own offset, so it overwrites the zeros, and its recovery skips those that remain. Its recycling
/// of log files has the same purpose, but would keep deleted rows on disk and hide damage.
#[derive(Debug)]
pub(super) struct Preallocator {
    folder: PathBuf,
    /// The file that was last extended, and its size after that.
    extended: Option<(PathBuf, u64)>,
    /// An estimate of the bytes that can be written before the file needs more zeros.
    room_bytes: u64,
}

impl Preallocator {
    pub(super) fn new(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), extended: None, room_bytes: 0 }
    }

    /// Call before RocksDB writes a batch of `batch_bytes`. No other thread may write to the log during the call.
    pub(super) fn before_write(&mut self, batch_bytes: usize, may_extend: bool) {
        let bytes = (HEADER_BYTES + batch_bytes) as u64;
        if may_extend
            && self.room_bytes < bytes
            && let Err(error) = self.extend()
        {
            tracing::debug!(%error, "cannot preallocate the write-ahead log");
        }
        self.room_bytes = self.room_bytes.saturating_sub(bytes);
    }

    fn extend(&mut self) -> io::Result<()> {
        let Some(path) = log_files(&self.folder)?.pop() else { return Ok(()) };
        let file = File::options().write(true).open(&path)?;
        let size = file.metadata()?.len();
        if self.extended != Some((path.clone(), size)) {
            // RocksDB has passed the zeros, or has started another file.
            self.room_bytes = 0;
        }
        let new_size = preallocation::extend(&file, size);
        // A file that is too small for zeros is not examined again at each commit.
        self.room_bytes += (new_size - size).max(COMMIT_BYTES_MAX);
        self.extended = (new_size > size).then_some((path, new_size));
        Ok(())
    }
}

/// Returns RocksDB's log files, from the oldest to the newest.
fn log_files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let number =
            entry.file_name().to_str().and_then(|name| name.strip_suffix(".log")?.parse::<u64>().ok());
        files.extend(number.map(|number| (number, entry.path())));
    }
    files.sort_unstable();
    Ok(files.into_iter().map(|(_, path)| path).collect())
}
