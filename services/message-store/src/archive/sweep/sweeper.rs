//! Runs the passes of one worker.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use trunkline_placement::role;
use trunkline_types::archive::{ArchivedObject, ObjectName};
use trunkline_types::{Bucket, BucketRole, ClusterMap, TopicId};

use super::abandoned::AbandonedUploads;
use super::error::SweepError;
use super::listing::{Findings, Listing, Rows};
use super::metrics::{SweepMetrics, set_seconds};
use super::schedule::{Outcome, RETRY_DELAY, Schedule};
use super::verdict::Verdict;
use super::view::{self, Events};
use super::{peers, repair};
use crate::archive::context::ArchiveContext;
use crate::archive::error::UploadError;
use crate::archive::group::{self, Upload};
use crate::objects::locations::{Location, ReadError};
use crate::objects::marker::{self, MarkerError};
use crate::rpc_context::RpcContext;

/// The minimum number of passes per erasure deadline.
const PASSES_PER_DEADLINE: u32 = 4;
/// An upload counts as abandoned after this many times `takeover-delay`, by when another replica would have repeated it.
const ABANDONED_AFTER_DELAYS: u32 = 2;
/// The number of objects that one sweep of a bucket copies, before the other buckets have their turn.
const COPIES_MAX: usize = 256;
const CONCURRENT_COPIES: usize = 8;
/// A pass verifies one block for this many objects of a bucket, and at least one.
const OBJECTS_PER_SAMPLE: usize = 32;

/// The part of the cluster map on which a worker's passes depend. They start over when it changes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Scope {
    cutover: u64,
    url: String,
    /// The worker's buckets of which this store is a replica or a learner.
    buckets: BTreeSet<Bucket>,
}

impl Scope {
    /// Returns `None` if the store's datacenter has no location.
    fn of(rpc: &RpcContext, map: &ClusterMap) -> Option<Self> {
        let me = &rpc.ctx.identity;
        let url = map.archive.get(&me.datacenter)?.url.clone();
        let is_own = |bucket: &Bucket| {
            map.store_worker(*bucket) == rpc.handle.worker
                && role(map, me.node, *bucket).is_some_and(|role| role != BucketRole::Leaver)
        };
        let all = (0..map.buckets).filter_map(|number| u16::try_from(number).ok()).map(Bucket);
        Some(Self { cutover: map.cutover, url, buckets: all.filter(is_own).collect() })
    }
}

/// The state of an object that this datacenter's location lacks, or has damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Damage {
    /// A read has reported it.
    Reported,
    /// The latest repair has found it intact in no location.
    Lost,
}

/// The passes under one [`Scope`].
struct Passes {
    schedule: Schedule,
    cutover: u64,
    /// The value of `filled_in` while all buckets are filled.
    map_version: u64,
    location: Arc<Location>,
    /// Since when the location has had no marker.
    marker_missing_since: Option<Instant>,
}

/// The task that sweeps the buckets of one worker.
pub(super) struct Sweeper {
    context: Arc<ArchiveContext>,
    metrics: SweepMetrics,
    interval: Duration,
    /// Each sweep of a bucket removes the objects that have no row, so this has at most one entry per row.
    damaged: BTreeMap<ObjectName, Damage>,
    /// The number of objects of unknown topics, for the buckets that have any.
    unknown: BTreeMap<Bucket, u64>,
    abandoned: AbandonedUploads,
}

impl Sweeper {
    pub(super) fn new(context: Arc<ArchiveContext>, metrics: SweepMetrics) -> Self {
        // The upper limit keeps sums of times from overflowing.
        let share = (context.rpc.locations.erasure_deadline() / PASSES_PER_DEADLINE)
            .clamp(RETRY_DELAY, Duration::from_secs(u32::MAX.into()));
        let abandoned_after = context.options.takeover_delay.saturating_mul(ABANDONED_AFTER_DELAYS);
        Self {
            interval: context.options.sweep_interval.min(share),
            abandoned: AbandonedUploads::new(abandoned_after, share),
            damaged: BTreeMap::new(),
            unknown: BTreeMap::new(),
            context,
            metrics,
        }
    }

    pub(super) async fn run(mut self) {
        let rpc = self.context.rpc.clone();
        let mut maps = rpc.ctx.map.clone();
        loop {
            let map = maps.borrow_and_update().clone();
            let scope = Scope::of(&rpc, &map);
            tokio::select! {
                biased;
                changed = scope_changed(&rpc, &mut maps, map.version, &scope) => if changed.is_err() { return },
                never = Box::pin(self.run_passes(map.version, scope.clone())) => match never {},
            }
        }
    }

