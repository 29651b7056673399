//! Access to the objects under one URL or directory.

mod directory;
mod retries;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig};
use trunkline_objects::{AGE_PREFIX, Keys, Variables, files};
use url::Url;

use self::retries::{Attempt, Retries};
use crate::error::Error;
use crate::format::{ObjectReference, sha256};

/// The number of objects that are deleted together, and again after a temporary error.
const DELETE_PAGE_OBJECTS: usize = 1_000;
/// The first object of a location. It lists the recipients of all objects, or none if they are not encrypted.
const RECIPIENTS_OBJECT: &str = "recipients.json";
const UNDECRYPTABLE: &str = "the object cannot be decrypted like the rest of the location";

/// A directory, or a prefix in an object store, that holds the backups of one cluster.
#[derive(Clone)]
pub struct Location {
    name: String,
    store: Arc<dyn ObjectStore>,
    retries: Arc<Retries>,
    /// Set if the location is a directory.
    directory: Option<PathBuf>,
    /// Set if the objects are encrypted.
    keys: Option<Keys>,
}

impl Location {
    /// Opens a directory, or a URL with the scheme `s3`, `gs`, `az` or `file`. Makes no request and creates nothing.
    ///
    /// Credentials come from the environment variables that start with `AWS_`, `GOOGLE_` or `AZURE_`. So do the region and the
    /// endpoint, unless the URL has them as options.
    ///
    /// # Errors
    /// [`Error::InvalidLocation`] if the URL or its configuration is invalid.
    pub fn open(location: &str) -> Result<Self, Error> {
        let (store, directory) = open_store(location).map_err(|problem| Error::InvalidLocation {
            location: trunkline_objects::Location::redact(location),
            problem: problem.to_string(),
        })?;
        Ok(Self { directory, ..Self::new(location, store) })
    }

    /// Returns whether the location is a directory, and not in an object store.
    pub fn is_directory(&self) -> bool {
        self.directory.is_some()
    }

    /// Returns an empty location in memory, for the simulator.
    pub fn in_memory() -> Self {
        Self::new("memory", Arc::new(InMemory::new()))
    }

    pub(crate) fn new(name: &str, store: Arc<dyn ObjectStore>) -> Self {
        Self { name: name.to_owned(), store, retries: Arc::default(), directory: None, keys: None }
    }

    /// Encrypts and decrypts all objects with `keys`.
    ///
    /// The first backup decides whether a location is encrypted. Every operation on it then fails with
    /// [`Error::KeyMissing`], [`Error::WrongKey`] or [`Error::NotEncrypted`] unless the keys match that decision.
    #[must_use]
    pub fn with_keys(self, keys: Option<Keys>) -> Self {
        Self { keys, ..self }
    }

    /// Returns this location with the recipients of its first backup, so that all of them can read a new manifest.
    ///
    /// Never write data through the result: anyone who knows a public key can forge the list of recipients.
    pub(crate) async fn with_stored_recipients(&self) -> Result<Self, Error> {
        let Some(keys) = &self.keys else { return Ok(self.clone()) };
        let keys = keys.with_recipients(&self.existing_recipients().await?)?;
        Ok(self.clone().with_keys(Some(keys)))
    }

    /// Returns the recipients of a location from which a manifest has been read, so that the keys are known to be right.
    ///
    /// Fails with [`Error::RecipientsLost`] if an encrypted location has lost their list.
    pub(crate) async fn existing_recipients(&self) -> Result<Vec<String>, Error> {
        if self.keys.is_none() {
            return Ok(Vec::new());
        }
        self.stored_recipients().await.map_err(|error| match error {
            Error::Damaged(_) | Error::WrongKey | Error::NotEncrypted => Error::RecipientsLost,
            other => other,
        })
    }

    /// Returns the form in which `content` is stored.
    pub(crate) fn encrypt(&self, content: Bytes) -> Result<Bytes, Error> {
        match &self.keys {
            Some(keys) => Ok(keys.encrypt(&content)?.into()),
            None => Ok(content),
        }
    }

    /// Reverses [`Self::encrypt`] for JSON, which cannot be mistaken for an age file.
    fn decrypt_json(&self, stored: Bytes) -> Result<Bytes, Error> {
        match (&self.keys, stored.starts_with(AGE_PREFIX)) {
            (None, false) => Ok(stored),
            (None, true) => Err(Error::KeyMissing),
            (Some(_), false) => Err(Error::NotEncrypted),
            (Some(keys), true) => keys.decrypt(&stored).map(Bytes::from).ok_or(Error::WrongKey),
        }
    }

