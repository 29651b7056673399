//! Streams the order events of one group to a store, in log order, as soon as they are applied on this voter.

use std::sync::Arc;

use tokio::time::{Instant, sleep, sleep_until};
use trunkline_ordering::group::{Fact, Since, State};
use trunkline_ports::process::failure_timeout;
use trunkline_types::limits::{FACTS_MESSAGE_RUNS_MAX, HEARTBEAT_INTERVAL};
use trunkline_types::{Bucket, ClusterMap, NodeId};
use trunkline_wire::Status;
use trunkline_wire::internal::{
    self, AppliedHash, Behind, CheckpointCompared, Facts, GroupCursor, session_response::What,
};

use crate::convert::{facts_at, told};
use crate::member::Member;
use crate::words::Words;

/// Sends the events of `member`'s group to `store`, starting at `cursor`. Runs for the lifetime of the
/// session, and returns only with an error.
pub(crate) async fn pump(
    member: Arc<Member>,
    map: Arc<ClusterMap>,
    store: NodeId,
    cursor: GroupCursor,
    words: Words,
) -> Result<(), Status> {
    let shape = member.read(State::shape);
    let held =
        shape.own_buckets().filter(|bucket| trunkline_placement::holds(&map, store, *bucket)).collect();
    Pump {
        group: member.id().to_u32(),
        member,
        held,
        next: cursor.facts_from,
        words,
        told_at: Instant::now(),
    }
    .run(store, cursor.checkpoint)
    .await
}

/// The state of one group's event stream to one store.
struct Pump {
    group: u32,
    member: Arc<Member>,
    /// The group's buckets of which the store is a replica, in ascending order.
    held: Vec<Bucket>,
    /// The first log index whose events have not been sent yet.
    next: u64,
    words: Words,
    told_at: Instant,
}

impl Pump {
    async fn run(mut self, store: NodeId, checkpoint: Option<AppliedHash>) -> Result<(), Status> {
        if let Some(checkpoint) = checkpoint
            && let Some(matches) = self.compare(checkpoint).await
        {
            self.words.say(What::Compared(CheckpointCompared { group: self.group, matches })).await?;
            if !matches {
                let (group, index) = (self.member.id(), checkpoint.index);
                tracing::error!(%group, %store, index, "a store's order differs from this voter's");
                return std::future::pending().await;
            }
        }
        let mut applied = self.member.view.applied.clone();
        // Wait until this voter has caught up with the store. Otherwise it would announce logs as open that
        // the store knows to be closed.
        let reached = applied.wait_for(|applied| *applied + 1 >= self.next).await.is_ok();
        if !reached {
            return std::future::pending().await;
        }
        self.tell_numbers().await?;
        // The last applied index that was announced to the store.
        let mut told = self.next.saturating_sub(1);
        loop {
            let now = *applied.borrow_and_update();
            let (at, upto) = match self.member.read(|state| state.facts_since(self.next)) {
                Since::Facts { at, upto } => (at, upto),
                Since::Gone { from } => return self.behind(from).await,
            };
            self.next = upto + 1;
            let at: Vec<internal::FactsAt> =
                at.iter().filter_map(|at| facts_at(at, |bucket| self.holds(bucket))).collect();
            let due = self.told_at + HEARTBEAT_INTERVAL;
            if !at.is_empty() || (upto > told && Instant::now() >= due) {
                self.tell(at, upto).await?;
                told = upto;
            }
            if upto < now {
                continue;
            }
            tokio::select! {
                biased;
                changed = applied.changed() => if changed.is_err() { std::future::pending::<()>().await },
                () = sleep_until(self.told_at + HEARTBEAT_INTERVAL), if upto > told => {}
            }
        }
    }

    /// Returns whether the store has the same history as this voter, or `None` if this voter cannot determine
    /// that.
    async fn compare(&self, checkpoint: AppliedHash) -> Option<bool> {
        let group = &self.member.group;
        while *group.applied().borrow() < checkpoint.index {
            match group.confirm(Instant::now() + failure_timeout()).await {
                // The store has applied an entry that the whole group no longer has.
                Ok(committed) if committed < checkpoint.index => return Some(false),
                Ok(_) => break,
                Err(_) => sleep(HEARTBEAT_INTERVAL).await,
            }
        }
        let own = group.applied_hash(checkpoint.index).filter(|_| !group.has_diverged());
        own.map(|own| own == checkpoint.hash)
    }

    /// Sends the mapping from log numbers to log IDs, which must precede the events that use those numbers.
    async fn tell_numbers(&mut self) -> Result<(), Status> {
        let numbers = self.member.read(|state| state.log_numbers(self.next));
        let concerned: Vec<Fact> = numbers
            .into_iter()
            .filter(|fact| fact.bucket().is_none_or(|bucket| self.holds(bucket)))
            .collect();
        for part in concerned.chunks(FACTS_MESSAGE_RUNS_MAX) {
            let facts = part.iter().map(told).collect();
            let at = vec![internal::FactsAt { index: 0, facts, order_time_ms: 0 }];
            self.tell(at, self.next.saturating_sub(1)).await?;
        }
        Ok(())
    }

    /// Sends `entries` with the applied index and its hash. Never completes if this voter has diverged.
    async fn tell(&mut self, at: Vec<internal::FactsAt>, applied: u64) -> Result<(), Status> {
        if self.member.group.has_diverged() {
            return std::future::pending().await;
        }
        self.told_at = Instant::now();
        let hash = self.member.group.applied_hash(applied).unwrap_or(0);
        self.words.say(What::Facts(Facts { group: self.group, at, applied, hash })).await
    }

    /// Notifies the store that the events it needs were dropped from the history, and never completes. The
    /// store must copy the index from another store and then open a new session.
    async fn behind(&self, facts_from: u64) -> Result<(), Status> {
        self.words.say(What::Behind(Behind { group: self.group, facts_from })).await?;
        std::future::pending().await
    }

    fn holds(&self, bucket: Bucket) -> bool {
        self.held.binary_search(&bucket).is_ok()
    }
}
