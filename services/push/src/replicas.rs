//! Looks up a record's status by its receipt, on the bucket's replicas in all datacenters.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};
use trunkline_placement::replicas;
use trunkline_ports::{Class, Host, Peer};
use trunkline_runtime::Backoff;
use trunkline_types::{Datacenter, DatacenterName, MessageId, Receipt};
use trunkline_wire::Status;
use trunkline_wire::internal::{ResolveRequest, ResolveResponse, store_service};
use trunkline_wire::v1::AckLevel;

use crate::progress::Outcome;
use crate::trace;

/// Time to wait for the replicas in one round of requests.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Time to wait for the remaining replicas once one has reported that the record is sequenced.
const LINGER: Duration = Duration::from_millis(300);
const ASK_AGAIN_FIRST: Duration = Duration::from_millis(50);
const ASK_AGAIN_MAX: Duration = Duration::from_millis(500);

/// A record's status, merged from the responses of its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Known {
    /// Set once the record is sequenced: its ID or, for a duplicate, the ID of the original. 0 means that the
    /// topic was deleted, in which case the replica may have forgotten an earlier ID.
    pub(crate) decided: Option<MessageId>,
    pub(crate) duplicate: bool,
    /// The record's log was closed before the record's sequence.
    pub(crate) never_stored: bool,
    /// The record had an ID and has since been trimmed.
    pub(crate) expired: bool,
    /// The datacenters in which the record itself is durable.
    pub(crate) on_disk: BTreeSet<DatacenterName>,
    /// For a duplicate, the datacenters in which the original message is durable.
    pub(crate) first_on_disk: BTreeSet<DatacenterName>,
    /// The number of replicas that responded.
    pub(crate) answered: usize,
    /// The number of replicas that were queried.
    pub(crate) asked: usize,
}

impl Known {
    fn take(&mut self, datacenter: DatacenterName, answer: &ResolveResponse) {
        self.answered += 1;
        self.duplicate |= answer.duplicate;
        if answer.on_disk {
            let of = if answer.duplicate { &mut self.first_on_disk } else { &mut self.on_disk };
            of.insert(datacenter);
        }
        // Ignore a duplicate's ID if this replica does not know the original message.
        if answer.decided && (!answer.duplicate || answer.message_id > 0) {
            self.decided = self.decided.max(Some(MessageId(answer.message_id)));
        }
        self.never_stored |= answer.beyond_end;
        self.expired |= answer.expired;
    }

    /// Returns the datacenters that store the message which has, or will get, the ID.
    fn holders(&self) -> &BTreeSet<DatacenterName> {
        if self.duplicate { &self.first_on_disk } else { &self.on_disk }
    }

    pub(crate) fn datacenters(&self) -> Vec<String> {
        self.holders().iter().map(|datacenter| datacenter.0.clone()).collect()
    }
}

/// Queries all replicas of the receipt's bucket concurrently and merges their responses.
pub(crate) async fn ask(host: &Host, receipt: &Receipt, deadline: Instant) -> Known {
    let map = host.map();
    let mut until = deadline.min(Instant::now() + ANSWER_MAX);
    let request = ResolveRequest {
        envelope: Some(host.envelope()),
        log: Some(receipt.log.into()),
        sequence: receipt.sequence.0,
        topic_id: receipt.topic.0,
        checksum: receipt.checksum,
    };
    let mut asking: FuturesUnordered<_> = replicas(&map, receipt.log.bucket)
        .into_iter()
        .map(|node| {
            let (request, map) = (&request, &map);
            let peer = Peer::new(node.address.as_str(), Class::Calls);
            async move {
                let options = trace::until(until);
                let mut answer = host.network.call(&peer, store_service::RESOLVE, request, options).await?;
                // A new datacenter that is still copying does not count for durability.
                answer.on_disk &= map.datacenter(&node.datacenter).is_some_and(Datacenter::counts);
                Ok::<_, Status>((node.datacenter.clone(), answer))
            }
        })
        .collect();
    let mut known = Known { asked: asking.len(), ..Known::default() };
    while let Ok(Some(answer)) = timeout_at(until, asking.next()).await {
        // A replica that fails is not counted as having responded.
        let Ok((datacenter, answer)) = answer else { continue };
        known.take(datacenter, &answer);
        if known.decided.is_some() {
            if known.holders().len() == map.counting().count() {
                break;
            }
            until = until.min(Instant::now() + LINGER);
        }
    }
    known
}