    /// Returns the path of an object if the location is a directory.
    fn file(&self, name: &str) -> Option<PathBuf> {
        self.directory.as_ref().map(|directory| directory.join(name))
    }

    /// Writes an object. In a directory, only the owner can read it.
    async fn write(&self, name: &str, content: Bytes, mode: PutMode) -> object_store::Result<()> {
        let file = self.file(name);
        // The store creates files and directories with the default modes.
        if let Some(file) = &file {
            files::create_parent(file).map_err(|error| file_error("create the folder of", file, &error))?;
        }
        let path = Path::from(name);
        let put = || self.store.put_opts(&path, content.clone().into(), mode.clone().into());
        self.retries.run(|attempt| attempt.request(put())).await?;
        if let Some(file) = file {
            // Some network file systems have no modes.
            let _ = fs::set_permissions(file, Permissions::from_mode(0o600));
        }
        Ok(())
    }

    /// Records the recipients in a new location. Must succeed before a data object is written.
    ///
    /// Fails if the location has other recipients, or if the store accepts a create-only write of an existing object.
    pub(crate) async fn prepare(&self) -> Result<(), Error> {
        let recipients = self.keys.as_ref().map(Keys::recipients).unwrap_or_default();
        let stored = self.encrypt(serde_json::to_vec(&recipients).expect("strings are valid JSON").into())?;
        let create = || self.create(RECIPIENTS_OBJECT, stored.clone());
        if create().await? && create().await? {
            return Err(Error::NoCreateOnly);
        }
        if self.stored_recipients().await? == recipients { Ok(()) } else { Err(Error::OtherRecipients) }
    }

    async fn stored_recipients(&self) -> Result<Vec<String>, Error> {
        let content = self.decrypt_json(self.read_existing(RECIPIENTS_OBJECT).await?)?;
        serde_json::from_slice(&content).map_err(|problem| Error::damaged(RECIPIENTS_OBJECT, problem))
    }

