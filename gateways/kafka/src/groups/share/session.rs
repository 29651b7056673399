//! A share session: the partitions that one member fetches, and the records that it has acquired.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use trunkline_api::ack_token;
use trunkline_api::v1::{ExtendDeadlineRequest, pop_service};
use trunkline_kafka_wire::messages::{AcknowledgementBatch, ShareFetchRequest};
use trunkline_kafka_wire::{ErrorCode, Topic, Uuid};
use trunkline_rpc::Reservation;
use trunkline_types::limits::{ACK_DEADLINE_DEFAULT, ACK_DEADLINE_MIN, NAME_BYTES_MAX, TOKENS_MAX};

use super::pops::{Acquired, Client};
use crate::call::Call;
use crate::error::Failure;

/// The memory that one lock, or one partition of a session, counts.
const ENTRY_BYTES: usize = 128;
/// Maximum number of topics in a session. A fetch that waits makes one call for each.
const TOPICS_MAX: usize = 256;

/// A member's decision about a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Acknowledgement {
    Accept,
    Release,
    Reject,
    Renew,
}

impl Acknowledgement {
    /// A client reports a gap (0) for a record that it cannot find in its batch. That must not pass for a success.
    fn of(code: i8) -> Option<Self> {
        [Self::Reject, Self::Accept, Self::Release, Self::Reject, Self::Renew]
            .get(usize::try_from(code).ok()?)
            .copied()
    }
}

/// One decision about records that have one token.
#[derive(Debug)]
pub(super) struct Settlement {
    pub(super) topic_id: Uuid,
    pub(super) topic: Arc<str>,
    pub(super) partition: i32,
    pub(super) kind: Acknowledgement,
    first_offset: i64,
    signed: Bytes,
    selection: Range<u16>,
}

impl Settlement {
    pub(super) fn token(&self) -> Bytes {
        let mut token = Vec::new();
        ack_token::write(&self.signed, self.selection.clone(), &mut token);
        token.into()
    }
}

/// Acquired records with consecutive offsets. The dispatcher decides whether the lock is valid.
#[derive(Clone, Debug)]
struct Lock {
    /// The records are the `selection` of the run that has the [signed part](ack_token) `signed`.
    signed: Bytes,
    selection: Range<u16>,
    expires_at: Instant,
}

impl Lock {
    fn count(&self) -> u16 {
        self.selection.end - self.selection.start
    }
}

#[derive(Debug, Default)]
struct SessionTopic {
    /// Empty until a record is acquired.
    name: Arc<str>,
    partitions: BTreeSet<i32>,
    /// By partition and first offset. They do not overlap.
    locks: BTreeMap<(i32, i64), Lock>,
}

impl SessionTopic {
    /// Returns the first of `offsets` that has no lock.
    fn first_unlocked(&self, partition: i32, offsets: RangeInclusive<i64>) -> Option<i64> {
        let mut offset = *offsets.start();
        while offset <= *offsets.end() {
            let before = self.locks.range((partition, i64::MIN)..=(partition, offset)).next_back();
            match before.map(|(&(_, first), lock)| first + i64::from(lock.count())) {
                Some(end) if end > offset => offset = end,
                _ => return Some(offset),
            }
        }
        None
    }

    /// Splits the lock of `offset`, if it starts earlier.
    fn split_at(&mut self, partition: i32, offset: i64) {
        let before = self.locks.range_mut((partition, i64::MIN)..(partition, offset)).next_back();
        let Some((&(_, first), lock)) = before else { return };
        let Some(kept) = u16::try_from(offset - first).ok().filter(|kept| *kept < lock.count()) else {
            return;
        };
        let rest = Lock { selection: lock.selection.start + kept..lock.selection.end, ..lock.clone() };
        lock.selection.end = rest.selection.start;
        self.locks.insert((partition, offset), rest);
    }

    /// Removes the locks of `offsets`, and returns each with its partition and first offset.
    fn unlock(&mut self, partition: i32, offsets: Range<i64>) -> Vec<((i32, i64), Lock)> {
        self.split_at(partition, offsets.start);
        self.split_at(partition, offsets.end);
        self.locks.extract_if((partition, offsets.start)..(partition, offsets.end), |_, _| true).collect()
    }

    /// Adds the decision about the records of `lock` to `settlements`.
    fn settle(
        &self,
        id: Uuid,
        (partition, offset): (i32, i64),
        lock: &Lock,
        kind: Acknowledgement,
        settlements: &mut Vec<Settlement>,
    ) {
        match settlements.last_mut() {
            Some(last)
                if (last.kind, last.selection.end, &last.signed)
                    == (kind, lock.selection.start, &lock.signed) =>
            {
                last.selection.end = lock.selection.end;
            }
            _ => settlements.push(Settlement {
                topic_id: id,
                topic: self.name.clone(),
                partition,
                kind,
                first_offset: offset,
                signed: lock.signed.clone(),
                selection: lock.selection.clone(),
            }),
        }
    }
}

