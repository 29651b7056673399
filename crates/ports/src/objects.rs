//! The object stores that hold archived messages, and the keys that encrypt them (ADR 62).

use std::fmt::{self, Debug};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use thiserror::Error;
use trunkline_types::DatacenterName;

/// The dependencies of a store that archives. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ArchivePorts {
    /// Opens the locations.
    pub stores: Arc<dyn ObjectStores>,
    /// Protects the key of each object.
    pub keys: Arc<dyn KeyRing>,
    /// The time after which no object may have a deleted message.
    pub erasure_deadline: Duration,
}

/// Opens locations with this node's credentials.
pub trait ObjectStores: Debug + Send + Sync {
    /// Opens the location `url` of `datacenter`. Makes no request.
    ///
    /// # Errors
    /// [`ObjectError::Refused`] if the URL or its configuration is invalid.
    fn open(&self, datacenter: &DatacenterName, url: &str) -> Result<Arc<dyn ObjectStore>, ObjectError>;
}

/// The objects of one location. Paths are relative to it, and have `/` between their parts.
///
/// A request can take any time, so the caller needs a timeout. A request that has failed or was dropped can still take effect later.
pub trait ObjectStore: Debug + Send + Sync {
    /// Writes an object that consists of `parts`, or replaces it. Resolves when it is durable. No reader sees a part of it.
    fn put(&self, path: String, parts: Vec<Bytes>) -> BoxFuture<'static, Result<(), ObjectError>>;

    /// Returns a range of an object, or all of it. The result can be shorter than the range, or damaged.
    fn get(&self, path: String, range: Option<Range<u64>>) -> BoxFuture<'static, Result<Bytes, ObjectError>>;

    /// Lists the objects at any depth below `folder`, in any order. The list can lack new objects, and have deleted ones.
    fn list(&self, folder: String) -> BoxStream<'static, Result<ListedObject, ObjectError>>;

    /// Deletes objects. Those that are missing are ignored.
    fn delete(&self, paths: Vec<String>) -> BoxFuture<'static, Result<(), ObjectError>>;
}

/// An entry of [`ObjectStore::list`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedObject {
    /// The whole path, including the folder.
    pub path: String,
    /// The size in bytes.
    pub bytes: u64,
}

/// The reason why a request to a location has failed. No text has a secret.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ObjectError {
    /// The location has no such object.
    #[error("the object is missing")]
    Missing,
    /// The credentials or the configuration are wrong. A retry does not help until an operator corrects them.
    #[error("{0}")]
    Refused(String),
    /// The location is unreachable or overloaded, or has failed in another way.
    #[error("{0}")]
    Unavailable(String),
}

/// The operator's keys. They can change while the node runs.
pub trait KeyRing: Debug + Send + Sync {
    /// Returns an ID for each current key, in the order in which they were added. An ID is not secret, and is a single word.
    ///
    /// # Errors
    /// Fails if the node has no usable key.
    fn ids(&self) -> Result<Vec<String>, KeyError>;

    /// Returns a new random key, and that key encrypted to all current keys of the operator.
    ///
    /// # Errors
    /// Fails if the node has no usable key.
    fn generate(&self) -> Result<(ObjectKey, Bytes), KeyError>;

    /// Decrypts the second result of [`Self::generate`].
    ///
    /// # Errors
    /// Fails if none of the operator's keys fits.
    fn decrypt(&self, encrypted: &[u8]) -> Result<ObjectKey, KeyError>;
}

/// The AES-256 key of one object. `Debug` omits it.
#[derive(Clone)]
pub struct ObjectKey(pub [u8; 32]);

impl Debug for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ObjectKey")
    }
}

/// The reason why a [`KeyRing`] has failed. It names the setting to correct.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct KeyError(pub String);
