//! Reads and writes large payloads as files, one chunk at a time.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use trunkline_client::api::ReceivedMessage;
use trunkline_client::status::{reason, reason_of};
use trunkline_client::{Client, PayloadSource};

use crate::failure::Failure;

/// How long to wait for a message that so far only another datacenter has.
const REPLICATION_WAIT: Duration = Duration::from_secs(5);

/// A file as a payload source. Its size is fixed when it is opened, so reads fail if it shrinks.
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

/// Writes a message's payload to `path` and returns its size. A regular file appears only once it is
/// complete.
pub(crate) async fn save(
    client: &Client,
    topic: &str,
    received: &ReceivedMessage,
    path: &Path,
) -> Result<u64, Failure> {
    if received.large.is_some() {
        return fetch(client, topic, received.message_id, path).await;
    }
    let payload = received.message.as_ref().map(|message| message.payload.clone()).unwrap_or_default();
    let to_failure = |error| file_error(path, &error);
    let mut output = Output::create(path).map_err(to_failure)?;
    output.file.write_all(&payload).and_then(|()| output.finish()).map_err(to_failure)?;
    Ok(payload.len() as u64)
}

/// Like [`save`], but downloads the payload of the message with this ID.
pub(crate) async fn fetch(client: &Client, topic: &str, id: u64, path: &Path) -> Result<u64, Failure> {
    let to_failure = |error| file_error(path, &error);
    let mut output = Output::create(path).map_err(to_failure)?;
    let (mut fetch, mut bytes) = (client.fetch(topic, id), 0);
    let mut write = |chunk: Bytes| {
        bytes += chunk.len() as u64;
        output.file.write_all(&chunk).map_err(to_failure)
    };
    loop {
        match fetch.next().await {
            Ok(Some(chunk)) => write(chunk)?,
            Ok(None) => break,
            Err(error) if reason_of(&error).as_deref() == Some(reason::NOT_LARGE) => {
                write(read_inline(client, topic, id).await?)?;
                break;
            }
            Err(error) => return Err(error.into()),
        }
    }
    output.finish().map_err(to_failure)?;
    Ok(bytes)
}

/// Returns a payload of at most 1 MiB, which the Fetch call rejects.
async fn read_inline(client: &Client, topic: &str, id: u64) -> Result<Bytes, Failure> {
    let page = client.read(topic, id, 1, REPLICATION_WAIT).await?;
    let found = page.messages.into_iter().find(|received| received.message_id == id);
    let found =
        found.ok_or_else(|| Failure::Failed(format!("message {id} is not readable in this datacenter")))?;
    Ok(found.message.unwrap_or_default().payload)
}

/// A file that is written under a temporary name, and removed unless it is finished.
///
/// A device, pipe or symbolic link is written directly, because renaming a file over it would destroy it.
pub(crate) struct Output<'a> {
    file: File,
    path: &'a Path,
    temporary: Option<PathBuf>,
}

impl<'a> Output<'a> {
    pub(crate) fn create(path: &'a Path) -> io::Result<Self> {
        let is_special = path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file());
        let temporary = (!is_special).then(|| path.with_added_extension("part"));
        Ok(Self { file: File::create(temporary.as_deref().unwrap_or(path))?, path, temporary })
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
