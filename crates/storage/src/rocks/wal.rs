//! Works on the files of RocksDB's own write-ahead log, where RocksDB has no suitable option.
//!
//! Such a file, like the MANIFEST, consists of blocks of 32 KiB. A record is split into one fragment per block.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use crate::error::OpenError;
use crate::page_cache;
use crate::preallocation::{self, COMMIT_BYTES_MAX};

/// The size of a fragment's header: checksum (4), length (2) and type (1). The numbers are little-endian.
const HEADER_BYTES: usize = 7;
const BLOCK_BYTES: usize = 32 << 10;
/// The types of fragments. Any other type is a whole record too.
const WHOLE: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
/// RocksDB rotates a CRC and adds this number before it stores it.
const CRC_MASK: u32 = 0xa282_ead8;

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

/// Cuts off a torn last record of the log of the closed database in `folder`.
///
/// RocksDB tolerates only a record that ends early, but a power cut can leave any of its pages unwritten. If the record
/// was acknowledged after all, the caller finds that the database ends before its recorded sequence number.
///
/// # Errors
/// [`OpenError::Corrupt`] if an intact record follows a damaged one. Each record is fsynced before the next is written, so
/// no crash leaves that.
pub(super) fn drop_torn_record(folder: &Path) -> Result<(), OpenError> {
    let disk_error = |error: io::Error| OpenError::Disk { path: folder.to_owned(), why: error.to_string() };
    if !folder.try_exists().map_err(disk_error)? {
        return Ok(());
    }
    for file in log_files(folder).map_err(disk_error)?.into_iter().rev() {
        // RocksDB may have created the next file, without writing to it.
        if file.metadata().map_err(disk_error)?.len() == 0 {
            continue;
        }
        match examine(&file).map_err(disk_error)? {
            Ending::Intact => break,
            Ending::Torn { at } => return truncate(&file, at).map_err(disk_error),
            Ending::Damaged { at } => {
                let why = format!("the record at offset {at} of {} is damaged", file.display());
                return Err(OpenError::Corrupt { path: folder.to_owned(), why });
            }
        }
    }
    Ok(())
}

/// Cuts off a torn last record of a MANIFEST, unless it begins within the `synced_bytes` that are known to have been
/// fsynced. RocksDB reports any other damage.
pub(super) fn drop_torn_manifest_record(file: &Path, synced_bytes: u64) -> io::Result<()> {
    match examine(file)? {
        // RocksDB fsyncs the first records before it uses the file.
        Ending::Torn { at } if at > 0 && at as u64 >= synced_bytes => truncate(file, at),
        _ => Ok(()),
    }
}

/// Returns the end of the intact records of a MANIFEST that are on the disk, between the end of a record at `from` and
/// `to`. The size of the file would include a record whose fsync has failed.
pub(super) fn durable_manifest_bytes(path: &Path, from: u64, to: u64) -> io::Result<u64> {
    let (mut file, mut content) = (File::open(path)?, Vec::new());
    file.sync_data()?;
    page_cache::evict(&file, 0, None);
    let block_start = from - from % BLOCK_BYTES as u64;
    file.seek(SeekFrom::Start(block_start))?;
    file.take(to.saturating_sub(block_start)).read_to_end(&mut content)?;
    let Intact { end, .. } =
        skip_intact(&content, usize::try_from(from - block_start).expect("an offset in a block"));
    Ok(block_start + end as u64)
}

fn truncate(path: &Path, bytes: usize) -> io::Result<()> {
    tracing::info!(path = %path.display(), offset = bytes, "dropping an incomplete write");
    let file = File::options().write(true).open(path)?;
    file.set_len(bytes as u64)?;
    file.sync_all()
}

/// The bytes after the leading intact records of a file, which end at the offset `at`.
#[derive(Debug, PartialEq, Eq)]
enum Ending {
    /// Nothing, or only zeros.
    Intact,
    /// A part of one record, or bytes whose fsync has failed.
    Torn { at: usize },
    /// A damaged record, and a later one.
    Damaged { at: usize },
}

fn examine(path: &Path) -> io::Result<Ending> {
    let (mut file, mut content) = (File::open(path)?, Vec::new());
    // A killed process may have left its last record in the page cache.
    file.sync_data()?;
    file.read_to_end(&mut content)?;
    let Intact { last_start, end: at, next_fragment } = skip_intact(&content, 0);
    if content[at..].iter().all(|&byte| byte == 0) {
        return Ok(match page_cache::durable_end(&file, last_start as u64)? {
            durable if durable < at as u64 => Ending::Torn { at: last_start },
            durable if durable < content.len() as u64 => Ending::Torn { at },
            _ => Ending::Intact,
        });
    }
    let starts_record = |start: usize| {
        matches!(content.get(start + HEADER_BYTES - 1), Some(&(WHOLE | FIRST)))
            && fragment(&content, start).is_some()
    };
    let has_later_record = (next_fragment..content.len()).any(starts_record);
    Ok(if has_later_record { Ending::Damaged { at } } else { Ending::Torn { at } })
}

/// The offsets of a run of intact fragments.
struct Intact {
    /// The start and the end of its last whole record.
    last_start: usize,
    end: usize,
    /// The first fragment that is missing or damaged.
    next_fragment: usize,
}

fn skip_intact(content: &[u8], start: usize) -> Intact {
    let mut intact = Intact { last_start: start, end: start, next_fragment: start };
    loop {
        if BLOCK_BYTES - intact.next_fragment % BLOCK_BYTES < HEADER_BYTES {
            intact.next_fragment = intact.next_fragment.next_multiple_of(BLOCK_BYTES);
        }
        let Some((kind, end)) = fragment(content, intact.next_fragment) else { return intact };
        if kind != FIRST && kind != MIDDLE {
            (intact.last_start, intact.end) = (intact.end, end);
        }
        intact.next_fragment = end;
    }
}

/// Returns the type and the end of the fragment at `start`, if it is intact.
fn fragment(content: &[u8], start: usize) -> Option<(u8, usize)> {
    let [a, b, c, d, low, high, kind] = *content.get(start..)?.first_chunk::<HEADER_BYTES>()?;
    let end = start + HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
    if end > (start + 1).next_multiple_of(BLOCK_BYTES) {
        return None;
    }
    // The checksum covers the type and the data.
    let crc = crc_fast::crc32_iscsi(content.get(start + HEADER_BYTES - 1..end)?);
    (crc.rotate_right(15).wrapping_add(CRC_MASK) == u32::from_le_bytes([a, b, c, d])).then_some((kind, end))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwritten_record_of_a_manifest_is_not_durable() {
        let directory = tempfile::tempdir().unwrap();
        drop(rocksdb::DB::open_default(directory.path()).unwrap());
        let name = fs::read_to_string(directory.path().join("CURRENT")).unwrap();
        let path = directory.path().join(name.trim_end());
        let bytes = path.metadata().unwrap().len();
        File::options().write(true).open(&path).unwrap().set_len(bytes + 100).unwrap();
        for from in [0, bytes] {
            assert_eq!(durable_manifest_bytes(&path, from, bytes + 100).unwrap(), bytes);
        }
    }
}
