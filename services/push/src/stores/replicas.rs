//! Looks up the status of records by their receipts, on the bucket's replicas in all datacenters.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use trunkline_api::Status;
use trunkline_api::status::{reason, unavailable};
use trunkline_api::v1::AckLevel;
use trunkline_frontend::access::PerPrincipal;
use trunkline_frontend::topics::Reach;
use trunkline_placement::{BucketRole, holders};
use trunkline_ports::NodeContext;
use trunkline_rpc::{Backoff, Caller, Peer, TrafficClass, trace};
use trunkline_types::{DatacenterName, MessageId, Receipt};
use trunkline_wire::internal::{ResolveRequest, ResolveResponse, store_service};

use crate::error::PushError;
use crate::stores::append::{AppendOutcome, AppendUpdate};

/// Time to wait for the replicas in one round of requests.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time to wait for the remaining replicas once one has reported that the record is sequenced.
const LINGER: Duration = Duration::from_millis(300);
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
/// Maximum number of ranges whose status is polled concurrently.
const POLLS_MAX: usize = 256;
/// Maximum number of pieces into which the rest of a range is cut after its first records have been resolved.
const PIECES_MAX: u32 = 16;

/// A record's status, merged from the responses of its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecordStatus {
    /// Set once the record is sequenced: its ID or, for a duplicate, the ID of the original. 0 means that the
    /// topic was deleted, in which case the replica may have forgotten an earlier ID. For a duplicate, 0 means that
    /// the original has expired or is delayed.
    pub(crate) sequenced: Option<MessageId>,
    pub(crate) duplicate: bool,
    /// See `ResolveResponse.differs`.
    pub(crate) differs: bool,
    /// The record's log was closed before the record's sequence, or a write conflict has discarded the record.
    pub(crate) never_stored: bool,
    /// The record had an ID and has since been trimmed.
    pub(crate) expired: bool,
    /// Every replica that reports the trim also reports that the message may be archived.
    pub(crate) archived: bool,
    /// The datacenters in which the record itself is durable.
    pub(crate) on_disk: BTreeSet<DatacenterName>,
    /// For a duplicate, the datacenters in which the original message is durable.
    pub(crate) original_on_disk: BTreeSet<DatacenterName>,
    /// The number of replicas that responded.
    pub(crate) responded: usize,
    /// The number of replicas that were queried.
    pub(crate) queried: usize,
    /// The number of records, from the queried one on, that have this status. They have consecutive IDs unless it is 0.
    pub(crate) count: u32,
}

impl RecordStatus {
    fn merge(&mut self, datacenter: DatacenterName, response: &ResolveResponse) {
        self.responded += 1;
        // A replica that lacks the record must not make the caller resolve its batch one record at a time.
        if response.on_disk || response.sequenced || response.duplicate || response.expired {
            self.count = self.count.min(response.count.max(1));
        }
        self.duplicate |= response.duplicate;
        self.differs |= response.differs;
        if response.on_disk {
            let datacenters = if response.duplicate { &mut self.original_on_disk } else { &mut self.on_disk };
            datacenters.insert(datacenter);
        }
        // Ignore a duplicate if this replica knows neither the ID of the original message nor that it has expired.
        let knows_original = response.message_id > 0 || response.expired || response.original_is_delayed;
        if response.sequenced && (!response.duplicate || knows_original) {
            self.sequenced = self.sequenced.max(Some(MessageId(response.message_id)));
        }
        self.never_stored |= response.beyond_end;
        if response.expired {
            self.archived = response.archived && (self.archived || !self.expired);
            self.expired = true;
        }
    }

    /// Returns the datacenters that store the message which has, or will get, the ID.
    fn durable_in(&self) -> &BTreeSet<DatacenterName> {
        if self.duplicate { &self.original_on_disk } else { &self.on_disk }
    }

    pub(crate) fn datacenters(&self) -> Vec<String> {
        self.durable_in().iter().map(|datacenter| datacenter.0.clone()).collect()
    }
}

/// Queries the replicas of a record.
#[derive(Debug)]
pub(crate) struct Replicas {
    ctx: NodeContext,
    polls: Semaphore,
    /// A principal's polls queue here first, so that its backlog does not delay those of others.
    polls_of_principals: PerPrincipal<Semaphore>,
}

