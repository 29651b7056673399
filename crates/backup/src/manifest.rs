//! Manifests, which commit backups and prunes. They are never deleted, so no number is used twice.

use std::fmt;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use trunkline_types::FeatureVersion;

use crate::error::Error;
use crate::format::{Contents, FORMAT, IdRange, ObjectReference, as_text, sha256};
use crate::location::Location;

/// The summary of one backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Identifies the backup within its location. Numbers increase, but have gaps because prunes use them too.
    pub number: u64,
    /// The cluster that was backed up.
    #[serde(with = "as_text")]
    pub cluster_id: u64,
    /// The feature version that a cluster needs in order to restore the backup. `None` stands for version 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_version: Option<FeatureVersion>,
    /// When the backup started, by the clock of the machine that took it.
    #[serde(with = "humantime_serde")]
    pub started: SystemTime,
    /// When the backup finished, by the same clock.
    #[serde(with = "humantime_serde")]
    pub finished: SystemTime,
    /// The number of topics.
    pub topics: u64,
    /// The number of messages in all topics.
    pub messages: u64,
    /// The size of all objects of the backup, including those that it shares with earlier backups.
    pub bytes: u64,
    /// The size of the objects that this backup added.
    pub new_bytes: u64,
    /// The data that the backup could not save, sorted by topic. The backup is complete only if this is empty.
    pub missing: Vec<Gap>,
    /// The messages that expired before they were copied, in topics of which the backup has saved a later state in full.
    /// The backup is complete without them. Sorted by topic.
    pub expired: Vec<Gap>,
    /// The topics that were deleted during the backup or were being restored, sorted. Clients could not use them either,
    /// so the backup is complete without them.
    pub skipped_topics: Vec<String>,
}

/// Data of one topic that a backup does not have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The name of the topic.
    pub topic: String,
    /// A description of the missing data and the cause.
    pub problem: String,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic {}: {}", self.topic, self.problem)
    }
}

/// A topic in a backup or an export.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SavedTopic {
    /// The name of the topic.
    #[serde(rename = "topic")]
    pub name: String,
    /// The ID that the topic had.
    pub topic_id: u64,
    /// The saved IDs of each partition, in order.
    pub partitions: Vec<IdRange>,
}

/// A backup and the object from which all its data is reachable.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Root {
    pub(crate) summary: Backup,
    pub(crate) contents: ObjectReference,
}

/// One commit.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) format: u32,
    pub(crate) number: u64,
    #[serde(with = "as_text")]
    pub(crate) cluster_id: u64,
    /// Random, so that a run can recognize its own manifest.
    #[serde(with = "as_text")]
    run_id: u128,
    /// The numbers of all backups that exist after this commit, in ascending order.
    pub(crate) retained: Vec<u64>,
    /// `None` for a prune.
    backup: Option<Root>,
    /// The hash of the compact JSON without this field.
    #[serde(skip_serializing_if = "String::is_empty")]
    sha256: String,
}

impl Manifest {
    pub(crate) fn new(
        format: u32,
        number: u64,
        cluster_id: u64,
        retained: Vec<u64>,
        backup: Option<Root>,
    ) -> Self {
        let (run_id, sha256) = (rand::random(), String::new());
        let mut manifest = Self { format, number, cluster_id, run_id, retained, backup, sha256 };
        manifest.sha256 = manifest.hash();
        manifest
    }

    /// Returns the manifest with the highest number, or `None` if the location is empty.
    pub(crate) async fn latest(location: &Location) -> Result<Option<Self>, Error> {
        let listed = location.list("manifests").await?;
        let numbers = listed.iter().filter_map(|object| {
            object.name.strip_prefix("manifests/")?.strip_suffix(".json")?.parse::<u64>().ok()
        });
        let mut number = numbers.max().unwrap_or(0);
        // A listing may lack recent objects.
        while location.read(&name(number + 1)).await?.is_some() {
            number += 1;
        }
        if number == 0 { Ok(None) } else { Self::read(location, number).await.map(Some) }
    }

