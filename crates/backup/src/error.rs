//! The errors of all operations.

use std::fmt;

use serde::Serialize;
use trunkline_api::Status;
use trunkline_types::{FeatureVersion, PartitionedId};

/// The reason why an operation failed. Every operation can safely be repeated.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The location is neither a supported URL nor a path.
    #[error("cannot open {location}: {problem}; use a directory, or a URL with s3://, gs:// or az://")]
    InvalidLocation {
        /// The URL or the path.
        location: String,
        /// A description of the fault.
        problem: String,
    },
    /// A request to the object store failed.
    #[error("a request to the backup location failed: {0}")]
    Store(Box<object_store::Error>),
    /// The object store overwrote an object in spite of a create-only request.
    #[error(
        "the object store ignores create-only writes (If-None-Match), which backups need; use another store"
    )]
    NoCreateOnly,
    /// The key file or a recipient is unusable.
    #[error("{0}")]
    InvalidKey(String),
    /// The location is encrypted, and no keys were given.
    #[error("the location is encrypted; give its secret key with --key-file")]
    KeyMissing,
    /// The location is encrypted to other keys.
    #[error("no key in --key-file decrypts the location; use the key of one of its recipients")]
    WrongKey,
    /// Keys were given for a location that is not encrypted.
    #[error(
        "the location is not encrypted; use a new location for encrypted backups, or omit --key-file and TRUNKLINE_BACKUP_KEY_FILE"
    )]
    NotEncrypted,
    /// A backup would be encrypted to other recipients than the earlier ones, whose objects it shares.
    #[error(
        "the location has other recipients; give the --key-file and each --recipient of its first backup, or use a new location"
    )]
    OtherRecipients,
    /// An encrypted location has backups, but no intact list of their recipients.
    #[error(
        "recipients.json is missing from the location or corrupt; its backups can be restored, but use a new location for further ones"
    )]
    RecipientsLost,
    /// A call to the cluster failed.
    #[error("{}", .0.message())]
    Cluster(Status),
    /// The JSON Lines could not be read or written.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// Objects are missing or corrupt.
    #[error("the backup is damaged: {}; use another backup, or take a new one with --full", summary(.0))]
    Damaged(Vec<Damage>),
    /// The location holds no backup.
    #[error("the location holds no backup; check the URL")]
    NoBackup,
    /// The backup with this number never existed or has been pruned.
    #[error("backup {0} does not exist or has been pruned; `trunkline backup list` shows the backups")]
    BackupNotFound(u64),
    /// No selected backup has the topic.
    #[error("topic {0} is not in the backup; `trunkline backup list --backup N` shows the topics")]
    TopicNotSaved(String),
    /// The backups have different topics with the selected name.
    #[error(
        "the backups have several topics named {topic}, because it was deleted and created again; select one with {}",
        .choices.join(" or ")
    )]
    AmbiguousTopic {
        /// The name of the topics.
        topic: String,
        /// For each topic, the flag that selects its newest backup, and a summary. Newest first.
        choices: Vec<String>,
    },
    /// An earlier attempt has completed the restore or the import, and the topic no longer matches its source.
    #[error(
        "nothing was changed: topic {0} was restored from this source before, and now differs from it; delete the topic, or use another name"
    )]
    TopicChanged(String),
    /// The name is taken by a topic that does not come from the same restore.
    #[error("topic {0} already exists; delete it, or use another name")]
    TopicExists(String),
    /// Names in a whole backup are taken by topics that do not come from the same restore.
    #[error(
        "nothing was restored, because a topic already exists with each of these names: {}. A push or a subscription \
         creates its topic unless the settings push.auto-create-topics and pop.auto-create-topics are off. Delete \
         these topics, or add --skip-existing to restore only the others",
        .0.join(", ")
    )]
    TopicsExist(Vec<String>),
    /// The location belongs to another cluster.
    #[error(
        "the location holds the backups of another cluster ({saved:016x}, not {current:016x}); use a new location"
    )]
    OtherCluster {
        /// The cluster whose backups are in the location.
        saved: u64,
        /// The cluster that was to be backed up.
        current: u64,
    },
    /// The backup may have data that the cluster's feature version cannot represent.
    #[error(
        "the backup has feature version {saved}, but the cluster uses version {active}; upgrade the cluster and run \
         `trunkline upgrade finalize`, or use an earlier backup"
    )]
    OlderCluster {
        /// The feature version of the backup.
        saved: FeatureVersion,
        /// The feature version of the cluster.
        active: FeatureVersion,
    },
    /// A concurrent backup or prune committed this number first.
    #[error("another backup or prune committed number {0} first; run the command again")]
    Conflict(u64),
    /// A newer version of Trunkline wrote the data.
    #[error("format {0} is not known to this version; use a newer version of trunkline")]
    UnknownFormat(u32),
    /// The cluster kept responding, but did not return or accept a message.
    #[error(
        "topic {topic} makes no progress at message {message_id}; check `trunkline status` and run the command again"
    )]
    Stalled {
        /// The name of the topic.
        topic: String,
        /// The ID of the message.
        message_id: PartitionedId,
    },
    /// A compaction has passed the requested last ID of an export, compactions keep overtaking the export, or compaction
    /// was turned on during it.
    #[error(
        "compaction has overtaken the export of topic {0}; export it again without a last ID, or raise its compaction lags"
    )]
    Compacted(String),
    /// The input of an import is not a complete export.
    #[error("line {line}: {problem}")]
    InvalidLine {
        /// The line number, starting at 1.
        line: u64,
        /// A description of the fault.
        problem: String,
    },
}

impl Error {
    pub(crate) fn damaged(object: &str, problem: impl fmt::Display) -> Self {
        Self::Damaged(vec![Damage { object: object.to_owned(), problem: problem.to_string() }])
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Cluster(status)
    }
}

impl From<object_store::Error> for Error {
    fn from(error: object_store::Error) -> Self {
        Self::Store(Box::new(error))
    }
}

/// An object that is missing or corrupt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Damage {
    /// The name of the object within the location.
    pub object: String,
    /// A description of the fault.
    pub problem: String,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.object, self.problem)
    }
}

fn summary(damaged: &[Damage]) -> String {
    let first = damaged.first().map(Damage::to_string).unwrap_or_default();
    if damaged.len() > 1 { format!("{first} (and {} more)", damaged.len() - 1) } else { first }
}
