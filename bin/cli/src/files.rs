//! Reads and writes large payloads as files, one chunk at a time.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use trunkline_client::api::ReceivedMessage;
use trunkline_client::status::{reason, reason_of};
use trunkline_client::{Client, Fetch, PayloadSource};

use crate::failure::Failure;

/// How long to wait for a message that so far only another datacenter has.
const REPLICATION_WAIT: Duration = Duration::from_secs(5);

/// A file as a payload source. Its size is fixed when it is opened, so reads fail if it shrinks.
#[derive(Clone)]
pub(crate) struct FileSource {
    file: Arc<File>,
    bytes: u64,
}

impl FileSource {
    /// Opens `path`. Returns `None` unless it is a regular file larger than `above` bytes.
    pub(crate) fn open(path: &Path, above: u64) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        let large = metadata.is_file() && metadata.len() > above;
        Ok(large.then(|| Self { file: Arc::new(file), bytes: metadata.len() }))
    }
}

impl PayloadSource for FileSource {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&self, at: u64, length: usize) -> BoxFuture<'static, io::Result<Bytes>> {
        let mut bytes = vec![0; length];
        let read = self.file.read_exact_at(&mut bytes, at);
        ready(read.map(|()| Bytes::from(bytes))).boxed()
    }
}

/// Writes a message's payload to `path` and returns its size. Downloads a large payload with `fetch`. A regular file
/// appears only once it is complete.
pub(crate) async fn save(fetch: Fetch, received: &ReceivedMessage, path: &Path) -> Result<u64, Failure> {
    let output = Output::create(path).map_err(|error| file_error(path, &error))?;
    let payload = received.message.as_ref().map(|message| message.payload.clone()).unwrap_or_default();
    write(output, payload, received.large.map(|_| fetch)).await
}

/// Fails if [`save`] could not create a file at `path`. A device, pipe or link is not opened, because that has an effect.
pub(crate) fn check_writable(path: &Path) -> Result<(), Failure> {
    if is_special(path) && !path.is_dir() {
        return Ok(());
    }
    Output::create(path).map(drop).map_err(|error| Failure::Usage(format!("{}: {error}", path.display())))
}

/// Returns whether `path` exists and is not a regular file.
fn is_special(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file())
}

/// Like [`save`], but downloads the payload of the message with this ID.
pub(crate) async fn fetch(client: &Client, topic: &str, id: u64, path: &Path) -> Result<u64, Failure> {
    let output = Output::create(path).map_err(|error| file_error(path, &error))?;
    let mut fetch = client.fetch(topic, id);
    match fetch.next().await {
        Err(error) if reason_of(&error).as_deref() == Some(reason::NOT_LARGE) => {
            write(output, read_inline(client, topic, id).await?, None).await
        }
        first => write(output, first?.unwrap_or_default(), Some(fetch)).await,
    }
}

/// Writes `first` and then the remaining chunks of `rest`, and returns their size.
async fn write(mut output: Output<'_>, first: Bytes, mut rest: Option<Fetch>) -> Result<u64, Failure> {
    let (path, mut next, mut bytes) = (output.path, Some(first), 0);
    while let Some(chunk) = next {
        output.file.write_all(&chunk).map_err(|error| file_error(path, &error))?;
        bytes += chunk.len() as u64;
        next = match &mut rest {
            Some(fetch) => fetch.next().await?,
            None => None,
        };
    }
    output.finish().map_err(|error| file_error(path, &error))?;
    Ok(bytes)
}

/// Returns a payload of at most 1 MiB, which the Fetch call rejects.
async fn read_inline(client: &Client, topic: &str, id: u64) -> Result<Bytes, Failure> {
    let page = client.inspect(topic, id, REPLICATION_WAIT).await?;
    let found = page.messages.into_iter().find(|received| received.message_id == id);
    let found =
        found.ok_or_else(|| Failure::Failed(format!("message {id} is not readable in this datacenter")))?;
    let payload = found.message.filter(|message| !message.null_payload).map(|message| message.payload);
    payload.ok_or_else(|| Failure::Failed(format!("message {id} has a null payload")))
}

/// A file that is written under a temporary name, and removed unless it is finished. Only its owner can read it.
///
/// A device, pipe or symbolic link is written directly, because renaming a file over it would destroy it.
pub(crate) struct Output<'a> {
    file: File,
    path: &'a Path,
    temporary: Option<PathBuf>,
}

impl<'a> Output<'a> {
    pub(crate) fn create(path: &'a Path) -> io::Result<Self> {
        let temporary = (!is_special(path)).then(|| path.with_added_extension("part"));
        let mut options = File::options();
        options.write(true).mode(0o600);
        let file = match &temporary {
            Some(temporary) => {
                // A file that is already there would keep its mode and its owner.
                let _ = std::fs::remove_file(temporary);
                options.create_new(true).open(temporary)?
            }
            None => options.create(true).truncate(true).open(path)?,
        };
        Ok(Self { file, path, temporary })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        if let Some(temporary) = &self.temporary {
            self.file.sync_all()?;
            std::fs::rename(temporary, self.path)?;
            self.temporary = None;
        }
        Ok(())
    }
}

impl Drop for Output<'_> {
    fn drop(&mut self) {
        if let Some(temporary) = &self.temporary {
            let _ = std::fs::remove_file(temporary);
        }
    }
}

pub(crate) fn file_error(path: &Path, error: &io::Error) -> Failure {
    Failure::Failed(format!("{}: {error}", path.display()))
}
