//! Durable and private files. Every function blocks, and fails with the error of the operating system.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

/// Durably creates the missing ancestors of `file`, which only the owner can enter. Returns its parent.
pub fn create_parent(file: &Path) -> io::Result<&Path> {
    let parent = file.parent().expect("an object is in a directory");
    let missing: Vec<_> = parent.ancestors().take_while(|path| !path.exists()).collect();
    DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
    missing.iter().filter_map(|path| path.parent()).try_for_each(|parent| File::open(parent)?.sync_all())?;
    Ok(parent)
}

/// Durably writes a small file, unless it exists. Returns whether this call wrote it.
///
/// Only the owner can read the file. It first has the name `NAME#<number>`. The `object_store` crate would need a hard link for
/// this, which many network file systems lack.
pub fn create_new(file: &Path, content: &[u8]) -> io::Result<bool> {
    let parent = create_parent(file)?;
    let mut name = file.file_name().expect("an object has a name").to_owned();
    name.push(format!("#{}", rand::random::<u64>()));
    let mut unfinished = tempfile::Builder::new().prefix(&name).rand_bytes(0).tempfile_in(parent)?;
    unfinished.write_all(content)?;
    unfinished.as_file().sync_all()?;
    // This tries a rename that replaces nothing, and then a hard link.
    let created = match unfinished.into_temp_path().persist_noclobber(file) {
        Err(failure) if failure.error.kind() != ErrorKind::AlreadyExists => create_in_place(file, content),
        other => other.map_err(|failure| failure.error),
    };
    match created {
        Ok(()) => File::open(parent)?.sync_all().map(|()| true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error),
    }
}

/// Creates a file on a file system that cannot rename it exclusively. Those are mostly mounts of an object store, where
/// the file appears only when it is complete.
fn create_in_place(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content).inspect_err(|_| drop(fs::remove_file(path)))?;
    // The file stays if this fails, because another run may have read it.
    file.sync_all()
}

/// Returns `None` in place of the error for a file that does not exist.
pub fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_way_of_creating_replaces_a_file() {
        let root = tempfile::tempdir().unwrap();
        let [renamed, in_place] = ["manifests/1.json", "manifests/2.json"].map(|name| root.path().join(name));
        assert!(create_new(&renamed, b"first").unwrap());
        create_in_place(&in_place, b"first").unwrap();
        for file in [renamed, in_place] {
            assert!(!create_new(&file, b"second").unwrap());
            assert_eq!(create_in_place(&file, b"second").unwrap_err().kind(), ErrorKind::AlreadyExists);
            assert_eq!(fs::read(file).unwrap(), b"first");
        }
        assert_eq!(fs::read_dir(root.path().join("manifests")).unwrap().count(), 2);
    }
}