    async fn run_passes(&mut self, map_version: u64, scope: Option<Scope>) -> Infallible {
        let Some(Scope { cutover, url, buckets }) = scope else { return std::future::pending().await };
        self.damaged.retain(|name, _| buckets.contains(&name.topic.bucket()));
        self.unknown.clear();
        let context = self.context.clone();
        let rpc = &context.rpc;
        let open = || rpc.locations.open(&rpc.ctx.identity.datacenter, &url);
        let schedule = Schedule::new(buckets, self.interval, Instant::now());
        let mut passes =
            Passes { schedule, cutover, map_version, location: open(), marker_missing_since: None };
        // Every store of the datacenter thus notices an emptied location before one of them restores the marker.
        let check_interval = (context.options.takeover_delay / 2).min(self.interval).max(RETRY_DELAY);
        let mut retry_delay = RETRY_DELAY;
        loop {
            // An earlier attempt to open it may have failed.
            passes.location = open();
            if let Err(error) = self.step(&mut passes).await {
                tracing::debug!(%error, location = %passes.location, "cannot sweep the archive location");
                self.publish(&passes);
                sleep(retry_delay).await;
                retry_delay = (retry_delay * 2).min(check_interval);
                continue;
            }
            self.publish(&passes);
            retry_delay = RETRY_DELAY;
            let due_at = passes.schedule.next_due().min(Instant::now() + check_interval);
            let due_at = self.abandoned.next_due().map_or(due_at, |at| at.min(due_at));
            let map = rpc.ctx.map();
            let is_own = |name: &ObjectName| map.store_worker(name.topic.bucket()) == rpc.handle.worker;
            let reported = timeout_at(due_at, rpc.locations.take_damaged(is_own)).await;
            for name in reported.unwrap_or_default() {
                let bucket = name.topic.bucket();
                if passes.schedule.has(bucket) && !self.damaged.contains_key(&name) {
                    self.damaged.insert(name, Damage::Reported);
                    passes.schedule.request(bucket, Instant::now() + RETRY_DELAY);
                }
            }
        }
    }

    /// Does all work that is due.
    async fn step(&mut self, passes: &mut Passes) -> Result<(), SweepError> {
        self.check_marker(passes).await?;
        let context = self.context.clone();
        let rpc = &context.rpc;
        for (topic, serial) in self.abandoned.take_due(Instant::now()) {
            if let Err(error) = self.use_up_serial(topic, serial).await {
                tracing::debug!(%error, %topic, "failed to use up the serial of an abandoned upload");
            }
        }
        let mut due = passes.schedule.due(Instant::now());
        // A store that restarts more often than a pass takes must still reach every bucket.
        let Some(first) = repair::random_below(rpc, due.len()) else { return Ok(()) };
        due.rotate_left(first);
        // The partitions are listed after this check, so they include all whose objects were uploaded under older maps.
        let mut current = Vec::new();
        for bucket in due {
            match view::of_bucket(rpc, bucket, BTreeSet::new(), Events::Staged).await {
                Ok(view) if view.cutover >= passes.cutover => current.push(bucket),
                _ => _ = passes.schedule.record(bucket, Outcome::Stalled, Instant::now()),
            }
        }
        let mut topics: BTreeMap<Bucket, BTreeSet<TopicId>> = BTreeMap::new();
        for partition in view::archived_partitions(rpc).await? {
            topics.entry(partition.topic.bucket()).or_default().insert(partition.topic);
        }
        for bucket in current {
            self.check_marker(passes).await?;
            let swept = self.sweep_bucket(passes, bucket, topics.remove(&bucket).unwrap_or_default()).await;
            let outcome = swept.as_ref().map_or(Outcome::Stalled, |outcome| *outcome);
            let has_ended_pass = passes.schedule.record(bucket, outcome, Instant::now());
            self.metrics.passes.inc_by(has_ended_pass.into());
            self.publish(passes);
            match swept {
                // The other buckets would each wait for the same timeout.
                Err(error @ SweepError::Request(_)) => return Err(error),
                Err(error) => tracing::debug!(%error, bucket = bucket.0, "failed to sweep a bucket"),
                Ok(_) => {}
            }
        }
        Ok(())
    }

    /// Fails unless the location has the cluster's marker. Restores one that has been missing for `takeover-delay`, if that is safe.
    async fn check_marker(&self, passes: &mut Passes) -> Result<(), SweepError> {
        let rpc = &self.context.rpc;
        match marker::verify(&rpc.locations, &passes.location).await {
            Err(MarkerError::Missing) => {}
            result => {
                passes.marker_missing_since.take_if(|_| result.is_ok());
                return Ok(result?);
            }
        }
        let since = *passes.marker_missing_since.get_or_insert_with(Instant::now);
        passes.schedule.restart(since);
        self.publish(passes);
        let is_due = since.elapsed() >= self.context.options.takeover_delay;
        if is_due && repair::restore_marker(rpc, &passes.location).await? {
            return Ok(());
        }
        Err(MarkerError::Missing.into())
    }

