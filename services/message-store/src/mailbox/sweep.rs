//! The requests with which the sweep of archived objects reads the worker's state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use trunkline_ordering::store::ArchiveIndex;
use trunkline_types::archive::ArchivedObject;
use trunkline_types::{Bucket, MessageId, TopicId};

use crate::error::StoreError;

#[derive(Debug)]
pub(crate) enum SweepInput {
    /// Returns a page of the partitions from the ID `from` on, and the ID at which the next page starts.
    List { from: TopicId, reply: oneshot::Sender<(Vec<ArchivedPartition>, Option<TopicId>)> },
    /// Returns the state of `topics`. With `is_durable`, the reply waits until that state is on disk.
    Bucket {
        bucket: Bucket,
        topics: BTreeSet<TopicId>,
        is_durable: bool,
        reply: oneshot::Sender<Result<BucketView, StoreError>>,
    },
}

/// A partition that has archived messages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArchivedPartition {
    pub(crate) topic: TopicId,
    /// The first ID that has not expired.
    pub(crate) earliest: MessageId,
    /// `None` if the store lacks all rows.
    pub(crate) first_object: Option<ArchivedObject>,
    /// `None` if messages do not expire by age.
    pub(crate) expiry_age: Option<Duration>,
}

/// The state of some topics of one bucket, at one moment. It omits those that the store does not know.
#[derive(Debug, Default)]
pub(crate) struct BucketView {
    /// The map version of the latest cutover that the store has received from the bucket's group.
    pub(crate) cutover: u64,
    pub(crate) archives: BTreeMap<TopicId, Arc<ArchiveIndex>>,
    pub(crate) deleted: BTreeSet<TopicId>,
}
