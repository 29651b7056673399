//! The file that receives audit records.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// An append-only file that is created again after it has been renamed or deleted, as log rotation does.
#[derive(Debug)]
pub(crate) struct AuditFile {
    path: PathBuf,
    file: File,
}

impl AuditFile {
    /// Opens the file at `path` for appending. A new file is readable only by its owner and group.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().append(true).create(true).mode(0o640).open(path)?;
        Ok(Self { path: path.to_owned(), file })
    }

    fn append(&mut self, record: &[u8]) -> io::Result<()> {
        let inode = self.file.metadata()?.ino();
        if !fs::metadata(&self.path).is_ok_and(|current| current.ino() == inode) {
            *self = Self::open(&self.path)?;
        }
        self.file.write_all(record)
    }
}

impl Write for AuditFile {
    /// Writes one record. If that fails, for example because the disk is full, the record goes to standard error.
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        self.append(record).or_else(|_| io::stderr().write_all(record)).map(|()| record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