pub(super) struct Session {
    client: Client,
    member_id: String,
    /// The epoch of the last request.
    epoch: i32,
    topics: BTreeMap<Uuid, SessionTopic>,
    lock_duration: Duration,
    memory: Option<Reservation>,
}

impl Session {
    pub(super) fn new(call: &Call, consumer: String, member_id: &str) -> Self {
        // A Pop replaces the previous one of its client, so the ID must differ from that of every other session.
        let name = &call.client_id[..call.client_id.floor_char_boundary(NAME_BYTES_MAX / 2)];
        let client = Client::new(call, consumer, format!("{name}-{:016x}", call.backend.process.random()));
        let (member_id, topics) = (member_id.to_owned(), BTreeMap::new());
        Self { client, member_id, epoch: 0, topics, lock_duration: ACK_DEADLINE_DEFAULT, memory: None }
    }

    pub(super) fn is_of(&self, consumer: &str, member_id: &str) -> bool {
        self.client.consumer == consumer && self.member_id == member_id
    }

    pub(super) fn has(&self, client: &Client) -> bool {
        self.client.id == client.id
    }

    /// Returns the session's client, with the credential of `call`.
    pub(super) fn client(&mut self, call: &Call) -> Client {
        self.client = Client::new(call, self.client.consumer.clone(), self.client.id.clone());
        self.client.clone()
    }

    pub(super) fn lock_timeout_ms(&self) -> i32 {
        self.lock_duration.as_millis().try_into().unwrap_or(i32::MAX)
    }

    /// Starts a request with `epoch`, which must be the next one or close the session. Forgets the expired locks.
    pub(super) fn advance(&mut self, epoch: i32) -> Result<(), Failure> {
        let expected = self.epoch.checked_add(1).unwrap_or(1);
        if epoch != expected && epoch != super::CLOSE_EPOCH {
            return Err(Failure::new(
                ErrorCode::INVALID_SHARE_SESSION_EPOCH,
                format!("the next epoch is {expected}"),
            ));
        }
        let now = Instant::now();
        self.epoch = epoch;
        self.topics.values_mut().for_each(|topic| topic.locks.retain(|_, lock| now < lock.expires_at));
        Ok(())
    }

    /// Forgets partitions, and `adds` the named ones. If the request `fetches`, returns those of the session, beginning with
    /// another topic each time.
    pub(super) fn update_partitions(
        &mut self,
        request: &ShareFetchRequest,
        adds: bool,
        fetches: bool,
    ) -> Result<Vec<Topic<i32>>, Failure> {
        for topic in request.topics.iter().filter(|_| adds) {
            self.topics
                .entry(topic.id)
                .or_default()
                .partitions
                .extend(topic.partitions.iter().map(|one| one.index));
        }
        for topic in &request.forgotten_topics {
            if let Some(own) = self.topics.get_mut(&topic.id) {
                topic.partitions.iter().for_each(|index| _ = own.partitions.remove(index));
            }
        }
        self.topics.retain(|_, topic| !topic.partitions.is_empty() || !topic.locks.is_empty());
        self.memory = None;
        let (budget, owner) = self.client.memory();
        self.memory =
            budget.try_reserve(owner, self.counted_bytes()).filter(|_| self.topics.len() <= TOPICS_MAX);
        if self.memory.is_none() {
            self.end_locks();
            let message = format!(
                "a share session can have {TOPICS_MAX} topics, and needs memory for its partitions and records"
            );
            return Err(Failure::new(ErrorCode::SHARE_SESSION_LIMIT_REACHED, message));
        }
        let fetched = self.topics.iter().filter(|(_, own)| fetches && !own.partitions.is_empty());
        let mut topics =
            Vec::from_iter(fetched.map(|(id, own)| Topic {
                id: *id,
                ..Topic::new("", own.partitions.iter().copied().collect())
            }));
        let start = usize::try_from(self.client.random()).unwrap_or(0) % topics.len().max(1);
        topics.rotate_left(start);
        Ok(topics)
    }

    fn counted_bytes(&self) -> usize {
        let entries: usize =
            self.topics.values().map(|topic| 1 + topic.partitions.len() + topic.locks.len()).sum();
        self.member_id.len() + entries * ENTRY_BYTES
    }

