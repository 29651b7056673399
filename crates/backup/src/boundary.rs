//! Decides which of Kafka's transactions a backup or an export has.
//!
//! A *boundary* separates the transactions that had ended at one time from all others. The messages of the former have their
//! IDs by then, so the last IDs that are read afterward include them. The messages of the others are saved as aborted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::sleep;
use trunkline_api::v1::{self, backup_service};
use trunkline_api::{Code, Status};
use trunkline_types::limits::COMMIT_PAUSE_MS_MAX;
use trunkline_types::transactions::TransactionNumber;

use crate::cluster::Cluster;

/// The number of times that the offsets are listed before a backup gives up.
const OFFSET_ATTEMPTS: u32 = 15;
/// Each attempt after the first may pause the commits for this much longer, in milliseconds.
const PAUSE_STEP_MS: u32 = 2_000;
/// The time for which a backup waits if the outcome of a transaction has not reached its offsets.
const PENDING_WAIT: Duration = Duration::from_millis(200);

const _: () = assert!(OFFSET_ATTEMPTS * PAUSE_STEP_MS <= COMMIT_PAUSE_MS_MAX);

/// The offsets of all consumer groups by topic ID, each sorted by consumer group.
pub(crate) type OffsetsByTopic = BTreeMap<u64, Vec<v1::SavedOffsets>>;

/// The transactions that had ended when it was read.
#[derive(Debug)]
pub(crate) struct Boundary {
    /// One entry per position group, by its number.
    coordinators: Vec<Coordinator>,
}

/// The decoded form of [`v1::CoordinatorBoundary`].
#[derive(Debug)]
struct Coordinator {
    last_index: u64,
    last_commit_index: u64,
    unfinished: BTreeSet<u64>,
}

impl Boundary {
    /// Reads the current boundary. Returns `None` if the cluster lacks feature version 2.
    pub(crate) async fn read(cluster: &impl Cluster) -> Result<Option<Self>, Status> {
        match Self::request(cluster, None).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            result => result.map(|boundary| (!boundary.coordinators.is_empty()).then_some(boundary)),
        }
    }

    /// Reads a boundary and the offsets that have exactly its transactions. Returns `None` as [`Self::read`] does.
    ///
    /// That needs a moment without a commit. If there is none, this pauses the commits until it has succeeded.
    pub(crate) async fn read_with_offsets(
        cluster: &impl Cluster,
    ) -> Result<Option<(Self, OffsetsByTopic)>, Status> {
        let Some(boundary) = Self::read(cluster).await? else { return Ok(None) };
        if let Some(offsets) = boundary.matching_offsets(cluster).await? {
            return Ok(Some((boundary, offsets)));
        }
        let result = Self::read_paused(cluster).await;
        // If this fails, the pause ends by itself.
        let _ = Self::request(cluster, Some(0)).await;
        result.map(Some)
    }

    /// Like [`Self::read_with_offsets`], but pauses the commits first. The caller must resume them.
    async fn read_paused(cluster: &impl Cluster) -> Result<(Self, OffsetsByTopic), Status> {
        for attempt in 1..OFFSET_ATTEMPTS {
            let boundary = Self::request(cluster, Some(attempt * PAUSE_STEP_MS)).await?;
            if let Some(offsets) = boundary.matching_offsets(cluster).await? {
                return Ok((boundary, offsets));
            }
        }
        Err(Status::unavailable(format!(
            "transactions have committed during each of {OFFSET_ATTEMPTS} attempts to read the offsets of consumer groups; \
             check that all subscription-position nodes are reachable, and run the backup again"
        )))
    }

    /// Lists the offsets. Returns `None` if they may lack a transaction of this boundary, or have a later one.
    async fn matching_offsets(&self, cluster: &impl Cluster) -> Result<Option<OffsetsByTopic>, Status> {
        let (offsets, pending) = all_offsets(cluster).await?;
        if pending.into_iter().any(|number| self.contains(number)) {
            sleep(PENDING_WAIT).await;
            return Ok(None);
        }
        Ok((!self.is_outdated(cluster).await?).then_some(offsets))
    }

    /// Returns whether the transaction with this number had ended.
    pub(crate) fn contains(&self, number: u64) -> bool {
        let number = TransactionNumber(number);
        self.coordinators.get(usize::from(number.coordinator().number)).is_some_and(|coordinator| {
            number.index() <= coordinator.last_index && !coordinator.unfinished.contains(&number.index())
        })
    }

    /// Returns whether a transaction may have committed since the boundary was read.
    pub(crate) async fn is_outdated(&self, cluster: &impl Cluster) -> Result<bool, Status> {
        let later = Self::request(cluster, None).await?.coordinators;
        Ok(later.len() != self.coordinators.len()
            || later
                .iter()
                .zip(&self.coordinators)
                .any(|(later, own)| later.last_commit_index > own.last_index))
    }

    async fn request(cluster: &impl Cluster, pause_commits_ms: Option<u32>) -> Result<Self, Status> {
        let request = v1::GetTransactionBoundaryRequest { pause_commits_ms };
        let response = cluster.call(backup_service::GET_TRANSACTION_BOUNDARY, request).await?;
        let mut coordinators = Vec::new();
        for v1::CoordinatorBoundary { last_index, last_commit_index, unfinished: differences } in
            response.coordinators
        {
            let (mut unfinished, mut index) = (BTreeSet::new(), 0_u64);
            for difference in differences {
                index = index.saturating_add(difference);
                unfinished.insert(index);
            }
            coordinators.push(Coordinator { last_index, last_commit_index, unfinished });
        }
        Ok(Self { coordinators })
    }
}

/// Returns the last ID of a partition up to which all transactions have ended. Every later boundary contains those.
pub(crate) fn last_stable_id(range: &v1::GetTopicRangeResponse) -> u64 {
    range.open_from.checked_sub(1).map_or(range.last_id, |id| id.min(range.last_id))
}

/// Returns the offsets, and the numbers of the transactions that have pending ones.
async fn all_offsets(cluster: &impl Cluster) -> Result<(OffsetsByTopic, Vec<u64>), Status> {
    let (mut offsets, mut pending, mut page_token) = (OffsetsByTopic::new(), Vec::new(), String::new());
    loop {
        let request = v1::ListSavedOffsetsRequest { topic: None, page_token, all_topics: true };
        let page = cluster.call(backup_service::LIST_SAVED_OFFSETS, request).await?;
        for (topic_id, saved) in page.topic_ids.into_iter().zip(page.consumer_groups) {
            offsets.entry(topic_id).or_default().push(saved);
        }
        pending.extend(page.pending_transactions);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok((offsets, pending));
        }
    }
}
