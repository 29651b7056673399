//! Takes each due partition through an upload and its commit.
//!
//! **Invariant**: the uploader never deletes an object. After a timeout, it cannot know whether its upload is committed.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use trunkline_rpc::Backoff;
use trunkline_types::limits::DEADLINE_DEFAULT;
use trunkline_types::{MessageId, MutexExt as _, TopicId};

use crate::archive::context::ArchiveContext;
use crate::archive::disk::{DiskSpace, shares_the_disk};
use crate::archive::error::UploadError;
use crate::archive::group::{self, Upload, has_same_locations};
use crate::archive::limits::NEW_OBJECTS_MAX;
use crate::archive::policy::{Policy, ShortDisk};
use crate::archive::turns::{Observed, Outcome, Turns};
use crate::archive::upload::{self, Plan};
use crate::archive::{ages, partitions};
use crate::mailbox::input::LocalPartition;

/// The pause of a task after a failed turn. It limits the calls while thousands of partitions fail for the same reason.
const FAILURE_PAUSE: Duration = Duration::from_millis(250);
/// The pause grows to this while a location or a group's leader is unreachable.
const OUTAGE_PAUSE_MAX: Duration = Duration::from_secs(10);
/// The pauses between the proposals of one upload, and their number. Together they outlast an election.
const PROPOSAL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
const PROPOSALS_MAX: u32 = 12;
/// How often a task checks whether this store has applied a commit.
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state that one worker's scan and its upload tasks share.
pub(super) struct Uploader {
    pub(super) context: Arc<ArchiveContext>,
    turns: Mutex<Turns>,
    /// Notified when a partition may be ready for its turn.
    changed: Notify,
    /// The number of partitions in the last scan.
    partitions: AtomicU64,
}

/// Starts the upload tasks of one worker. They wait for the results of a scan.
pub(super) fn start(context: &Arc<ArchiveContext>) -> Arc<Uploader> {
    let ctx = &context.rpc.ctx;
    let uploader = Arc::new(Uploader {
        context: context.clone(),
        turns: Mutex::new(Turns::new(ctx.identity.node, context.options.takeover_delay)),
        changed: Notify::new(),
        partitions: AtomicU64::new(0),
    });
    for _ in 0..NEW_OBJECTS_MAX {
        ctx.process.spawn_balanced("store-archive-upload", uploader.clone().take_turns());
    }
    uploader
}

impl Uploader {
    /// Takes a page of a scan. See [`Turns::observe`].
    pub(super) fn observe(
        &self,
        ids: (Bound<TopicId>, Bound<TopicId>),
        scanned: &BTreeMap<TopicId, Observed>,
    ) {
        self.turns.locked().observe(ids, scanned, Instant::now());
        if scanned.values().any(|observed| observed.due_bytes > 0) {
            self.changed.notify_one();
        }
    }

    /// Takes the number of partitions in a scan, and the time until the next one starts.
    pub(super) fn on_scanned(&self, partitions: u64, scan_time: Duration) {
        self.partitions.store(partitions, Ordering::Relaxed);
        self.turns.locked().set_conditions(self.short_disk().is_some(), scan_time);
    }

    /// Returns the state of the disk, if it is short and archiving can relieve it.
    pub(super) fn short_disk(&self) -> Option<ShortDisk> {
        let (rpc, options) = (&self.context.rpc, &self.context.options);
        let space = Some(DiskSpace::of(&*rpc.storage)).filter(|space| space.is_short(options))?;
        let map = Some(rpc.ctx.map()).filter(|map| !shares_the_disk(map.archive.values()))?;
        let workers = u64::from(map.store_worker_count());
        Some(ShortDisk {
            free_bytes: space.free_bytes,
            is_nearly_full: space.is_nearly_full(options),
            partitions: self.partitions.load(Ordering::Relaxed) * workers,
        })
    }

    async fn take_turns(self: Arc<Self>) {
        let mut outage = Backoff::new(FAILURE_PAUSE * 2, OUTAGE_PAUSE_MAX);
        loop {
            let next = self.turns.locked().start(Instant::now());
            let Some(topic) = next else {
                self.changed.notified().await;
                continue;
            };
            self.changed.notify_one();
            let result = Box::pin(self.take_turn(topic)).await;
            self.turns.locked().finish(topic, *result.as_ref().unwrap_or(&Outcome::Failed), Instant::now());
            let Err(error) = result else {
                outage.reset();
                continue;
            };
            match error {
                UploadError::Store(_) => tracing::info!(%topic, %error, "failed to archive a partition"),
                _ => tracing::debug!(%topic, %error, "failed to archive a partition"),
            }
            match error {
                UploadError::Store(_) | UploadError::Refused | UploadError::Overtaken => {
                    sleep(FAILURE_PAUSE).await
                }
                _ => outage.wait(&self.context.rpc.ctx.process).await,
            }
        }
    }

