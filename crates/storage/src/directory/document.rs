//! Small files that are replaced atomically: write a temporary file, fsync it, rename it, and fsync the
//! folder.
//!
//! Each file is a JSON object. Its first member, `checksum`, is the XXH3-64 of the object without that
//! member.

use std::fs::{self, File, Metadata};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use trunkline_types::checksum;

use super::DirectoryError;

pub(super) const FOLDER: &str = "documents";

/// Returns the path of the document `name`.
///
/// # Panics
/// Panics if `name` is empty or has characters other than letters, digits and `-`. Names are constants in the
/// code.
pub(super) fn path(directory: &Path, name: &str) -> PathBuf {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-';
    assert!(!name.is_empty() && name.chars().all(is_allowed), "{name:?} is not a valid document name");
    directory.join(FOLDER).join(name)
}

fn header(checksum: u64) -> String {
    format!("{{\"checksum\": \"{checksum:016x}\",")
}

/// Inserts the checksum into a JSON object that has at least one member.
pub(super) fn seal(object: &[u8]) -> Vec<u8> {
    let members = object.strip_prefix(b"{").expect("a document is a JSON object");
    [header(checksum(object)).as_bytes(), members].concat()
}

/// Reverses [`seal`]. Returns `None` if the checksum is missing or wrong.
fn unseal(file: &[u8]) -> Option<Vec<u8>> {
    let (found, members) = file.split_at_checked(header(0).len())?;
    let object = [b"{", members].concat();
    (found == header(checksum(&object)).as_bytes()).then_some(object)
}

pub(super) fn load(path: &Path) -> Result<Option<Vec<u8>>, DirectoryError> {
    match fs::read(path) {
        Ok(file) => unseal(&file).map(Some).ok_or_else(|| DirectoryError::Checksum { path: path.to_owned() }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(DirectoryError::disk(path)(error)),
    }
}

pub(super) fn save(path: &Path, bytes: &[u8]) -> Result<(), DirectoryError> {
    save_with(path, |_| bytes.to_vec())
}

/// Like [`save`], for content that depends on the metadata of the new file.
pub(super) fn save_with(
    path: &Path,
    content: impl FnOnce(&Metadata) -> Vec<u8>,
) -> Result<(), DirectoryError> {
    let temporary = path.with_extension("new");
    write(&temporary, content).map_err(DirectoryError::disk(&temporary))?;
    fs::rename(&temporary, path).map_err(DirectoryError::disk(path))?;
    let folder = path.parent().expect("a document has a parent folder");
    sync_folder(folder)
}

/// Makes the folder's entries durable, which an fsync of a file does not do.
fn sync_folder(folder: &Path) -> Result<(), DirectoryError> {
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(DirectoryError::disk(folder))
}

fn write(path: &Path, content: impl FnOnce(&Metadata) -> Vec<u8>) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    let bytes = seal(&content(&file.metadata()?));
    file.write_all(&bytes)?;
    file.sync_all()
}
