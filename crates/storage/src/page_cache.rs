//! Makes reads come from the disk, and not from the page cache.

use std::fs::File;
use std::io;
use std::num::NonZero;

/// Drops `bytes` from `offset` on, or the rest of the file, from the page cache. Modified pages stay.
pub(crate) fn evict(file: &File, offset: u64, bytes: Option<NonZero<u64>>) {
    // A file system that has no cache may reject the advice.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, offset, bytes, rustix::fs::Advice::DontNeed);
    #[cfg(not(target_os = "linux"))]
    let _ = (file, offset, bytes);
}

/// Ensures that later reads return only bytes that are on the disk. Call it before a log is recovered.
///
/// A killed process may have left modified pages, which the fsync writes. After a failed fsync, Linux instead keeps the
/// unwritten pages as unmodified ones, so another fsync succeeds without writing them. Only eviction removes those.
pub(crate) fn sync_and_evict(file: &File) -> io::Result<()> {
    file.sync_data()?;
    evict(file, 0, None);
    Ok(())
}