impl Replicas {
    pub(crate) fn new(ctx: &NodeContext) -> Self {
        Self {
            ctx: ctx.clone(),
            polls: Semaphore::new(POLLS_MAX),
            polls_of_principals: PerPrincipal::default(),
        }
    }

    /// Queries the receipt's replicas within `reach` concurrently and merges their responses. Also queries its
    /// leavers, which may have the only copies of a record that is not ordered yet. The status can cover up to `count`
    /// records of the receipt's batch.
    pub(crate) async fn query(
        &self,
        receipt: &Receipt,
        count: u32,
        reach: Reach,
        deadline: Instant,
    ) -> RecordStatus {
        let map = self.ctx.map();
        let normal_end = deadline.min(Instant::now() + RESPONSE_TIMEOUT);
        // A client leaves a datacenter in which no replica responds, so one that is only slow gets all the time.
        let mut until = if reach == Reach::Datacenter { deadline } else { normal_end };
        let request = ResolveRequest {
            envelope: Some(self.ctx.envelope()),
            log: Some(receipt.log.into()),
            sequence: receipt.sequence.0,
            topic_id: receipt.topic.0,
            checksum: receipt.checksum,
            count,
        };
        let mut requests: FuturesUnordered<_> = holders(&map, receipt.log.bucket)
            .into_iter()
            .filter(|(_, role)| *role != BucketRole::Learner)
            .filter(|(node, _)| reach == Reach::Cluster || node.datacenter == self.ctx.identity.datacenter)
            .map(|(node, _)| {
                let (request, map) = (&request, &map);
                let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
                async move {
                    let options = trace::call_options(until);
                    let mut response =
                        self.ctx.network.call(&peer, store_service::RESOLVE, request, options).await?;
                    // A datacenter that is being removed does not count for durability.
                    response.on_disk &= map.datacenter(&node.datacenter).is_some();
                    Ok::<_, Status>((node.datacenter.clone(), response))
                }
            })
            .collect();
        let mut status = RecordStatus { queried: requests.len(), count, ..RecordStatus::default() };
        while let Ok(Some(response)) = timeout_at(until, requests.next()).await {
            // A replica that fails is not counted as having responded.
            let Ok((datacenter, response)) = response else { continue };
            status.merge(datacenter, &response);
            until = until.min(normal_end);
            if status.sequenced.is_some() {
                if reach == Reach::Datacenter || status.durable_in().len() == map.datacenters.len() {
                    break;
                }
                until = until.min(Instant::now() + LINGER);
            }
        }
        status
    }

    /// Polls the replicas until stored records have reached `level`, when their primary cannot report that. The
    /// records are at `offsets` in the caller's `batch`, and `first` is the receipt of the first.
    ///
    /// One query resolves the first records that have consecutive IDs. For duplicates, those can be all or a single one, so
    /// the rest is polled in concurrent [`pieces`].
    pub(crate) fn poll<'a>(
        &'a self,
        caller: &'a Caller,
        batch: u64,
        offsets: Range<u32>,
        first: Receipt,
        level: AckLevel,
        deadline: Instant,
    ) -> BoxStream<'a, AppendUpdate> {
        let (start, checksum) = (offsets.start, first.checksum);
        let running: FuturesUnordered<BoxFuture<'a, Polled>> = FuturesUnordered::new();
        let updates =
            stream::unfold((vec![offsets], running), move |(mut waiting, mut running)| async move {
                while running.len() < POLLS_MAX
                    && Instant::now() < deadline
                    && let Some(offsets) = waiting.pop()
                {
                    let receipt = first.skip((offsets.start - start).into());
                    running.push(self.poll_range(caller, receipt, offsets, level, deadline).boxed());
                }
                let Polled { offsets, outcomes, rest } = running.next().await?;
                waiting.extend(pieces(rest, offsets.end - offsets.start));
                let mut updates = Vec::new();
                for outcome in outcomes {
                    updates.push(AppendUpdate { batch, offsets: offsets.clone(), outcome, checksum });
                }
                Some((stream::iter(updates), (waiting, running)))
            });
        updates.flatten().boxed()
    }

    /// Polls until the first of the records at `offsets` has reached `level`. `receipt` is that of the first.
    async fn poll_range(
        &self,
        caller: &Caller,
        receipt: Receipt,
        offsets: Range<u32>,
        level: AckLevel,
        deadline: Instant,
    ) -> Polled {
        let new_share = || Semaphore::new(POLLS_MAX / 4 * 3);
        let _own_permit = match caller.principal_tag().map(|tag| self.polls_of_principals.get(tag, new_share))
        {
            Some(share) => Some(share.acquire_owned().await.expect("never closed")),
            None => None,
        };
        let _permit = self.polls.acquire().await.expect("never closed");
        let mut backoff = POLL_BACKOFF;
        while Instant::now() < deadline {
            let status = self.query(&receipt, offsets.end - offsets.start, Reach::Cluster, deadline).await;
            if let Some(outcomes) = outcomes(&status, level, self.ctx.map().datacenters.len()) {
                let end = offsets.start + status.count;
                return Polled { offsets: offsets.start..end, outcomes, rest: end..offsets.end };
            }
            let pause = backoff.next(&self.ctx.process);
            tokio::time::sleep_until(deadline.min(Instant::now() + pause)).await;
        }
        Polled { rest: offsets.end..offsets.end, offsets, outcomes: Vec::new() }
    }
}

