//! Finds the partitions that are due, and measures the backlog.
//!
//! Every replica scans all its partitions, a page at a time. A scan asks neither the ordering group nor a location, so its
//! backlog is the same whichever replica uploads, and whatever prevents that. It reads commit times from disk only for
//! partitions that are large enough, and only when their age can have made them due.
//!
//! Only a *full* scan examines the partitions with a long local retention. A *quick* scan just counts them. Every scan is full while
//! there is a backlog or the disk is short. Otherwise few are, so an idle partition costs almost nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use trunkline_rpc::process::next_multiple;
use trunkline_types::{MessageId, TopicId};

use crate::archive::ages::{self, CachedAges};
use crate::archive::partitions;
use crate::archive::policy::Policy;
use crate::archive::status::ScanTotals;
use crate::archive::turns::{Observed, Place};
use crate::archive::uploader::Uploader;
use crate::error::StoreError;
use crate::mailbox::input::{LocalPartition, PartitionFilter};

/// Scans start at multiples of this time.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between two full scans.
const FULL_SCAN_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The minimum number of full scans per `takeover-delay`. The first replica thus notices a partition before the next one takes over.
const FULL_SCANS_PER_TAKEOVER: u32 = 10;
/// The pause between two pages. A scan of 50,000 partitions takes 25 s.
const PAGE_INTERVAL: Duration = Duration::from_millis(250);
/// The number of partitions per page whose ages one scan reads from disk.
const AGE_READS_MAX: usize = 32;

struct Scanner {
    uploader: Arc<Uploader>,
    ages: BTreeMap<TopicId, CachedAges>,
    /// The worker's count of received bytes at the last page.
    received_bytes: Option<u64>,
    /// The time from which the next scan is a full one.
    full_scan_at: Instant,
}

/// Runs until the worker stops.
pub(super) async fn run(uploader: Arc<Uploader>) {
    let mut scanner = Scanner {
        uploader: uploader.clone(),
        ages: BTreeMap::new(),
        received_bytes: None,
        full_scan_at: Instant::now(),
    };
    loop {
        uploader.context.until_archiving().await;
        let started = Instant::now();
        let Ok(totals) = scanner.scan().await else { return };
        if totals.backlog_bytes > 0 {
            scanner.full_scan_at = started;
        }
        uploader.context.status.set_totals(totals);
        uploader.on_scanned(totals.partitions, started.elapsed() + SCAN_INTERVAL);
        sleep_until(next_multiple(SCAN_INTERVAL)).await;
    }
}

impl Scanner {
    async fn scan(&mut self) -> Result<ScanTotals, StoreError> {
        let uploader = self.uploader.clone();
        let (mut totals, mut from) = (ScanTotals::default(), TopicId(0));
        let (options, now) = (&uploader.context.options, Instant::now());
        let is_full_scan_due = now >= self.full_scan_at;
        if is_full_scan_due {
            let interval = options.takeover_delay / FULL_SCANS_PER_TAKEOVER;
            self.full_scan_at = now + interval.min(FULL_SCAN_INTERVAL_MAX);
        }
        loop {
            let is_full = is_full_scan_due || uploader.short_disk().is_some();
            let filter =
                PartitionFilter { bytes_min: options.object_bytes_min.0, with_long_retention: is_full };
            let page = partitions::list(&uploader.context.rpc, from, filter).await?;
            totals.partitions += page.count;
            totals.objects += page.objects;
            totals.archived_bytes = totals.archived_bytes.saturating_add(page.object_bytes);
            let before = self.received_bytes.replace(page.received_bytes);
            uploader
                .context
                .limits
                .add_received(before.map_or(0, |before| page.received_bytes.saturating_sub(before)));
            // A quick scan replaces an empty range, which keeps the cached ages and the turns of the partitions that it omits.
            let end = if is_full { page.next } else { Some(from) };
            let ids = (Bound::Included(from), end.map_or(Bound::Unbounded, Bound::Excluded));
            let observed = self.scan_page(ids, &page.partitions, &mut totals).await;
            uploader.observe(ids, &observed);
            let Some(next) = page.next else { return Ok(totals) };
            from = next;
            sleep(PAGE_INTERVAL).await;
        }
    }

    /// Adds the backlog of `partitions` to `totals`, and forgets the ages of the other partitions in the range `ids`. Returns those
    /// that can be due or have objects.
    async fn scan_page(
        &mut self,
        ids: (Bound<TopicId>, Bound<TopicId>),
        partitions: &[LocalPartition],
        totals: &mut ScanTotals,
    ) -> BTreeMap<TopicId, Observed> {
        let uploader = self.uploader.clone();
        let (context, disk) = (&uploader.context, uploader.short_disk());
        let policies =
            partitions.iter().map(|partition| (partition, Policy::new(&context.options, partition, disk)));
        let policies = Vec::from_iter(policies);
        let with_policy =
            policies.iter().filter_map(|(partition, policy)| Some((*partition, policy.as_ref()?)));
        let with_policy = Vec::from_iter(with_policy);
        let wanted = BTreeSet::from_iter(with_policy.iter().map(|(partition, _)| partition.topic));
        self.ages.extract_if(ids, |topic, _| !wanted.contains(topic)).for_each(drop);
        self.read_stale_ages(with_policy).await;

        let (ctx, mut observed) = (&context.rpc.ctx, BTreeMap::new());
        let (map, now_ms) = (ctx.map(), ctx.process.wall_clock_ms());
        for (partition, policy) in &policies {
            let due = policy.as_ref().and_then(|policy| {
                let ages = self.ages.get(&partition.topic).and_then(|cached| cached.get(partition, policy));
                policy.due(ages, MessageId::MAX, now_ms)
            });
            let due_bytes = due.map_or(0, |due| due.bytes);
            totals.backlog_bytes = totals.backlog_bytes.saturating_add(due_bytes);
            if (policy.is_some() || partition.last_object.is_some())
                && let Some(place) = Place::of(&map, partition.topic, ctx.identity.node)
            {
                observed.insert(
                    partition.topic,
                    Observed { place, archived_below: partition.archived_below(), due_bytes },
                );
            }
        }
        observed
    }

    /// Reads the stale ages that have been cached for longest. The others wait for the next scan, which is a full one.
    async fn read_stale_ages(&mut self, mut partitions: Vec<(&LocalPartition, &Policy<'_>)>) {
        let rpc = &self.uploader.context.rpc;
        let now_ms = rpc.ctx.process.wall_clock_ms();
        partitions.retain(|(partition, policy)| {
            self.ages.get(&partition.topic).is_none_or(|cached| cached.is_stale(partition, policy, now_ms))
        });
        partitions
            .sort_by_cached_key(|(partition, _)| self.ages.get(&partition.topic).map(CachedAges::read_at));
        if partitions.len() > AGE_READS_MAX {
            partitions.truncate(AGE_READS_MAX);
            self.full_scan_at = Instant::now();
        }
        if partitions.is_empty() || ages::flush(rpc).await.is_err() {
            return;
        }
        for (partition, policy) in partitions {
            let topic = partition.topic;
            // This time precedes the read, so no message can become old enough unnoticed in between.
            let now_ms = rpc.ctx.process.wall_clock_ms();
            match ages::read(rpc, partition, policy).await {
                Ok(ages) => {
                    let cached = CachedAges::new(partition, policy, ages, self.ages.get(&topic), now_ms);
                    self.ages.insert(topic, cached);
                }
                Err(error) => {
                    tracing::debug!(%topic, %error, "failed to read the commit times of a partition")
                }
            }
        }
    }
}