    /// Creates the manifest. Fails with [`Error::Conflict`] if another run has taken its number.
    pub(crate) async fn commit(&self, location: &Location) -> Result<(), Error> {
        let content = location.encrypt(self.encode().into())?;
        let created = location.create(&name(self.number), content.clone()).await;
        if matches!(created, Ok(true)) {
            return Ok(());
        }
        // An attempt whose response was lost may have created it.
        match location.read(&name(self.number)).await? {
            Some(stored) if stored == content => Ok(()),
            _ => created.and(Err(Error::Conflict(self.number))),
        }
    }

    async fn read(location: &Location, number: u64) -> Result<Self, Error> {
        #[derive(Deserialize)]
        struct Version {
            format: u32,
        }
        let name = name(number);
        let content = location.read_json(&name).await?;
        let invalid = |problem| Error::damaged(&name, problem);
        let Version { format } = serde_json::from_slice(&content).map_err(invalid)?;
        if format > FORMAT {
            return Err(Error::UnknownFormat(format));
        }
        let manifest: Self = serde_json::from_slice(&content).map_err(invalid)?;
        if manifest.sha256 != manifest.hash() || manifest.number != number {
            return Err(Error::damaged(&name, "the content does not match its SHA-256 hash or its number"));
        }
        Ok(manifest)
    }

    fn hash(&self) -> String {
        sha256(&Self { sha256: String::new(), ..self.clone() }.encode())
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a manifest has only string keys, and times after 1970")
    }
}

impl Root {
    /// Reads the root of a backup that is known to be retained.
    pub(crate) async fn read(location: &Location, number: u64) -> Result<Self, Error> {
        Manifest::read(location, number).await?.backup.ok_or(Error::BackupNotFound(number))
    }

    /// Reads the root of the backup `number`, or of the newest one.
    pub(crate) async fn find(location: &Location, number: Option<u64>) -> Result<Self, Error> {
        let number = match (retained(location).await, number) {
            (Ok(retained), None) => *retained.last().ok_or(Error::NoBackup)?,
            (Ok(retained), Some(number)) if !retained.contains(&number) => {
                return Err(Error::BackupNotFound(number));
            }
            // A damaged latest manifest must not make the earlier backups unusable.
            (Ok(_) | Err(Error::Damaged(_)), Some(number)) => number,
            (Err(error), _) => return Err(error),
        };
        Self::read(location, number).await
    }

    pub(crate) async fn read_contents(&self, location: &Location) -> Result<Contents, Error> {
        location.decode(&self.contents).await
    }
}

fn name(number: u64) -> String {
    format!("manifests/{number:020}.json")
}

/// Returns the numbers of the backups, in ascending order.
pub(crate) async fn retained(location: &Location) -> Result<Vec<u64>, Error> {
    Ok(Manifest::latest(location).await?.map(|latest| latest.retained).unwrap_or_default())
}

/// Returns the backups in `location`, oldest first.
///
/// # Errors
/// [`Error::Damaged`] if one of their manifests is damaged, and [`Error::Store`].
pub async fn list(location: &Location) -> Result<Vec<Backup>, Error> {
    let mut backups = Vec::new();
    for number in retained(location).await? {
        backups.push(Root::read(location, number).await?.summary);
    }
    Ok(backups)
}

/// Returns the backup with the number `backup`, or the newest one, and its topics sorted by name.
///
/// # Errors
/// [`Error::NoBackup`], [`Error::BackupNotFound`], [`Error::Damaged`] and [`Error::Store`].
pub async fn list_topics(
    location: &Location,
    backup: Option<u64>,
) -> Result<(Backup, Vec<SavedTopic>), Error> {
    let root = Root::find(location, backup).await?;
    let contents = root.read_contents(location).await?;
    let topics = contents.topics.into_iter().map(|entry| SavedTopic {
        partitions: entry.ranges(),
        name: entry.name,
        topic_id: entry.topic_id,
    });
    Ok((root.summary, topics.collect()))
}
