//! A location in a directory, which the stores of several processes or machines can share.
//!
//! An object is written to the folder [`UNFINISHED`], and then renamed. The `object_store` crate is not used here, because it
//! creates files that others can read, and never deletes those of a crashed writer.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use tempfile::NamedTempFile;
use tokio::sync::Semaphore;
use trunkline_ports::objects::{ListedObject, ObjectError, ObjectStore};

use super::threads;
use crate::files::{create_parent, unless_missing};

pub(super) const UNFINISHED: &str = ".unfinished";
/// The time without a write after which an unfinished file is deleted. If its writer is still alive, only its request fails.
pub(super) const ABANDONED_AFTER: Duration = Duration::from_secs(600);
/// The number of threads that one directory may block. Requests that are dropped while they wait never run.
const THREADS_MAX: usize = 16;
/// An object leaves this much of the file system free, which is twice the default of `storage.disk-reserve`. A store on the
/// same disk frees its own copy only later, so the object could otherwise make it reject pushes.
const RESERVE_DIVISOR: u64 = 10;
const RESERVE_MAX: u64 = 40 << 30;
/// The size up to which an object, such as a marker, may use the reserve.
const SMALL_OBJECT_BYTES: u64 = 64 << 10;
/// An object is fsynced after about this many bytes, so that the commits of a store on the same disk do not queue behind a burst.
const BYTES_PER_SYNC: usize = 1 << 20;

#[derive(Clone, Debug)]
pub(super) struct Directory {
    root: PathBuf,
    /// The directory that must exist, and that is never created: `root` if the location is absolute, because it may be a mount that
    /// is missing. Otherwise the data directory, or the ancestor to which the location leads.
    base: PathBuf,
    threads: Arc<Semaphore>,
}

impl Directory {
    /// A relative `location` starts at `data`.
    pub(super) fn new(data: &Path, location: &Path) -> Self {
        let (mut root, mut base) = (data.to_owned(), data.to_owned());
        // The data directory can be a link to another disk, so the kernel would resolve `..` differently for each store.
        for part in location.components().filter(|part| *part != Component::CurDir) {
            match part {
                Component::ParentDir => drop(root.pop()),
                part => root.push(part),
            }
            if location.is_absolute() || !root.starts_with(&base) {
                base.clone_from(&root);
            }
        }
        Self { root, base, threads: Arc::new(Semaphore::new(THREADS_MAX)) }
    }

    /// Runs `work` on a thread that may block.
    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, ObjectError> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, ObjectError>> {
        let directory = self.clone();
        let outcome = async move {
            let permit = directory.threads.clone().acquire_owned().await.expect("the semaphore stays open");
            let task = threads::runtime()?.spawn_blocking(move || {
                let _permit = permit;
                directory.check_base()?;
                work(&directory)
            });
            task.await.map_err(|error| ObjectError::Unavailable(error.to_string()))?
        };
        outcome.boxed()
    }

    fn check_base(&self) -> Result<(), ObjectError> {
        match unless_missing(fs::metadata(&self.base)).map_err(failure("open", &self.base))? {
            Some(metadata) if metadata.is_dir() => Ok(()),
            _ => Err(ObjectError::Refused(format!(
                "there is no directory {}; create or mount it on the machine of every store",
                self.base.display()
            ))),
        }
    }