    /// Sweeps a bucket, whose partitions with archived messages are `topics`.
    ///
    /// If a store before this one in the datacenter is able to, this one only repairs the objects that its own reads have reported.
    /// It still lists the bucket until it has found it filled.
    async fn sweep_bucket(
        &mut self,
        passes: &mut Passes,
        bucket: Bucket,
        topics: BTreeSet<TopicId>,
    ) -> Result<Outcome, SweepError> {
        let (context, location) = (self.context.clone(), passes.location.clone());
        let rpc = &context.rpc;
        let is_first = peers::is_first_able(rpc, bucket).await;
        let (rows, has_all_rows) = read_rows(rpc, bucket, topics).await?;
        self.damaged.retain(|name, _| name.topic.bucket() != bucket || rows.contains_key(name));
        let mut findings = Findings::default();
        // A failure is reported until a request of the same kind succeeds.
        let has_failure = location.failure().is_some();
        if is_first || has_failure || !passes.schedule.is_filled(bucket) {
            let listing =
                Listing { rpc, metrics: &self.metrics, location: &location, bucket, deletes: is_first };
            findings = listing.compare(&rows).await?;
        }
        self.note(bucket, &findings).await?;

        let mut lacking = findings.missing;
        let damaged = self.damaged.keys().filter_map(|name| rows.get_key_value(name));
        lacking.extend(damaged.map(|(name, row)| (*name, *row)));
        passes.schedule.set_filled(bucket, has_all_rows && lacking.is_empty());
        self.publish(passes);
        let own =
            lacking.keys().filter(|name| is_first || self.damaged.contains_key(*name)).copied().collect();
        let repaired = self.repair(&location, bucket, &rows, own).await?;
        let is_filled = has_all_rows && repaired == lacking.len();
        passes.schedule.set_filled(bucket, is_filled);

        if !is_filled || findings.has_garbage {
            return Ok(if repaired > 0 { Outcome::Advanced } else { Outcome::Stalled });
        }
        if has_failure {
            // The sibling may have made the deletion that has failed here, so no other may follow for a long time.
            location.delete(Vec::new()).await?;
        }
        if is_first && passes.schedule.needs_sample(bucket) {
            self.sample(&rows).await;
        }
        Ok(Outcome::Finished)
    }

    /// Remembers the unknown and the uncommitted objects of a listing.
    async fn note(&mut self, bucket: Bucket, findings: &Findings) -> Result<(), SweepError> {
        let (before, unknown) = (self.unknown.remove(&bucket), findings.unknown.values().sum());
        self.unknown.extend((unknown > 0).then_some((bucket, unknown)));
        // A single listing can be ahead of the store's events.
        if before == Some(unknown) {
            let parent = ObjectName::bucket_folder(self.context.rpc.locations.cluster(), bucket);
            for (topic, objects) in &findings.unknown {
                let folder = format!("{parent}/{:016x}", topic.0);
                tracing::warn!(folder, objects, "the archive location has objects of an unknown topic");
            }
        }
        if !findings.uncommitted.is_empty() {
            let topics = findings.uncommitted.keys().copied().collect();
            for (topic, archive) in
                view::of_bucket(&self.context.rpc, bucket, topics, Events::Staged).await?.archives
            {
                self.abandoned.observe(
                    topic,
                    findings.uncommitted[&topic],
                    archive.state().below,
                    Instant::now(),
                );
            }
        }
        Ok(())
    }

    /// Copies up to [`COPIES_MAX`] of `names` to `location`. Returns how many it no longer lacks.
    async fn repair(
        &mut self,
        location: &Location,
        bucket: Bucket,
        rows: &Rows,
        mut names: Vec<ObjectName>,
    ) -> Result<usize, SweepError> {
        let context = self.context.clone();
        // Objects that keep failing must not hold up the others.
        let first = repair::random_below(&context.rpc, names.len()).unwrap_or(0);
        names.rotate_left(first);
        names.sort_by_key(|name| self.damaged.get(name) == Some(&Damage::Lost));
        names.truncate(COPIES_MAX);
        let mut repaired = 0;
        for chunk in names.chunks(CONCURRENT_COPIES) {
            let copies = Vec::from_iter(chunk.iter().map(|name| self.copy(location, bucket, *name)));
            let (results, mut failures) = (join_all(copies).await, 0);
            // The reads of the copies have reported the same damage again.
            drop(context.rpc.locations.take_damaged(|name| chunk.contains(name)).now_or_never());
            for (name, result) in chunk.iter().zip(results) {
                match result {
                    Ok(()) => {
                        self.damaged.remove(name);
                        repaired += 1;
                    }
                    Err(SweepError::Read(error @ ReadError::Lost(..))) => {
                        if self.damaged.insert(*name, Damage::Lost) != Some(Damage::Lost) {
                            let (first_id, last_id) = (rows.get(name).map(|row| row.first.0), name.last.0);
                            tracing::error!(%error, first_id, last_id, "an archived object cannot be repaired");
                        }
                    }
                    Err(error) => {
                        tracing::debug!(%error, "failed to repair an archived object");
                        failures += 1;
                    }
                }
            }
            if failures == chunk.len() {
                break;
            }
        }
        Ok(repaired)
    }