/// Polls the replicas until a stored record has reached `level`, and returns the final outcomes that its
/// coordinator would have sent. Returns `None` at the deadline.
pub(crate) async fn follow(
    host: &Host,
    receipt: &Receipt,
    level: AckLevel,
    deadline: Instant,
) -> Option<Vec<Outcome>> {
    let mut backoff = Backoff::new(ASK_AGAIN_FIRST, ASK_AGAIN_MAX);
    while Instant::now() < deadline {
        let known = ask(host, receipt, deadline).await;
        if let Some(outcomes) = outcomes(&known, level, host.map().counting().count()) {
            return Some(outcomes);
        }
        let pause = backoff.next(&host.process);
        tokio::time::sleep_until(deadline.min(Instant::now() + pause)).await;
    }
    None
}

/// Returns the final outcomes, or `None` if the record has not reached `level` yet.
fn outcomes(known: &Known, level: AckLevel, datacenters: usize) -> Option<Vec<Outcome>> {
    let id = known.decided?;
    let ordered = if known.duplicate { Outcome::Duplicate(Some(id)) } else { Outcome::Ordered(id) };
    if id.0 == 0 || level <= AckLevel::Ordered {
        return Some(vec![ordered]);
    }
    // A message is trimmed only after it has reached every datacenter.
    let is_everywhere = known.expired || known.holders().len() == datacenters;
    is_everywhere.then(|| vec![ordered, Outcome::Everywhere(known.datacenters())])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(decided: Option<u64>, on_disk: &[&str]) -> Known {
        let on_disk = on_disk.iter().map(|&name| name.into()).collect();
        Known { decided: decided.map(MessageId), on_disk, ..Known::default() }
    }

    #[test]
    fn of_a_duplicate_it_counts_where_the_first_message_is_and_not_where_it_is_itself() {
        let mut known = Known::default();
        let own = ResolveResponse { on_disk: true, ..ResolveResponse::default() };
        let forgotten = ResolveResponse { decided: true, duplicate: true, ..ResolveResponse::default() };
        let first = ResolveResponse { on_disk: true, message_id: 7, ..forgotten };
        known.take("mci".into(), &own);
        known.take("nyc".into(), &forgotten);
        assert!(outcomes(&known, AckLevel::Ordered, 3).is_none() && known.duplicate);
        known.take("sea".into(), &first);
        known.take("nyc".into(), &forgotten);
        assert!(matches!(
            outcomes(&known, AckLevel::Ordered, 3).as_deref(),
            Some([Outcome::Duplicate(Some(MessageId(7)))])
        ));
        assert!(outcomes(&known, AckLevel::Everywhere, 3).is_none());
        assert_eq!(known.datacenters(), ["sea"]);
        known.take("mci".into(), &first);
        known.take("nyc".into(), &first);
        let Some(answers) = outcomes(&known, AckLevel::Everywhere, 3) else { panic!("it is everywhere") };
        assert!(matches!(&answers[1], Outcome::Everywhere(all) if all.len() == 3));
    }

    #[test]
    fn what_has_expired_meanwhile_had_reached_every_level() {
        let gone = ResolveResponse { decided: true, message_id: 7, expired: true, ..Default::default() };
        for answer in [gone, ResolveResponse { duplicate: true, ..gone }] {
            let mut known = Known::default();
            known.take("nyc".into(), &answer);
            let reached = outcomes(&known, AckLevel::Everywhere, 3);
            assert!(matches!(reached.as_deref(), Some([_, Outcome::Everywhere(_)])), "{answer:?}");
        }
    }

    #[test]
    fn who_knows_the_id_is_believed_and_not_who_knows_only_that_the_topic_is_deleted() {
        let deleted = ResolveResponse { decided: true, ..ResolveResponse::default() };
        let ordered = ResolveResponse { message_id: 7, ..deleted };
        for answers in [[deleted, ordered], [ordered, deleted]] {
            let mut known = Known::default();
            answers.iter().for_each(|answer| known.take("nyc".into(), answer));
            assert_eq!(known.decided, Some(MessageId(7)));
        }
    }

    #[test]
    fn a_level_is_reached_only_by_what_replicas_say() {
        let all = ["mci", "nyc", "sea"];
        assert!(outcomes(&known(None, &all), AckLevel::Ordered, 3).is_none());
        assert!(matches!(
            outcomes(&known(Some(4), &["nyc"]), AckLevel::Ordered, 3).as_deref(),
            Some([Outcome::Ordered(MessageId(4))])
        ));
        assert!(outcomes(&known(Some(4), &["nyc", "mci"]), AckLevel::Everywhere, 3).is_none());
        assert!(matches!(
            outcomes(&known(Some(4), &all), AckLevel::Everywhere, 3).as_deref(),
            Some([Outcome::Ordered(MessageId(4)), Outcome::Everywhere(where_)]) if *where_ == all
        ));
        assert!(matches!(
            outcomes(&known(Some(0), &[]), AckLevel::Everywhere, 3).as_deref(),
            Some([Outcome::Ordered(MessageId(0))])
        ));
    }
}
