//! The ballast: a file without content that holds disk space for the time when the disk is full.
//!
//! Other programs can use up the reserve, but not the ballast. A node shrinks the file when it needs the space to start,
//! or to commit the deletions that free more. The file is only a precaution, so no failure here is an error.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

const FILE: &str = "ballast";
/// The part that only a start releases. A start writes a few hundred kilobytes.
const START_BYTES: u64 = 1 << 20;
/// The file grows in steps of this size, so that its size rarely changes.
const STEP_BYTES: u64 = 1 << 20;

/// The ballast of one data directory.
#[derive(Debug)]
pub(crate) struct Ballast(PathBuf);

impl Ballast {
    pub(crate) fn new(directory: &Path) -> Self {
        Self(directory.join(FILE))
    }

    /// Holds the space for a start and more than `bytes` in addition. Grows only if that takes at most `spare_bytes`.
    pub(crate) fn hold(&self, bytes: u64, spare_bytes: u64) {
        let (size, wanted) = (self.size(), START_BYTES + (bytes / STEP_BYTES + 1) * STEP_BYTES);
        if wanted.saturating_sub(size) <= spare_bytes {
            self.resize(size, wanted);
        }
    }

    /// Frees all space except that for a start.
    pub(crate) fn release(&self) {
        let size = self.size();
        self.resize(size, size.min(START_BYTES));
    }

    /// Frees space for a start if only `free_bytes` are free. Something always remains for the next start.
    pub(crate) fn release_for_start(&self, free_bytes: u64) {
        let size = self.size();
        if free_bytes < size {
            self.resize(size, (size / 2).min(START_BYTES));
        }
    }

    fn size(&self) -> u64 {
        fs::metadata(&self.0).map_or(0, |metadata| metadata.len())
    }

    fn resize(&self, from: u64, to: u64) {
        if from != to
            && let Err(error) = self.try_resize(from, to)
        {
            tracing::debug!(path = %self.0.display(), %error, "cannot resize the ballast");
        }
    }

    fn try_resize(&self, from: u64, to: u64) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(&self.0)?;
        if to < from {
            return file.set_len(to);
        }
        // A failed allocation can keep some of the blocks.
        fs2::FileExt::allocate(&file, to).inspect_err(|_| drop(file.set_len(from)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn ballast_grows_only_into_spare_space() {
        let directory = tempfile::tempdir().unwrap();
        let ballast = Ballast::new(directory.path());
        for (bytes, spare_bytes, expected) in [
            (0, MIB, 0),
            (0, 2 * MIB, 2 * MIB),
            (3 * MIB, MIB, 2 * MIB),
            (3 * MIB, 3 * MIB, 5 * MIB),
            (0, 0, 2 * MIB),
        ] {
            ballast.hold(bytes, spare_bytes);
            assert_eq!(ballast.size(), expected, "{bytes} bytes, {spare_bytes} to spare");
        }
    }

    #[test]
    fn only_a_start_on_a_full_disk_releases_the_last_part() {
        let directory = tempfile::tempdir().unwrap();
        let ballast = Ballast::new(directory.path());
        ballast.hold(0, u64::MAX);
        ballast.release_for_start(2 * MIB);
        assert_eq!(ballast.size(), 2 * MIB);
        for _ in 0..2 {
            ballast.release();
            assert_eq!(ballast.size(), MIB);
        }
        ballast.release_for_start(0);
        assert_eq!(ballast.size(), MIB / 2);
    }
}
