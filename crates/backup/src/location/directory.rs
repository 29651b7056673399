//! The file operations on a location in a directory that the client library lacks.
//!
//! A file is first written under the name `NAME#<number>`, and then renamed. The library neither lists nor deletes such
//! *unfinished* files.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use trunkline_objects::files::unless_missing;

use crate::format::ObjectReference;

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
