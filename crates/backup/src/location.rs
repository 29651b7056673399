//! Access to the objects under one URL or directory.

use std::fs::{self, DirBuilder, File, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode};
use url::Url;

use crate::error::Error;
use crate::format::{ObjectReference, sha256};

/// The timeout of one request. It must allow for a payload of 100 MB on a slow link.
const REQUEST_TIMEOUT: &str = "10m";
/// The prefixes of the environment variables that configure an object store.
const VARIABLE_PREFIXES: [&str; 4] = ["AWS_", "GOOGLE_", "AZURE_", "IDENTITY_ENDPOINT"];
/// The object with which [`Location::check_create_only`] tests the store.
const CHECK_OBJECT: &str = "create-only-check";

/// A directory, or a prefix in an object store, that holds the backups of one cluster.
#[derive(Clone)]
pub struct Location {
    name: String,
    store: Arc<dyn ObjectStore>,
    /// Set if the location is a directory.
    directory: Option<PathBuf>,
}

impl Location {
    /// Opens a directory, or a URL with the scheme `s3`, `gs`, `az` or `file`. Makes no request and creates nothing.
    ///
    /// Credentials and endpoints come from the environment variables that start with `AWS_`, `GOOGLE_` or `AZURE_`.
    ///
    /// # Errors
    /// [`Error::InvalidLocation`] if the URL or its configuration is invalid.
    pub fn open(location: &str) -> Result<Self, Error> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let store = open_store(location, variables).map_err(|problem| Error::InvalidLocation {
            location: location.to_owned(),
            problem: problem.to_string(),
        })?;
        let directory = to_url(location)
            .ok()
            .filter(|url| url.scheme() == "file")
            .and_then(|url| url.to_file_path().ok());
        Ok(Self { directory, ..Self::new(location, store) })
    }

    /// Returns an empty location in memory, for the simulator.
    pub fn in_memory() -> Self {
        Self::new("memory", Arc::new(InMemory::new()))
    }

    pub(crate) fn new(name: &str, store: Arc<dyn ObjectStore>) -> Self {
        Self { name: name.to_owned(), store, directory: None }
    }

    /// Writes an object. In a directory, only the owner can read it.
    async fn write(&self, name: &str, content: Bytes, mode: PutMode) -> object_store::Result<()> {
        let file = self.directory.as_ref().map(|directory| directory.join(name));
        // The store creates files and directories with the default modes.
        if let Some(parent) = file.as_ref().and_then(|file| file.parent()) {
            create_private_directory(parent).map_err(|error| object_store::Error::Generic {
                store: "LocalFileSystem",
                source: format!("cannot create {}: {error}", parent.display()).into(),
            })?;
        }
        self.store.put_opts(&name.into(), content.into(), mode.into()).await?;
        if let Some(file) = file {
            // Some network file systems have no modes.
            let _ = fs::set_permissions(file, Permissions::from_mode(0o600));
        }
        Ok(())
    }

    /// Fails unless the store rejects a create-only write of an existing object.
    pub(crate) async fn check_create_only(&self) -> Result<(), Error> {
        let create =
            || self.create(CHECK_OBJECT, b"Trunkline tests create-only writes with this object.\n".to_vec());
        if create().await? && create().await? { Err(Error::NoCreateOnly) } else { Ok(()) }
    }

    /// Writes an object unless it exists. Returns whether this request wrote it.
    pub(crate) async fn create(&self, name: &str, content: Vec<u8>) -> Result<bool, Error> {
        match self.write(name, content.into(), PutMode::Create).await {
            Ok(()) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the content of an object without checking it, or `None` if it does not exist.
    pub(crate) async fn read(&self, name: &str) -> Result<Option<Bytes>, Error> {
        match self.store.get(&name.into()).await {
            Ok(object) => Ok(Some(object.bytes().await?)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes a data object of the run `number`.
    pub(crate) async fn put(
        &self,
        number: u64,
        kind: &str,
        content: Bytes,
    ) -> Result<ObjectReference, Error> {
        let object = ObjectReference::new(number, kind, &content);
        self.write(&object.name, content, PutMode::Overwrite).await?;
        Ok(object)
    }

    /// Returns the content of a data object. Fails with [`Error::Damaged`] unless it has the right size and hash.
    pub(crate) async fn get(&self, object: &ObjectReference) -> Result<Bytes, Error> {
        let problem = match self.read(&object.name).await? {
            None => "the object is missing".to_owned(),
            Some(content) if content.len() as u64 != object.bytes => {
                format!("the object has {} bytes instead of {}", content.len(), object.bytes)
            }
            Some(content) if object.hash() != Some(sha256(&content).as_str()) => {
                "the content does not match its SHA-256 hash".to_owned()
            }
            Some(content) => return Ok(content),
        };
        Err(Error::damaged(&object.name, problem))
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
        let objects = self.store.list(Some(&directory.into()));
        let objects = objects.map_ok(|meta| ObjectReference { name: meta.location.into(), bytes: meta.size });
        Ok(objects.try_collect().await?)
    }

    /// Deletes objects. Those that are already missing are ignored.
    pub(crate) async fn delete(&self, objects: Vec<ObjectReference>) -> Result<(), Error> {
        let paths = stream::iter(objects).map(|object| Ok(Path::from(object.name)));
        let mut results = self.store.delete_stream(paths.boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// Durably creates a directory and its missing ancestors, which only the owner can enter.
fn create_private_directory(directory: &std::path::Path) -> io::Result<()> {
    let missing: Vec<_> = directory.ancestors().take_while(|path| !path.exists()).collect();
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    missing.iter().filter_map(|path| path.parent()).try_for_each(|parent| File::open(parent)?.sync_all())
}

fn to_url(location: &str) -> Result<Url, Box<dyn std::error::Error>> {
    if location.contains("://") {
        return Ok(Url::parse(location)?);
    }
    let path = fs::canonicalize(location).or_else(|_| std::path::absolute(location))?;
    // Parsing the URL again resolves `..` in the path of a directory that does not exist yet.
    Ok(Url::parse(Url::from_file_path(path).map_err(|()| "the path is invalid")?.as_str())?)
}

fn open_store(
    location: &str,
    variables: impl Iterator<Item = (String, String)>,
) -> Result<Arc<dyn ObjectStore>, Box<dyn std::error::Error>> {
    let url = to_url(location)?;
    match url.scheme() {
        "file" if url.host().is_some() => Err("a file URL starts with file:///".into()),
        "file" => {
            // Without fsync, a power failure could keep a manifest and lose its objects.
            let store = LocalFileSystem::new().with_fsync(true).with_automatic_cleanup(true);
            Ok(Arc::new(PrefixStore::new(store, Path::from_url_path(url.path())?)))
        }
        "s3" | "gs" | "az" => {
            // The library also accepts names such as TOKEN and ENDPOINT, which may be meant for other programs.
            let variables =
                variables.filter(|(name, _)| VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)));
            let defaults = [("timeout".to_owned(), REQUEST_TIMEOUT.to_owned())];
            let (store, prefix) = object_store::parse_url_opts(&url, defaults.into_iter().chain(variables))?;
            Ok(Arc::new(PrefixStore::new(store, prefix)))
        }
        scheme => Err(format!("the scheme {scheme} is not supported").into()),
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
    fn url_selects_the_store() {
        let open = |url| {
            let variables =
                [("AZURE_STORAGE_ACCOUNT_NAME", "account"), ("TIMEOUT", "meant for another program")];
            open_store(url, variables.into_iter().map(|(name, value)| (name.into(), value.into())))
        };
        for (url, kind) in [("s3://bucket/a", "S3"), ("gs://bucket/a", "Google"), ("az://bucket/a", "Azure")]
        {
            let store = format!("{:?}", open(url).unwrap());
            assert!(store.contains(kind), "{url}: {store}");
        }
        for url in ["ftp://host/a", "memory:///", "file://relative/path", "s3://", ""] {
            assert!(open(url).is_err(), "{url}");
        }
    }
}