    async fn take_turn(&self, topic: TopicId) -> Result<Outcome, UploadError> {
        let (context, metrics) = (&*self.context, &self.context.metrics);
        let Some(plan) = self.plan(topic).await? else { return Ok(Outcome::Outdated) };
        let map = context.rpc.ctx.map();
        let attempt = async { self.commit(topic, upload::write_local(context, &plan).await?).await };
        match attempt.await {
            Ok(end) => {
                metrics.committed.inc();
                tracing::debug!(%topic, from = %plan.from, %end, "archived messages");
                self.wait_for_serial(topic, plan.serial + 1).await;
                Ok(Outcome::Committed(end))
            }
            Err(UploadError::Overtaken) => {
                metrics.overtaken.inc();
                let archived_below = partitions::get(&context.rpc, topic).await?.archived_below();
                if archived_below > plan.from {
                    Ok(Outcome::Lost(archived_below))
                } else if !has_same_locations(&map, &context.rpc.ctx.map()) {
                    Ok(Outcome::Outdated)
                } else {
                    // Retention can be faster than the uploads, so the next one follows a pause.
                    Err(UploadError::Overtaken)
                }
            }
            Err(error) => {
                metrics.failed.inc();
                Err(error)
            }
        }
    }

    /// Applies the policy to the partition's current state, and asks the group. Returns `None` if nothing is due.
    async fn plan(&self, topic: TopicId) -> Result<Option<Plan>, UploadError> {
        let (context, rpc) = (&*self.context, &self.context.rpc);
        let partition = partitions::get(rpc, topic).await?;
        let Some(policy) = Policy::new(&context.options, &partition, self.short_disk()) else {
            return Ok(None);
        };
        ages::flush(rpc).await?;
        let ages = ages::read(rpc, &partition, &policy).await?;
        let due = |permitted_below| policy.due(Some(&ages), permitted_below, rpc.ctx.process.wall_clock_ms());
        if due(MessageId::MAX).is_none() {
            return Ok(None);
        }
        let answer = group::ask(context, topic).await?;
        if answer.state.next_serial != partition.next_serial {
            return Ok(None);
        }
        let due = due(answer.below_max).filter(|due| due.below > answer.from).ok_or(UploadError::Refused)?;
        Ok(Some(Plan {
            topic,
            serial: answer.state.next_serial,
            from: answer.from,
            below_max: answer.below_max.min(partition.ids.end),
            due,
            time_max: Turns::upload_time_max(context.options.takeover_delay),
        }))
    }

    /// Proposes `upload` until it is committed or cannot be, because writing it again would leave its objects as garbage. Returns
    /// the ID after its last message.
    async fn commit(&self, topic: TopicId, mut upload: Upload) -> Result<MessageId, UploadError> {
        let (context, ctx) = (&*self.context, &self.context.rpc.ctx);
        let last = *upload.objects.last().expect("an upload has an object");
        let (mut backoff, mut failure) = (PROPOSAL_BACKOFF, UploadError::Refused);
        for _ in 0..PROPOSALS_MAX {
            match group::propose(context, topic, &upload).await {
                Ok(answer) if answer.committed => return Ok(last.end),
                Ok(answer) if answer.state.next_serial > upload.serial => {
                    // An earlier proposal, whose response was lost, may have used the serial.
                    let partition = self.wait_for_serial(topic, answer.state.next_serial).await;
                    let is_own = partition.is_some_and(|partition| partition.last_object == Some(last));
                    return if is_own { Ok(last.end) } else { Err(UploadError::Overtaken) };
                }
                Ok(answer) => {
                    upload.objects.retain(|object| object.end > answer.from);
                    if upload.objects.is_empty() || !has_same_locations(&upload.map, &ctx.map()) {
                        return Err(UploadError::Overtaken);
                    }
                    failure = UploadError::Refused;
                }
                Err(error @ UploadError::Store(_)) => return Err(error),
                Err(error) => failure = error,
            }
            backoff.wait(&ctx.process).await;
        }
        Err(failure)
    }

    /// Returns the partition's state once this store has applied the entries before `serial`, or `None` if that takes too long.
    async fn wait_for_serial(&self, topic: TopicId, serial: u64) -> Option<LocalPartition> {
        let deadline = Instant::now() + DEADLINE_DEFAULT;
        while Instant::now() < deadline {
            let partition = partitions::get(&self.context.rpc, topic).await.ok()?;
            if partition.next_serial >= serial {
                return Some(partition);
            }
            sleep(APPLY_POLL_INTERVAL).await;
        }
        None
    }
}
