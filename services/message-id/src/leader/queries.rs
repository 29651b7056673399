//! Lets request handlers read the leader state of a group, which that group's driver owns.

use std::collections::BTreeMap;

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use trunkline_ordering::group::{EntryTime, GroupState, Leader};

use crate::groups::member::Member;

/// Maximum number of queries that wait for a group's driver. A store runs one compaction and few uploads at a time.
pub(super) const QUERIES_MAX: usize = 256;

/// The inputs of a leader's decision.
pub(crate) struct LeaderView<'a> {
    pub(crate) leader: &'a Leader,
    pub(crate) state: &'a GroupState,
    /// The version of the cluster map from which the leader's replicas were computed.
    pub(crate) map_version: u64,
    pub(crate) time: EntryTime,
}

/// A function that the driver calls, or drops if this node cannot propose now.
pub(crate) type Query = Box<dyn FnOnce(LeaderView<'_>) + Send>;

/// The queue of each group's driver, by group number.
#[derive(Clone, Default)]
pub(crate) struct LeaderQueries(BTreeMap<u16, mpsc::Sender<Query>>);

impl LeaderQueries {
    pub(crate) fn add(&mut self, member: &Member, queue: mpsc::Sender<Query>) {
        self.0.insert(member.number(), queue);
    }

    /// Returns the result of `query` in the driver of `member`. Returns `None` if this node cannot propose now, if the queue is
    /// full, or at the deadline.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        member: &Member,
        deadline: Instant,
        query: impl FnOnce(LeaderView<'_>) -> T + Send + 'static,
    ) -> Option<T> {
        let (reply, result) = oneshot::channel();
        let query: Query = Box::new(move |view| drop(reply.send(query(view))));
        self.0[&member.number()].try_send(query).ok()?;
        timeout_at(deadline, result).await.ok()?.ok()
    }
}