    /// Writes the result of [`Self::encrypt`], unless the object exists. Returns whether this call is known to have
    /// written it. After a lost response, it finds its own object and returns `false`.
    pub(crate) async fn create(&self, name: &str, stored: Bytes) -> Result<bool, Error> {
        if let Some(file) = self.file(name) {
            return Ok(
                files::create_new(&file, &stored).map_err(|error| file_error("create", &file, &error))?
            );
        }
        match self.write(name, stored, PutMode::Create).await {
            Ok(()) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns an object without checking or decrypting it, or `None` if it does not exist.
    pub(crate) async fn read(&self, name: &str) -> Result<Option<Bytes>, Error> {
        let path = &Path::from(name);
        let get = move || async move { self.store.get(path).await?.bytes().await };
        match self.retries.run(|attempt| attempt.request(get())).await {
            Ok(content) => Ok(Some(content)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn read_existing(&self, name: &str) -> Result<Bytes, Error> {
        self.read(name).await?.ok_or_else(|| Error::damaged(name, "the object is missing"))
    }

    /// Returns the decrypted content of a manifest.
    pub(crate) async fn read_json(&self, name: &str) -> Result<Bytes, Error> {
        let result = self.decrypt_json(self.read_existing(name).await?);
        // Only another object can show whether the keys or this object are at fault.
        if result.is_err() && self.stored_recipients().await.is_ok() {
            return Err(Error::damaged(name, UNDECRYPTABLE));
        }
        result
    }

    /// Writes a data object of the run `number`. Its name has the hash of the stored bytes, because a hash of the
    /// plaintext would confirm a guess at the content.
    pub(crate) async fn put(
        &self,
        number: u64,
        kind: &str,
        content: Bytes,
    ) -> Result<ObjectReference, Error> {
        let stored = self.encrypt(content)?;
        let object = ObjectReference::new(number, kind, &stored);
        self.write(&object.name, stored, PutMode::Overwrite).await?;
        Ok(object)
    }

    /// Returns the content of a data object. Fails with [`Error::Damaged`] unless it has the right size and hash.
    pub(crate) async fn get(&self, object: &ObjectReference) -> Result<Bytes, Error> {
        let (name, stored) = (&object.name, self.read_existing(&object.name).await?);
        if stored.len() as u64 != object.bytes {
            let problem = format!("the object has {} bytes instead of {}", stored.len(), object.bytes);
            return Err(Error::damaged(name, problem));
        }
        if object.hash() != Some(sha256(&stored).as_str()) {
            return Err(Error::damaged(name, "the content does not match its SHA-256 hash"));
        }
        let Some(keys) = &self.keys else { return Ok(stored) };
        keys.decrypt(&stored).map(Bytes::from).ok_or_else(|| Error::damaged(name, UNDECRYPTABLE))
    }

    /// Like [`Self::get`], and decodes the content.
    pub(crate) async fn decode<M: prost::Message + Default>(
        &self,
        object: &ObjectReference,
    ) -> Result<M, Error> {
        M::decode(self.get(object).await?).map_err(|problem| Error::damaged(&object.name, problem))
    }

    /// Returns the objects under `directory`. The listing may lack recent objects.
    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<ObjectReference>, Error> {
        let prefix = &Path::from(directory);
        let listed = self.retries.run(move |attempt| async move {
            let (mut listing, mut objects) = (self.store.list(Some(prefix)), Vec::new());
            while let Some(meta) = attempt.request(listing.try_next()).await? {
                objects.push(ObjectReference { name: meta.location.into(), bytes: meta.size });
            }
            Ok(objects)
        });
        Ok(listed.await?)
    }

    /// Returns the files that killed runs with a number up to `number` have left in a directory. No listing has them.
    pub(crate) fn list_unfinished(&self, number: u64) -> Result<Vec<ObjectReference>, Error> {
        let Some(root) = &self.directory else { return Ok(Vec::new()) };
        let mut files = directory::list_unfinished(root).map_err(|error| file_error("list", root, &error))?;
        files.retain(|file| {
            let manifest = file.name.strip_prefix("manifests/").and_then(|name| name.split_once(".json#"));
            let written = file.number().or_else(|| manifest?.0.parse().ok());
            written.map_or(file.name.starts_with(RECIPIENTS_OBJECT), |written| written <= number)
        });
        Ok(files)
    }

    /// Deletes the result of [`Self::list_unfinished`].
    pub(crate) fn delete_unfinished(&self, files: &[ObjectReference]) -> Result<(), Error> {
        for file in files.iter().filter_map(|file| self.file(&file.name)) {
            directory::remove(&file).map_err(|error| file_error("delete", &file, &error))?;
        }
        Ok(())
    }

    /// Deletes objects. Those that are already missing are ignored.
    pub(crate) async fn delete(&self, objects: Vec<ObjectReference>) -> Result<(), Error> {
        for page in objects.chunks(DELETE_PAGE_OBJECTS) {
            self.retries.run(|attempt| self.delete_page(attempt, page)).await?;
        }
        Ok(())
    }

    async fn delete_page(
        &self,
        attempt: Attempt<'_>,
        objects: &[ObjectReference],
    ) -> object_store::Result<()> {
        let paths = Vec::from_iter(objects.iter().map(|object| Ok(Path::from(object.name.as_str()))));
        let mut results = self.store.delete_stream(stream::iter(paths).boxed());
        loop {
            match attempt.request(results.try_next()).await {
                Ok(Some(_)) | Err(object_store::Error::NotFound { .. }) => {}
                Ok(None) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }
}

fn file_error(action: &str, path: &std::path::Path, error: &io::Error) -> object_store::Error {
    let source = format!("cannot {action} {}: {error}", path.display()).into();
    object_store::Error::Generic { store: "LocalFileSystem", source }
}

/// A store, and its absolute path if it is a directory.
type Opened = (Arc<dyn ObjectStore>, Option<PathBuf>);

fn open_store(location: &str) -> Result<Opened, Box<dyn std::error::Error>> {
    match trunkline_objects::Location::parse(location)? {
        trunkline_objects::Location::Directory(path) => {
            let path = fs::canonicalize(&path).or_else(|_| std::path::absolute(&path))?;
            // Parsing the URL again resolves `..` in the path of a directory that does not exist yet.
            let url = Url::parse(Url::from_file_path(path).map_err(|()| "the path is invalid")?.as_str())?;
            // Without fsync, a power failure could keep a manifest and lose its objects.
            let store = LocalFileSystem::new().with_fsync(true).with_automatic_cleanup(true);
            Ok((Arc::new(PrefixStore::new(store, Path::from_url_path(url.path())?)), url.to_file_path().ok()))
        }
        trunkline_objects::Location::Bucket(bucket) if bucket.credentials_table().is_some() => {
            Err("the option credentials is only for archiving, and a backup uses the environment variables"
                .into())
        }
        trunkline_objects::Location::Bucket(bucket) => {
            Ok((bucket.client(&Variables::from_environment(), RetryConfig::default())?, None))
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Omits the store, which holds credentials.
impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Location").field(&self.name).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_location_is_not_quoted_with_its_secrets() {
        for url in ["s3://bucket/a?secret=hunter2", "s3://id:hunter2@bucket/a", "s3://bucket/a?credentials=b"]
        {
            let error = Location::open(url).unwrap_err().to_string();
            assert!(
                error.starts_with("cannot open s3://bucket/a: ") && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
