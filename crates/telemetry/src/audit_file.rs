//! The file that receives audit records.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// An append-only file that is created again after it has been renamed or deleted, as log rotation does.
#[derive(Debug)]
pub(crate) struct AuditFile {
    path: PathBuf,
    file: Mutex<File>,
}

impl AuditFile {
    /// Opens the file at `path` for appending. A new file is readable only by its owner and group.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), file: Mutex::new(open_for_appending(path)?) })
    }

    /// Returns the file that is now at the path. Creates it if necessary.
    pub(crate) fn current(&self) -> io::Result<MutexGuard<'_, File>> {
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let inode = file.metadata()?.ino();
        if !fs::metadata(&self.path).is_ok_and(|current| current.ino() == inode) {
            *file = open_for_appending(&self.path)?;
        }
        Ok(file)
    }
}

fn open_for_appending(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o640).open(path)
}

impl Write for &AuditFile {
    /// Writes one record. If that fails, for example because the disk is full, the record goes to standard error.
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let appended = self.current().and_then(|mut file| file.write_all(record));
        appended.or_else(|_| io::stderr().write_all(record)).map(|()| record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