    /// Keeps the tokens of records that the member is about to receive.
    pub(super) fn lock(&mut self, Acquired { topic_id, topic, lock_duration, runs }: Acquired) {
        let (own, expires_at) = (self.topics.entry(topic_id).or_default(), Instant::now() + lock_duration);
        (own.name, self.lock_duration) = (topic.into(), lock_duration);
        for (partition, first_offset, token) in runs {
            let Some((signed, selection)) = ack_token::split(&token) else { continue };
            let lock = Lock { signed: Bytes::copy_from_slice(signed), selection, expires_at };
            // A redelivery replaces the locks that the dispatcher has ended.
            own.unlock(partition, first_offset..first_offset + i64::from(lock.count()));
            own.locks.insert((partition, first_offset), lock);
        }
        let (budget, owner) = self.client.memory();
        self.memory = Some(budget.force_reserve(owner, 0, self.counted_bytes()));
    }

    /// Adds the acknowledgements of one partition to `settlements`: all of them, or none.
    pub(super) fn acknowledge(
        &mut self,
        id: Uuid,
        partition: i32,
        batches: &[AcknowledgementBatch],
        settlements: &mut Vec<Settlement>,
    ) -> Result<(), Failure> {
        let invalid = || {
            Failure::new(
                ErrorCode::INVALID_REQUEST,
                "acknowledgements must ascend, and have one valid type per batch or offset",
            )
        };
        let (mut decisions, mut end) = (Vec::new(), 0);
        for AcknowledgementBatch { first_offset, last_offset, types } in batches {
            let count = last_offset
                .checked_sub(*first_offset)
                .and_then(|span| usize::try_from(span).ok()?.checked_add(1));
            if *first_offset < end || count.is_none_or(|count| types.len() != 1 && types.len() != count) {
                return Err(invalid());
            }
            end = last_offset.saturating_add(1);
            let mut first = *first_offset;
            for equal in types.chunk_by(|one, next| one == next) {
                let kind = Acknowledgement::of(equal[0]).ok_or_else(invalid)?;
                let further = i64::try_from(equal.len() - 1).map_err(|_| invalid())?;
                let last = if types.len() == 1 { *last_offset } else { first + further };
                let own = self.topics.get(&id);
                if let Some(offset) =
                    own.map_or(Some(first), |own| own.first_unlocked(partition, first..=last))
                {
                    let message =
                        format!("the member has not acquired offset {offset}, or its lock has expired");
                    return Err(Failure::new(ErrorCode::INVALID_RECORD_STATE, message));
                }
                decisions.push((first..last + 1, kind));
                first = last + 1;
            }
        }
        let Some(own) = self.topics.get_mut(&id) else { return Ok(()) };
        let expires_at = Instant::now() + self.lock_duration;
        for (offsets, kind) in decisions {
            for (place, lock) in own.unlock(partition, offsets) {
                own.settle(id, place, &lock, kind, settlements);
                if kind == Acknowledgement::Renew {
                    own.locks.insert(place, Lock { expires_at, ..lock });
                }
            }
        }
        Ok(())
    }

    /// Locks the records of a failed call again, so that the member can repeat its decision.
    pub(super) fn restore(&mut self, failed: Settlement) {
        let Settlement { topic_id, topic, partition, first_offset, signed, selection, .. } = failed;
        let (own, expires_at) =
            (self.topics.entry(topic_id).or_default(), Instant::now() + self.lock_duration);
        own.name = topic;
        for (offset, position) in (first_offset..).zip(selection) {
            if own.first_unlocked(partition, offset..=offset).is_some() {
                let lock = Lock { signed: signed.clone(), selection: position..position + 1, expires_at };
                own.locks.insert((partition, offset), lock);
            }
        }
    }

    /// Lets the deliveries fail by their deadlines, at the earliest time. A nack would blame each record, whereas the dispatcher
    /// now searches for the one that has crashed the member.
    fn end_locks(&mut self) {
        for (id, own) in std::mem::take(&mut self.topics) {
            let mut runs = Vec::new();
            own.locks
                .iter()
                .for_each(|(place, lock)| own.settle(id, *place, lock, Acknowledgement::Renew, &mut runs));
            for part in runs.chunks(TOKENS_MAX) {
                let request = ExtendDeadlineRequest {
                    topic: own.name.to_string(),
                    consumer: self.client.consumer.clone(),
                    tokens: part.iter().map(Settlement::token).collect(),
                    deadline: ACK_DEADLINE_MIN.try_into().ok(),
                };
                self.client.send(pop_service::EXTEND_DEADLINE, request);
            }
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.end_locks();
    }
}

#[cfg(test)]
mod tests {
    use trunkline_rpc::Router;

    use super::*;

