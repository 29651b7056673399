//! The old messages of a partition that have moved to an object store (ADR 62).
//!
//! A store writes consecutive messages to immutable *objects*, in the [`ArchiveLocation`] of every datacenter. One Raft entry then
//! records the objects, and trims the local copies. Each such entry uses up one *serial* of its partition.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::ids::{Bucket, ClusterId, MessageId, TopicId};

/// The maximum number of objects in one Raft entry.
pub const ENTRY_OBJECTS_MAX: usize = 16;

/// The committed state of a partition's archive. The default is that of a partition that has never been archived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ArchiveState {
    /// The serial of the partition's next upload. An object with a lower one is either committed already, or never will be.
    #[n(0)]
    pub next_serial: u64,
    /// The first archived ID that has not expired. It equals `below` if there is none.
    #[n(1)]
    pub earliest: MessageId,
    /// The ID after the last archived one. While any message is archived, the partition's own log starts here.
    #[n(2)]
    pub below: MessageId,
}

impl ArchiveState {
    /// Returns the IDs that are read from objects.
    pub fn ids(&self) -> Range<MessageId> {
        self.earliest..self.below
    }

    /// Returns the first archived ID that has not expired, or `None` if there is none.
    pub fn first(&self) -> Option<MessageId> {
        (self.earliest < self.below).then_some(self.earliest)
    }
}

/// The first 16 bytes of the SHA-256 hash of an object's footer, which authenticates the rest of the object.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
#[serde(transparent)]
#[cbor(transparent)]
pub struct ObjectDigest(#[cbor(n(0), with = "minicbor::bytes")] pub [u8; 16]);

/// Describes one committed object. Stores keep these in place of the index of the messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ArchivedObject {
    /// The serial of the upload.
    #[n(0)]
    pub serial: u64,
    /// The first ID. It may have expired since.
    #[n(1)]
    pub first: MessageId,
    /// The ID after the last one. It is above `first`.
    #[n(2)]
    pub end: MessageId,
    /// The hash of the footer.
    #[n(3)]
    pub digest: ObjectDigest,
    /// The size of the whole object in bytes.
    #[n(4)]
    pub bytes: u64,
    /// The size of the footer in bytes. It ends the object.
    #[n(5)]
    pub footer_bytes: u32,
    /// The size of the messages in bytes, as size limits and quotas count it.
    #[n(6)]
    pub message_bytes: u64,
    /// The highest commit time in milliseconds since the Unix epoch, or 0 if no message has one. Restored messages count with
    /// their original one.
    #[n(7)]
    pub commit_time_max_ms: u64,
    /// The highest timestamp in the headers of the batches, in milliseconds since the Unix epoch.
    #[n(8)]
    pub timestamp_max_ms: Option<u64>,
    /// The number of aborted IDs. With it, the lag of a backlog needs the footer of only its first object.
    #[n(9)]
    pub aborted: u64,
}

impl ArchivedObject {
    /// Returns the IDs that the object covers.
    pub fn ids(&self) -> Range<MessageId> {
        self.first..self.end
    }

    /// Returns the name of the object, given its partition.
    pub fn name(&self, topic: TopicId) -> ObjectName {
        ObjectName { topic, serial: self.serial, last: self.end - 1, digest: self.digest }
    }
}

/// The name of an object below the prefix of its cluster: `<bucket>/<partition>/<serial>-<last ID>-<digest>`. Different bytes
/// never share a name. The names of a partition sort by serial and ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectName {
    /// The partition.
    pub topic: TopicId,
    /// The serial of the upload.
    pub serial: u64,
    /// The last ID in the object.
    pub last: MessageId,
    /// The hash of the footer.
    pub digest: ObjectDigest,
}

impl ObjectName {
    /// Returns the folder that has all objects of a cluster.
    pub fn cluster_folder(cluster: ClusterId) -> String {
        cluster.to_string()
    }

