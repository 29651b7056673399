//! Helpers that list, copy and damage the files of a database.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// Returns the size of each file below `path`. Files that disappear meanwhile are left out.
pub(crate) fn sizes(path: &Path) -> BTreeMap<PathBuf, u64> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(path).unwrap().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => found.extend(sizes(&entry.path())),
            Ok(metadata) => found.extend([(entry.path(), metadata.len())]),
            Err(_) => {}
        }
    }
    found
}

/// Returns the files below `path` that have the extension and are not empty, in the order of their names.
pub(crate) fn files_with(path: &Path, extension: &str) -> Vec<PathBuf> {
    let matches = |file: &Path| file.extension().is_some_and(|found| found == extension);
    sizes(path).into_iter().filter(|(file, size)| *size > 0 && matches(file)).map(|(file, _)| file).collect()
}

pub(crate) fn newest_with(path: &Path, extension: &str) -> PathBuf {
    files_with(path, extension).pop().unwrap_or_else(|| panic!("no file with the extension {extension}"))
}

/// Returns the total size of the files below `path` that have the extension.
pub(crate) fn bytes_with(path: &Path, extension: &str) -> u64 {
    files_with(path, extension).iter().filter_map(|file| file.metadata().ok()).map(|found| found.len()).sum()
}

/// Copies the directory of an open database as it was at one moment, which is the state that `kill -9` would leave.
///
/// Background threads only create, extend, rename and remove files. Two equal listings therefore prove that the files
/// which were opened between them belong together.
pub(crate) fn crash_copy(path: &Path) -> TempDir {
    let (listing, files) = loop {
        let listing = sizes(path);
        if let Ok(files) = listing.keys().map(File::open).collect::<io::Result<Vec<_>>>()
            && sizes(path) == listing
        {
            break (listing, files);
        }
    };
    let copy = tempfile::tempdir().unwrap();
    for ((name, size), file) in listing.into_iter().zip(files) {
        let target = copy.path().join(name.strip_prefix(path).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        io::copy(&mut file.take(size), &mut File::create(target).unwrap()).unwrap();
    }
    copy
}

/// Returns the first file below `path` that has the extension and contains `bytes`, and their offset in it.
pub(crate) fn locate(path: &Path, extension: &str, bytes: &[u8]) -> (PathBuf, u64) {
    let search = |file: PathBuf| {
        let offset = fs::read(&file).ok()?.windows(bytes.len()).position(|window| window == bytes)?;
        Some((file, offset as u64))
    };
    files_with(path, extension).into_iter().find_map(search).expect("a file contains the bytes")
}

pub(crate) fn length(file: &Path) -> u64 {
    file.metadata().unwrap().len()
}

/// Returns the length of a file without the zeros at its end.
pub(crate) fn data_length(file: &Path) -> u64 {
    fs::read(file).unwrap().iter().rposition(|&byte| byte != 0).map_or(0, |last| last as u64 + 1)
}

/// Truncates a file, or extends it with zeros.
pub(crate) fn set_length(file: &Path, length: u64) {
    File::options().write(true).open(file).unwrap().set_len(length).unwrap();
}

pub(crate) fn overwrite(file: &Path, offset: u64, bytes: &[u8]) {
    File::options().write(true).open(file).unwrap().write_all_at(bytes, offset).unwrap();
}

pub(crate) fn flip_bit(file: &Path, offset: u64) {
    let mut byte = [0];
    File::open(file).unwrap().read_exact_at(&mut byte, offset).unwrap();
    overwrite(file, offset, &[byte[0] ^ 0x10]);
}

/// Flips a bit of a payload in the segment that holds it.
pub(crate) fn damage_payload(path: &Path, value: &[u8]) {
    let (file, offset) = locate(path, "seg", &value[..16]);
    flip_bit(&file, offset + value.len() as u64 / 2);
}
