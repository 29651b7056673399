//! Preallocation of log files (ADR 55).
//!
//! An fsync after an append must also write the file's size and its list of blocks, which takes a commit of the file
//! system's journal. An fsync after an overwrite only writes the data. A log therefore keeps zeros after its end.
//! `fallocate` is not enough, because the first write to such a block also changes the list.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

/// Zeros double the bytes that are written, which pays only for commits up to this size.
pub(crate) const COMMIT_BYTES_MAX: u64 = 32 << 10;
/// A smaller log gets no zeros, so that an idle node needs no space for them.
const LOG_BYTES_MIN: u64 = 64 << 10;
/// One commit waits for this many zeros at most. They also fit into the smallest reserve of a disk.
const ZEROS_BYTES_MAX: u64 = 256 << 10;
/// Zeros are written page by page. The kernel would cache a larger write as one unit, and each fsync would process all
/// of that unit.
static PAGE: [u8; 4_096] = [0; 4_096];
const PAGE_BYTES: u64 = PAGE.len() as u64;

/// Decides which commits preallocate.
#[derive(Debug, Default)]
pub(crate) struct CommitSizes {
    /// A moving average of about the last eight commits.
    average_bytes: u64,
}

impl CommitSizes {
    /// Records a commit, and returns whether it and the recent ones are small enough for preallocation.
    pub(crate) fn record(&mut self, bytes: u64) -> bool {
        self.average_bytes = (7 * self.average_bytes + bytes) / 8;
        self.average_bytes.max(bytes) <= COMMIT_BYTES_MAX
    }
}

/// Appends zeros to a file of `file_bytes`, without an fsync, and returns its new size. Does not move its cursor.
///
/// After an error, the file may be shorter than that. The error is not returned, because a log works without the zeros.
pub(crate) fn extend(file: &File, file_bytes: u64) -> u64 {
    let Range { start: mut offset, end } = zeros_after(file_bytes);
    while offset < end {
        let zeros = &PAGE[usize::try_from(offset % PAGE_BYTES).expect("an offset in a page")..];
        if let Err(error) = file.write_all_at(zeros, offset) {
            tracing::debug!(%error, "cannot preallocate a log file");
            break;
        }
        offset += zeros.len() as u64;
    }
    end
}

fn zeros_after(file_bytes: u64) -> Range<u64> {
    if file_bytes < LOG_BYTES_MIN {
        return file_bytes..file_bytes;
    }
    let end = file_bytes + (file_bytes / 2).min(ZEROS_BYTES_MAX);
    file_bytes..end - end % PAGE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_grow_with_the_log_up_to_a_limit() {
        let kib_after = |kib: u64| zeros_after(kib << 10).end >> 10;
        assert_eq!([0, 63, 64, 101, 10_000].map(kib_after), [0, 63, 96, 148, 10_256]);
    }

    #[test]
    fn small_commit_between_large_ones_does_not_preallocate() {
        let mut sizes = CommitSizes::default();
        assert_eq!([5_000, 40_000, 5_000].map(|bytes| sizes.record(bytes)), [true, false, true]);
        assert_eq!([1 << 20, 100].map(|bytes| sizes.record(bytes)), [false, false]);
        assert!((0..20).any(|_| sizes.record(100)));
    }
}