    /// Copies one object, unless it has become garbage.
    async fn copy(&self, location: &Location, bucket: Bucket, name: ObjectName) -> Result<(), SweepError> {
        let Some(object) = self.needed_row(bucket, name).await? else { return Ok(()) };
        match repair::copy(&self.context, location, name, object).await {
            Ok(()) => {
                self.metrics.repaired.inc();
                self.metrics.repaired_bytes.inc_by(object.bytes);
                Ok(())
            }
            // The other datacenters may have deleted it meanwhile.
            Err(error) => self.needed_row(bucket, name).await?.map_or(Ok(()), |_| Err(error)),
        }
    }

    async fn needed_row(
        &self,
        bucket: Bucket,
        name: ObjectName,
    ) -> Result<Option<ArchivedObject>, SweepError> {
        let verdicts = view::judge(&self.context.rpc, bucket, &[name], Events::Staged).await?;
        Ok(if let [Verdict::Needed(row)] = verdicts[..] { Some(row) } else { None })
    }

    /// Verifies random blocks of a bucket's objects.
    async fn sample(&self, rows: &Rows) {
        let rows = Vec::from_iter(rows);
        for candidates in rows.chunks(OBJECTS_PER_SAMPLE) {
            let (name, row) =
                candidates[repair::random_below(&self.context.rpc, candidates.len()).unwrap_or(0)];
            match repair::sample(&self.context, *name, *row).await {
                Ok(()) | Err(ReadError::Lost(..)) => _ = self.metrics.verified.inc(),
                Err(error) => return tracing::debug!(%error, "failed to verify a sample of archived objects"),
            }
        }
    }

    /// Commits an empty entry with `serial`, unless this store knows it to be used up.
    async fn use_up_serial(&self, topic: TopicId, serial: u64) -> Result<(), UploadError> {
        let rpc = &self.context.rpc;
        let view = view::of_bucket(rpc, topic.bucket(), [topic].into(), Events::Staged).await?;
        if view.archives.get(&topic).is_some_and(|archive| archive.state().next_serial == serial) {
            let empty = Upload { map: rpc.ctx.map(), serial, objects: Vec::new(), replaces_first: false };
            let answer = group::propose(&self.context, topic, &empty).await?;
            self.metrics.abandoned.inc_by(answer.committed.into());
        }
        Ok(())
    }

    fn publish(&self, passes: &Passes) {
        let status = &self.context.status;
        status.set_filled_in(if passes.schedule.are_all_filled() { passes.map_version } else { 0 });
        status.set_damaged_objects(
            self.damaged.values().filter(|damage| **damage == Damage::Lost).count() as u64
        );
        self.metrics.unknown.set(i64::try_from(self.unknown.values().sum::<u64>()).unwrap_or(i64::MAX));
        set_seconds(&self.metrics.pending_age, passes.schedule.pending_age(Instant::now()));
    }
}

/// Returns the rows of `topics`, and whether they cover all archived IDs.
async fn read_rows(
    rpc: &RpcContext,
    bucket: Bucket,
    topics: BTreeSet<TopicId>,
) -> Result<(Rows, bool), SweepError> {
    let archives = view::of_bucket(rpc, bucket, topics, Events::Staged).await?.archives;
    let mut rows = Rows::new();
    for (&topic, archive) in &archives {
        rows.extend(archive.objects().iter().map(|object| (object.name(topic), *object)));
    }
    Ok((rows, archives.values().all(|archive| archive.is_complete())))
}

/// Waits for a map whose scope differs from `scope`, that of the map `version`. Fails when the node stops.
async fn scope_changed(
    rpc: &RpcContext,
    maps: &mut watch::Receiver<Arc<ClusterMap>>,
    version: u64,
    scope: &Option<Scope>,
) -> Result<(), watch::error::RecvError> {
    loop {
        maps.changed().await?;
        let map = maps.borrow_and_update().clone();
        if map.version != version && Scope::of(rpc, &map) != *scope {
            return Ok(());
        }
    }
}