    /// Returns a session that has acquired the offsets 10 to 14 of partition 0 under one token.
    fn session() -> Session {
        let mut session = Session::new(&Call::for_test(Router::new(), 1), "share.g".into(), "m");
        let runs = vec![(0, 10, Bytes::from_static(&[ack_token::DELIVERY_FORMAT, 0, 0, 0, 5]))];
        session.lock(Acquired {
            topic_id: 1,
            topic: "t".into(),
            lock_duration: Duration::from_secs(15),
            runs,
        });
        session
    }

    type Settled = Vec<(Acknowledgement, Range<u16>)>;

    fn acknowledge(session: &mut Session, batches: &[(i64, i64, &[i8])]) -> Result<Settled, ErrorCode> {
        let batch = |&(first_offset, last_offset, types): &(i64, i64, &[i8])| AcknowledgementBatch {
            first_offset,
            last_offset,
            types: types.into(),
        };
        let mut settlements = Vec::new();
        let result = session.acknowledge(1, 0, &Vec::from_iter(batches.iter().map(batch)), &mut settlements);
        assert!(result.is_ok() || settlements.is_empty());
        result.map_err(|failure| failure.code)?;
        Ok(settlements.into_iter().map(|one| (one.kind, one.selection)).collect())
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_acknowledgement_fails_its_whole_partition() {
        use Acknowledgement::{Accept, Reject, Release};
        let (mut session, malformed, unlocked) =
            (session(), ErrorCode::INVALID_REQUEST, ErrorCode::INVALID_RECORD_STATE);
        for (second, code) in [
            ((10, 11, &[1_i8][..]), malformed),
            ((12, 11, &[1]), malformed),
            ((11, 13, &[1, 1]), malformed),
            ((11, 11, &[5]), malformed),
            ((11, i64::MAX, &[1]), unlocked),
        ] {
            assert_eq!(acknowledge(&mut session, &[(10, 10, &[1]), second]), Err(code), "{second:?}");
        }
        let settled = acknowledge(&mut session, &[(10, 10, &[1]), (11, 14, &[1, 2, 3, 0])]);
        assert_eq!(settled, Ok(vec![(Accept, 0..2), (Release, 2..3), (Reject, 3..5)]));
        assert_eq!(acknowledge(&mut session, &[(10, 10, &[1])]), Err(unlocked));
    }

    #[tokio::test(start_paused = true)]
    async fn redelivery_replaces_only_its_part_of_a_lock() {
        use Acknowledgement::Accept;
        let mut session = session();
        let runs = vec![(0, 12, Bytes::from_static(&[ack_token::DELIVERY_FORMAT, 9, 0, 7, 0, 1]))];
        session.lock(Acquired { topic_id: 1, topic: "t".into(), lock_duration: ACK_DEADLINE_DEFAULT, runs });
        assert_eq!(session.topics[&1].locks.len(), 3);
        assert_eq!(acknowledge(&mut session, &[(11, 15, &[1])]), Err(ErrorCode::INVALID_RECORD_STATE));
        let settled = acknowledge(&mut session, &[(11, 13, &[1])]);
        assert_eq!(settled, Ok(vec![(Accept, 1..2), (Accept, 7..8), (Accept, 3..4)]));
        assert_eq!(acknowledge(&mut session, &[(10, 14, &[1])]), Err(ErrorCode::INVALID_RECORD_STATE));
        let settled = acknowledge(&mut session, &[(10, 10, &[1]), (14, 14, &[1])]);
        assert_eq!(settled, Ok(vec![(Accept, 0..1), (Accept, 4..5)]));
    }

    #[tokio::test(start_paused = true)]
    async fn decision_of_a_failed_call_can_be_repeated() {
        let (mut session, mut failed) = (session(), Vec::new());
        let batch = AcknowledgementBatch { first_offset: 11, last_offset: 12, types: vec![1] };
        session.acknowledge(1, 0, &[batch], &mut failed).unwrap();
        session.restore(failed.remove(0));
        assert_eq!(acknowledge(&mut session, &[(11, 12, &[1])]), Ok(vec![(Acknowledgement::Accept, 1..3)]));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_renewed_lock_outlasts_its_duration() {
        let mut session = session();
        tokio::time::sleep(Duration::from_secs(10)).await;
        acknowledge(&mut session, &[(10, 10, &[4])]).unwrap();
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(session.advance(2).unwrap_err().code, ErrorCode::INVALID_SHARE_SESSION_EPOCH);
        session.advance(1).unwrap();
        assert_eq!(acknowledge(&mut session, &[(11, 11, &[1])]), Err(ErrorCode::INVALID_RECORD_STATE));
        assert!(acknowledge(&mut session, &[(10, 10, &[1])]).is_ok());
    }
}
