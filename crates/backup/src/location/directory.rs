//! The file operations on a location in a directory that the client library lacks.
//!
//! A file is first written under the name `NAME#<number>`, and then renamed. The library neither lists nor deletes such
//! *unfinished* files.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

use crate::format::ObjectReference;

/// Durably creates the missing ancestors of `file`, which only the owner can enter. Returns its parent.
pub(super) fn create_parent(file: &Path) -> io::Result<&Path> {
    let parent = file.parent().expect("an object is in a directory");
    let missing: Vec<_> = parent.ancestors().take_while(|path| !path.exists()).collect();
    DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
    missing.iter().filter_map(|path| path.parent()).try_for_each(|parent| File::open(parent)?.sync_all())?;
    Ok(parent)
}

/// Durably writes a small file, unless it exists. Returns whether this call wrote it.
///
/// The library would need a hard link for this, which many network file systems lack.
pub(super) fn create_new(file: &Path, content: &[u8]) -> io::Result<bool> {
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

/// Returns the unfinished files in `root`, in its manifests and in its data, with their names relative to `root`.
pub(super) fn list_unfinished(root: &Path) -> io::Result<Vec<ObjectReference>> {
    let mut folders = vec![String::new(), "manifests/".to_owned(), "data/".to_owned()];
    let mut unfinished = Vec::new();
    while let Some(folder) = folders.pop() {
        // Other runs remove files and folders meanwhile.
        let Some(entries) = unless_missing(fs::read_dir(root.join(&folder)))? else { continue };
        for entry in entries {
            let entry = entry?;
            let name = format!("{folder}{}", entry.file_name().to_string_lossy());
            if folder == "data/" && entry.file_type()?.is_dir() {
                folders.push(format!("{name}/"));
            } else if name.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok()) {
                let metadata = unless_missing(entry.metadata())?;
                unfinished.extend(metadata.map(|metadata| ObjectReference { name, bytes: metadata.len() }));
            }
        }
    }
    Ok(unfinished)
}

/// Durably deletes a file if it exists, and then its folder if that is empty.
pub(super) fn remove(file: &Path) -> io::Result<()> {
    let parent = file.parent().expect("an object is in a directory");
    unless_missing(fs::remove_file(file).and_then(|()| File::open(parent)?.sync_all()))?;
    // This fails if the folder has other files.
    let _ = fs::remove_dir(parent);
    Ok(())
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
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
        assert!(list_unfinished(root.path()).unwrap().is_empty());
    }
}