/// The result of polling a range of records.
struct Polled {
    /// The first records of the range, at least one.
    offsets: Range<u32>,
    /// The final outcomes that the primary would have sent for them, or none at the deadline.
    outcomes: Vec<AppendOutcome>,
    rest: Range<u32>,
}

/// Cuts `rest` into ranges that are not shorter than the `resolved` number of records before it, except for the last.
fn pieces(rest: Range<u32>, resolved: u32) -> Vec<Range<u32>> {
    let (end, length) = (rest.end, resolved.max((rest.end - rest.start).div_ceil(PIECES_MAX)));
    rest.step_by(length as usize).map(|start| start..end.min(start + length)).collect()
}

/// Returns the final outcomes, or `None` if the record has not reached `level` yet.
fn outcomes(status: &RecordStatus, level: AckLevel, datacenters: usize) -> Option<Vec<AppendOutcome>> {
    if status.never_stored && status.sequenced.is_none() {
        let message = "the connection to the primary was lost, and the message was discarded; retry";
        let error = PushError::rejected(unavailable(reason::UNREACHABLE, message));
        return Some(vec![AppendOutcome::Rejected(error)]);
    }
    if status.differs {
        return Some(vec![AppendOutcome::Rejected(PushError::SequenceReused)]);
    }
    let id = status.sequenced?;
    let ordered =
        if status.duplicate { AppendOutcome::Duplicate(Some(id)) } else { AppendOutcome::Ordered(id) };
    if (id.0 == 0 && !status.duplicate) || level <= AckLevel::Ordered {
        return Some(vec![ordered]);
    }
    // A message is trimmed only after it has reached every datacenter.
    let is_everywhere = status.expired || status.durable_in().len() == datacenters;
    is_everywhere.then(|| vec![ordered, AppendOutcome::Everywhere(status.datacenters())])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(sequenced: Option<u64>, on_disk: &[&str]) -> RecordStatus {
        let on_disk = on_disk.iter().map(|&name| name.into()).collect();
        RecordStatus { sequenced: sequenced.map(MessageId), on_disk, ..RecordStatus::default() }
    }

    #[test]
    fn only_replicas_that_have_the_record_limit_the_range() {
        let mut status = RecordStatus { count: 100, ..RecordStatus::default() };
        status.merge("mci".into(), &ResolveResponse::default());
        status.merge(
            "nyc".into(),
            &ResolveResponse { sequenced: true, count: 40, ..ResolveResponse::default() },
        );
        assert_eq!(status.count, 40);
    }

    #[test]
    fn one_replica_that_knows_of_the_expiry_overrules_the_archive() {
        let trimmed = |archived| ResolveResponse { expired: true, archived, ..ResolveResponse::default() };
        let lagging = ResolveResponse { sequenced: true, message_id: 7, ..ResolveResponse::default() };
        for (responses, expected) in [
            ([trimmed(true), lagging], true),
            ([lagging, trimmed(true)], true),
            ([trimmed(true), trimmed(false)], false),
            ([trimmed(false), trimmed(true)], false),
        ] {
            let mut status = RecordStatus::default();
            responses.iter().for_each(|response| status.merge("mci".into(), response));
            assert_eq!((status.expired, status.archived), (true, expected), "{responses:?}");
        }
    }

    #[test]
    fn duplicate_uses_datacenters_of_original() {
        let mut status = RecordStatus::default();
        let own = ResolveResponse { on_disk: true, ..ResolveResponse::default() };
        let forgotten = ResolveResponse { sequenced: true, duplicate: true, ..ResolveResponse::default() };
        let first = ResolveResponse { on_disk: true, message_id: 7, ..forgotten };
        status.merge("mci".into(), &own);
        status.merge("nyc".into(), &forgotten);
        assert!(outcomes(&status, AckLevel::Ordered, 3).is_none() && status.duplicate);
        status.merge("sea".into(), &first);
        status.merge("nyc".into(), &forgotten);
        assert!(matches!(
            outcomes(&status, AckLevel::Ordered, 3).as_deref(),
            Some([AppendOutcome::Duplicate(Some(MessageId(7)))])
        ));
        assert!(outcomes(&status, AckLevel::Everywhere, 3).is_none());
        assert_eq!(status.datacenters(), ["sea"]);
        status.merge("mci".into(), &first);
        status.merge("nyc".into(), &first);
        let Some(responses) = outcomes(&status, AckLevel::Everywhere, 3) else { panic!("it is everywhere") };
        assert!(matches!(&responses[1], AppendOutcome::Everywhere(all) if all.len() == 3));
    }

    #[test]
    fn expired_message_satisfies_every_level() {
        let trimmed = ResolveResponse { sequenced: true, message_id: 7, expired: true, ..Default::default() };
        let duplicate = ResolveResponse { duplicate: true, ..trimmed };
        for response in [trimmed, duplicate, ResolveResponse { message_id: 0, ..duplicate }] {
            let mut status = RecordStatus::default();
            status.merge("nyc".into(), &response);
            let reached = outcomes(&status, AckLevel::Everywhere, 3);
            assert!(matches!(reached.as_deref(), Some([_, AppendOutcome::Everywhere(_)])), "{response:?}");
        }
    }

    /// The record may be that of a discarded conditional push.
    #[test]
    fn expired_record_without_an_id_is_no_success() {
        let mut status = RecordStatus::default();
        status.merge("nyc".into(), &ResolveResponse { expired: true, ..ResolveResponse::default() });
        assert!(outcomes(&status, AckLevel::Ordered, 3).is_none());
    }

    #[test]
    fn discarded_record_ends_the_poll_as_not_stored() {
        let mut status = RecordStatus::default();
        status.merge("nyc".into(), &ResolveResponse { beyond_end: true, ..ResolveResponse::default() });
        let reached = outcomes(&status, AckLevel::Ordered, 3);
        assert!(
            matches!(reached.as_deref(), Some([AppendOutcome::Rejected(error)]) if error.is_not_stored())
        );
    }

    #[test]
    fn reported_id_overrides_topic_deletion() {
        let deleted = ResolveResponse { sequenced: true, ..ResolveResponse::default() };
        let ordered = ResolveResponse { message_id: 7, ..deleted };
        for responses in [[deleted, ordered], [ordered, deleted]] {
            let mut status = RecordStatus::default();
            responses.iter().for_each(|response| status.merge("nyc".into(), response));
            assert_eq!(status.sequenced, Some(MessageId(7)));
        }
    }

    #[test]
    fn level_requires_replica_confirmation() {
        let all = ["mci", "nyc", "sea"];
        assert!(outcomes(&status(None, &all), AckLevel::Ordered, 3).is_none());
        assert!(matches!(
            outcomes(&status(Some(4), &["nyc"]), AckLevel::Ordered, 3).as_deref(),
            Some([AppendOutcome::Ordered(MessageId(4))])
        ));
        assert!(outcomes(&status(Some(4), &["nyc", "mci"]), AckLevel::Everywhere, 3).is_none());
        assert!(matches!(
            outcomes(&status(Some(4), &all), AckLevel::Everywhere, 3).as_deref(),
            Some([AppendOutcome::Ordered(MessageId(4)), AppendOutcome::Everywhere(datacenters)]) if *datacenters == all
        ));
        assert!(matches!(
            outcomes(&status(Some(0), &[]), AckLevel::Everywhere, 3).as_deref(),
            Some([AppendOutcome::Ordered(MessageId(0))])
        ));
    }
}