    fn resolve(&self, path: &str) -> Result<PathBuf, ObjectError> {
        if !Path::new(path).components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(ObjectError::Refused(format!("the path {path:?} leaves the location")));
        }
        Ok(self.root.join(path))
    }

    fn write(&self, file: &Path, parts: &[Bytes]) -> io::Result<()> {
        let folder = self.root.join(UNFINISHED);
        create_parent(&folder.join("file"))?;
        self.delete_abandoned()?;
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        // Some network file systems do not know their size.
        if fs2::statvfs(&folder)
            .is_ok_and(|disk| !has_room(bytes, disk.available_space(), disk.total_space()))
        {
            return Err(io::Error::other(
                "the file system is almost full; 10% of it, or 40 GiB, must remain free",
            ));
        }
        let mut unfinished = NamedTempFile::new_in(&folder)?;
        let mut unsynced_bytes = 0;
        for piece in parts.iter().flat_map(|part| part.chunks(BYTES_PER_SYNC)) {
            if unsynced_bytes >= BYTES_PER_SYNC {
                unfinished.as_file().sync_data()?;
                unsynced_bytes = 0;
            }
            unfinished.write_all(piece)?;
            unsynced_bytes += piece.len();
        }
        unfinished.as_file().sync_all()?;
        let mut unfinished = unfinished.into_temp_path();
        let rename = || create_parent(file).and_then(|_| fs::rename(&unfinished, file));
        // A deletion can remove the folder while it is still empty.
        unless_missing(rename())?.map_or_else(rename, Ok)?;
        unfinished.disable_cleanup(true);
        // Another writer may have created a folder, and not yet made it durable.
        let mut folders = file.ancestors().skip(1).take_while(|folder| folder.starts_with(&self.base));
        folders.try_for_each(|folder| File::open(folder)?.sync_all())
    }

    fn delete_abandoned(&self) -> io::Result<()> {
        for entry in unless_missing(fs::read_dir(self.root.join(UNFINISHED)))?.into_iter().flatten() {
            let entry = entry?;
            let Some(metadata) = unless_missing(entry.metadata())? else { continue };
            if metadata.modified()?.elapsed().is_ok_and(|age| age >= ABANDONED_AFTER) {
                unless_missing(fs::remove_file(entry.path()))?;
            }
        }
        Ok(())
    }

    /// Returns the objects directly in `folder`, and its subfolders.
    fn read_folder(&self, folder: &Path) -> io::Result<(Vec<ListedObject>, Vec<PathBuf>)> {
        let (mut objects, mut folders) = (Vec::new(), Vec::new());
        for entry in unless_missing(fs::read_dir(folder))?.into_iter().flatten() {
            let path = entry?.path();
            let Some(metadata) = unless_missing(fs::metadata(&path))? else { continue };
            match path.strip_prefix(&self.root).ok().and_then(Path::to_str) {
                None | Some(UNFINISHED) => {}
                Some(_) if metadata.is_dir() => folders.push(path),
                Some(name) => objects.push(ListedObject { path: name.to_owned(), bytes: metadata.len() }),
            }
        }
        Ok((objects, folders))
    }

    /// Durably deletes a file if it exists, and then its folder if that is empty.
    fn remove(&self, file: &Path) -> io::Result<()> {
        let folder = file.parent().expect("an object is in a folder");
        unless_missing(fs::remove_file(file).and_then(|()| File::open(folder)?.sync_all()))?;
        if folder != self.root {
            // This fails if the folder has other files.
            let _ = fs::remove_dir(folder);
        }
        Ok(())
    }
}

impl ObjectStore for Directory {
    fn put(&self, path: String, parts: Vec<Bytes>) -> BoxFuture<'static, Result<(), ObjectError>> {
        self.run(move |directory| {
            directory.write(&directory.resolve(&path)?, &parts).map_err(failure("write to", &directory.root))
        })
    }

    fn get(&self, path: String, range: Option<Range<u64>>) -> BoxFuture<'static, Result<Bytes, ObjectError>> {
        self.run(move |directory| {
            let file = directory.resolve(&path)?;
            let bytes = unless_missing(read(&file, range.unwrap_or(0..u64::MAX)));
            bytes.map_err(failure("read", &file))?.ok_or(ObjectError::Missing)
        })
    }

    fn list(&self, folder: String) -> BoxStream<'static, Result<ListedObject, ObjectError>> {
        let first = self.run(move |directory| {
            directory.delete_abandoned().map_err(failure("clean", &directory.root))?;
            directory.resolve(&folder)
        });
        let directory = self.clone();
        let read_next = move |mut pending: Vec<PathBuf>| {
            directory.run(move |directory| {
                let Some(folder) = pending.pop() else { return Ok(None) };
                let (objects, folders) = directory.read_folder(&folder).map_err(failure("list", &folder))?;
                pending.extend(folders);
                Ok(Some((stream::iter(objects).map(Ok::<_, ObjectError>), pending)))
            })
        };
        let folders =
            first.into_stream().map_ok(move |first| stream::try_unfold(vec![first], read_next.clone()));
        folders.try_flatten().try_flatten().boxed()
    }

    fn delete(&self, paths: Vec<String>) -> BoxFuture<'static, Result<(), ObjectError>> {
        self.run(move |directory| {
            for path in paths {
                let file = directory.resolve(&path)?;
                directory.remove(&file).map_err(failure("delete", &file))?;
            }
            Ok(())
        })
    }
}

/// Returns whether an object of `bytes` fits on a file system that has `free` of `total` bytes.
pub(super) fn has_room(bytes: u64, free: u64, total: u64) -> bool {
    total == 0 || bytes <= SMALL_OBJECT_BYTES || free >= bytes + RESERVE_MAX.min(total / RESERVE_DIVISOR)
}

fn read(path: &Path, range: Range<u64>) -> io::Result<Bytes> {
    let mut file = File::open(path)?;
    let length = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
    let mut bytes = Vec::with_capacity(usize::try_from(length).map_err(io::Error::other)?);
    if length > 0 {
        file.seek(SeekFrom::Start(range.start))?;
        file.take(length).read_to_end(&mut bytes)?;
    }
    Ok(bytes.into())
}

fn failure(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ObjectError {
    move |error| {
        let text = format!("cannot {action} {}: {error}", path.display());
        match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem | ErrorKind::NotADirectory => {
                ObjectError::Refused(text)
            }
            _ => ObjectError::Unavailable(text),
        }
    }
}
