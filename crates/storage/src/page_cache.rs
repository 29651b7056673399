//! Makes reads come from the disk, and not from the page cache.

use std::fs::File;
use std::io;
use std::num::NonZero;
use std::os::unix::fs::FileExt as _;

/// The number of reads that must fail before bytes count as missing from the disk.
const READ_ATTEMPTS: usize = 3;

/// Drops `bytes` from `offset` on, or the rest of the file, from the page cache. Modified pages stay.
pub(crate) fn evict(file: &File, offset: u64, bytes: Option<NonZero<u64>>) {
    // A file system that has no cache may reject the advice.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, offset, bytes, rustix::fs::Advice::DontNeed);
    #[cfg(not(target_os = "linux"))]
    let _ = (file, offset, bytes);
}

/// Returns the offset up to which the disk has the bytes that a read of an fsynced `file` returns from `start` on.
///
/// After a failed fsync, Linux keeps the unwritten pages in its cache as unmodified ones, so another fsync succeeds
/// without writing them. This call evicts them. ext4 then fails every read of them, so the caller must cut them off.
pub(crate) fn durable_end(file: &File, start: u64) -> io::Result<u64> {
    let bytes = usize::try_from(file.metadata()?.len().saturating_sub(start)).map_err(io::Error::other)?;
    let mut cached = vec![0; bytes];
    file.read_exact_at(&mut cached, start)?;
    evict(file, 0, None);
    Ok(start + count_equal(&cached, |buffer, offset| file.read_at(buffer, start + offset as u64))? as u64)
}

/// Returns the number of leading bytes of `expected` that `read_at` returns too.
fn count_equal(
    expected: &[u8],
    read_at: impl Fn(&mut [u8], usize) -> io::Result<usize>,
) -> io::Result<usize> {
    let (mut found, mut filled, mut failures) = (vec![0; expected.len()], 0, 0);
    while filled < found.len() && failures < READ_ATTEMPTS {
        match read_at(&mut found[filled..], filled) {
            Ok(0) => break,
            Ok(bytes) => filled += bytes,
            Err(error) if is_device_error(&error) => failures += 1,
            Err(error) => return Err(error),
        }
    }
    Ok(found[..filled].iter().zip(expected).take_while(|(found, expected)| found == expected).count())
}

pub(crate) fn is_device_error(error: &io::Error) -> bool {
    error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use rustix::io::Errno;

    use super::*;

    #[test]
    fn only_other_or_unreadable_bytes_are_missing_from_the_disk() {
        // The disk returns two bytes per read, and the second read fails this many times.
        for (disk, errno, failures, expected) in [
            (b"abcd", Errno::IO, 0, Some(4)),
            (b"abc\0", Errno::IO, 0, Some(3)),
            (b"abcd", Errno::IO, 1, Some(4)),
            (b"abcd", Errno::IO, 99, Some(2)),
            (b"abcd", Errno::NOMEM, 99, None),
        ] {
            let left = Cell::<i32>::new(failures);
            let read_at = |buffer: &mut [u8], offset: usize| {
                if offset > 0 && left.replace(left.get() - 1) > 0 {
                    return Err(io::Error::from_raw_os_error(errno.raw_os_error()));
                }
                buffer[..2].copy_from_slice(&disk[offset..offset + 2]);
                Ok(2)
            };
            assert_eq!(count_equal(b"abcd", read_at).ok(), expected, "{failures} times {errno}");
        }
    }
}