    /// Returns the folder that has the objects of a bucket.
    pub fn bucket_folder(cluster: ClusterId, bucket: Bucket) -> String {
        format!("{}/{:04x}", Self::cluster_folder(cluster), bucket.0)
    }

    /// Returns the object's path in a location.
    pub fn path(&self, cluster: ClusterId) -> String {
        format!("{}/{self}", Self::cluster_folder(cluster))
    }

    /// Reverses [`Self::path`]. Returns `None` for any other path.
    pub fn from_path(cluster: ClusterId, path: &str) -> Option<Self> {
        path.strip_prefix(&Self::cluster_folder(cluster))?.strip_prefix('/')?.parse().ok()
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (bucket, digest) = (self.topic.bucket().0, u128::from_be_bytes(self.digest.0));
        write!(f, "{bucket:04x}/{:016x}/{:015}-{:015}-{digest:032x}", self.topic.0, self.serial, self.last.0)
    }
}

/// The error for a text that is no [`ObjectName`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidObjectName;

impl FromStr for ObjectName {
    type Err = InvalidObjectName;

    fn from_str(text: &str) -> Result<Self, InvalidObjectName> {
        let parse = || {
            let fields: Vec<&str> = text.split(['/', '-']).collect();
            let [_bucket, topic, serial, last, digest] = fields[..] else { return None };
            Some(Self {
                topic: TopicId(u64::from_str_radix(topic, 16).ok()?),
                serial: serial.parse().ok()?,
                last: MessageId(last.parse().ok()?),
                digest: ObjectDigest(u128::from_str_radix(digest, 16).ok()?.to_be_bytes()),
            })
        };
        parse().filter(|name| name.to_string() == text).ok_or(InvalidObjectName)
    }
}

/// The place where one datacenter keeps its objects, as the cluster map lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ArchiveLocation {
    /// A URL with the scheme `s3`, `gs`, `az` or `file`, or a directory. A relative directory starts at `node.data-dir`.
    /// It has no secrets.
    pub url: String,
    /// The map version from which every upload goes to `url`. At most 1 for a location of the cluster's first map.
    pub since: u64,
    /// The earlier URL, until `url` has all objects. It is only read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_url: Option<String>,
    /// Whether `url` may lack objects that were committed before `since`. The datacenter's stores then copy them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub filling: bool,
}

impl ArchiveLocation {
    /// Returns a location for a cluster's first map.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), since: 1, previous_url: None, filling: false }
    }

    /// Returns whether the location is a relative directory. The whole cluster then runs on one machine, and has its objects on
    /// the disk of its stores.
    pub fn is_relative(&self) -> bool {
        !self.url.contains("://") && !self.url.starts_with('/')
    }

    /// Returns the URL, followed by the previous one if there is any.
    pub fn urls(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.url.as_str()).chain(self.previous_url.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId(0xab);

    fn name() -> ObjectName {
        ObjectName {
            topic: TopicId::new(9, Bucket(5)),
            serial: 3,
            last: MessageId(700),
            digest: ObjectDigest([1; 16]),
        }
    }

    #[test]
    fn path_has_a_fixed_form() {
        let path = name().path(CLUSTER);
        let expected =
            "0005/0000000000090005/000000000000003-000000000000700-01010101010101010101010101010101";
        assert_eq!(path, format!("{CLUSTER}/{expected}"));
        assert!(path.starts_with(&ObjectName::bucket_folder(CLUSTER, Bucket(5))));
        assert_eq!(ObjectName::from_path(CLUSTER, &path), Some(name()));
    }

    #[test]
    fn other_paths_are_no_objects() {
        let path = name().path(CLUSTER);
        for other in [
            format!("{path}#1"),
            format!("{path}-1"),
            path.replacen("/0005/", "/0006/", 1),
            path.replace("/000000000000003", "/3"),
            name().path(ClusterId(0xac)),
        ] {
            assert_eq!(ObjectName::from_path(CLUSTER, &other), None, "{other}");
        }
    }
}
