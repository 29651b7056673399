use trunkline_api::v1::ConsumerGroupState::{CompletingRebalance, Empty, PreparingRebalance, Stable};
use trunkline_api::v1::{
    CommittedOffset, ConsumerGroupState, GroupError, Member, MemberIdentity, MemberProperties,
    MemberProtocol, Membership,
};
use trunkline_types::limits::{MEMBERSHIP_BYTES_MAX, OFFSETS_BYTES_MAX};
use trunkline_types::transactions::TransactionNumber;
use trunkline_types::{FencingToken, NodeId, TopicName};

use super::*;
use crate::limits::{OFFSET_EXPIRY_HOURS, OFFSET_RENEWAL_HOURS};
use crate::tests::assert_round_trips;
use crate::usage::{BYTES_MAX, BYTES_PER_PRINCIPAL_MAX, NO_OWNER};
use crate::{ApplyResult, Entry, PopNode, Positions};

/// The topic `a`, to which the test's member subscribes.
const A: TopicId = TopicId(1 << 16);
/// The topic `b`.
const B: TopicId = TopicId(2 << 16);

/// A position group, and a sender that has seen all of its entries.
struct Log {
    positions: Positions,
    index: u64,
    name: ConsumerGroupName,
    owner: u64,
}

impl Log {
    fn new() -> Self {
        Self { positions: Positions::default(), index: 0, name: name("g"), owner: 1 }
    }

    fn with(membership: Membership) -> Self {
        let mut log = Self::new();
        assert_eq!(log.install(membership), Outcome::Done);
        log
    }

    fn groups(&self) -> &ConsumerGroups {
        self.positions.consumer_groups()
    }

    fn change(&self, action: Action) -> Change {
        Change {
            name: self.name.clone(),
            owner: self.owner,
            index_seen: self.groups().last_index(),
            action,
            owns_growth: false,
        }
    }

    fn append(&mut self, entry: Entry) -> ApplyResult {
        self.index += 1;
        let result = self.positions.apply(self.index, Entry::decode(&entry.encode()).unwrap());
        if self.index < 20 {
            assert_round_trips(&entry.encode(), &result.encode(), &self.positions.snapshot());
        }
        ApplyResult::decode(&result.encode()).unwrap()
    }

    fn send(&mut self, change: Change) -> Outcome {
        match self.append(Entry::ConsumerGroup(Box::new(change))) {
            ApplyResult::ConsumerGroup(outcome) => outcome,
            other => panic!("{other:?}"),
        }
    }

    fn run(&mut self, action: Action) -> Outcome {
        self.send(self.change(action))
    }

    /// Creates the consumer group, and saves `membership`.
    fn install(&mut self, membership: Membership) -> Outcome {
        match self.run(acquire(0, true)) {
            Outcome::Acquired(header) => self.run(save(header.fencing_token.0, 1, membership)),
            other => other,
        }
    }

    fn pass_hours(&mut self, hours: u64) {
        for _ in 0..hours {
            self.append(Entry::HourPassed { hour_seen: self.groups().hour() });
        }
    }

    /// Returns each offset, and whether it is active.
    fn offsets(&self) -> Vec<(i64, bool)> {
        let offsets = self.groups().find(&self.name).unwrap().offsets(self.groups().hour());
        offsets.map(|(_, committed, is_active)| (committed.offset, is_active)).collect()
    }
}

fn name(text: &str) -> ConsumerGroupName {
    ConsumerGroupName::new(text).unwrap()
}

fn topic_name(topic: TopicId) -> TopicName {
    TopicName::new(if topic == A { "a" } else { "b" }).unwrap()
}

/// Returns generation 3. Unless it is empty, it has the member `m` with the instance ID `i`.
fn membership(state: ConsumerGroupState) -> Membership {
    let metadata = b"\0\0\0\0\0\x01\0\x01a".as_slice().into();
    let protocols = vec![MemberProtocol { name: "range".into(), metadata }];
    let properties = MemberProperties { instance_id: Some("i".into()), protocols, ..Default::default() };
    let member = Member { member_id: "m".into(), properties: Some(properties), ..Default::default() };
    let members = if state == Empty { Vec::new() } else { vec![member] };
    let protocol_type = "consumer".into();
    Membership { state: state.into(), generation: 3, protocol_type, members, ..Default::default() }
}

fn acquire(seen: u64, create: bool) -> Action {
    let coordinator = PopNode { node: NodeId(1), datacenter: "nyc".into(), address: "pop:1".into() };
    Action::Acquire { token_seen: FencingToken(seen), coordinator, create }
}

fn save(token: u64, number: u64, membership: Membership) -> Action {
    Action::Save { token: FencingToken(token), number, membership: membership.into() }
}

fn offsets(topic: TopicId, offset: i64, metadata: &str) -> Offsets {
    let (text, metadata) = (topic_name(topic).as_str().to_owned(), metadata.to_owned());
    let committed = CommittedOffset { topic: text, partition: 0, offset, metadata };
    Offsets::from([((topic, Partition::FIRST), Offset(committed))])
}

fn identity(member_id: &str, generation: i32) -> MemberIdentity {
    MemberIdentity { member_id: member_id.into(), instance_id: None, generation }
}

/// Returns the commit of a client that is no member.
fn commit(topic: TopicId, offset: i64) -> Action {
    Action::Commit { member: identity("", -1), epoch: 1, offsets: offsets(topic, offset, "") }
}

fn delete_offsets(topics: &[TopicId]) -> Action {
    let entry = |&topic: &TopicId| (topic, (topic_name(topic), BTreeSet::from([Partition::FIRST])));
    Action::DeleteOffsets(topics.iter().map(entry).collect())
}

#[test]
fn only_current_members_commit_while_there_are_members() {
    let replaced = MemberIdentity { instance_id: Some("i".into()), ..identity("old", 3) };
    for (state, member, error) in [
        (None, identity("", -1), None),
        (None, identity("m", 3), Some(GroupError::IllegalGeneration)),
        (Some(Empty), identity("m", -1), None),
        (Some(Empty), identity("m", 3), Some(GroupError::UnknownMemberId)),
        (Some(Stable), identity("m", 3), None),
        (Some(Stable), identity("m", 2), Some(GroupError::IllegalGeneration)),
        (Some(Stable), identity("m", -1), Some(GroupError::IllegalGeneration)),
        (Some(Stable), identity("", -1), Some(GroupError::UnknownMemberId)),
        (Some(Stable), replaced, Some(GroupError::FencedInstanceId)),
        (Some(PreparingRebalance), identity("m", 3), None),
        (Some(CompletingRebalance), identity("m", 3), Some(GroupError::RebalanceInProgress)),
    ] {
        let mut log = state.map_or_else(Log::new, |state| Log::with(membership(state)));
        let outcome =
            log.run(Action::Commit { member: member.clone(), epoch: 0, offsets: offsets(A, 5, "") });
        assert_eq!(outcome, error.map_or(Outcome::Done, Outcome::Rejected), "{state:?} {member:?}");
        assert_eq!(log.positions.lowest_position(A, Partition::FIRST).is_some(), error.is_none());
    }
}

#[test]
fn delayed_copy_cannot_undo_a_later_change() {
    for later in [commit(A, 9), delete_offsets(&[A]), Action::Delete] {
        let mut log = Log::new();
        let copy = log.change(commit(A, 5));
        log.send(copy.clone());
        assert_eq!(log.groups().decide(&copy), Decision::Answer(Outcome::Done));
        log.run(later.clone());
        assert_eq!(log.send(copy.clone()), Outcome::Conflict, "{later:?}");
        log.run(commit(B, 1));
        assert_eq!(log.send(copy), Outcome::Conflict, "{later:?}");
        assert_eq!(log.run(commit(A, 5)), Outcome::Done);
    }
    for deletion in [delete_offsets(&[A]), Action::Delete] {
        let mut log = Log::new();
        log.run(commit(A, 5));
        let copy = log.change(deletion);
        log.send(copy.clone());
        log.run(commit(A, 9));
        assert_eq!((log.send(copy), log.offsets()), (Outcome::Conflict, vec![(9, true)]));
    }
}

#[test]
fn member_cannot_undo_its_commit_of_a_later_epoch() {
    let by = |id: &str, epoch, offset| Action::Commit {
        member: identity(id, 3),
        epoch,
        offsets: offsets(A, offset, ""),
    };
    let mut two = membership(Stable);
    two.members.push(Member { member_id: "n".into(), ..Default::default() });
    for later in [1, 5, 1_000] {
        let mut log = Log::with(two.clone());
        log.run(by("m", 0, 5));
        let (old, new) = (log.index, log.index + 1);
        log.run(by("m", 0, later));
        assert!(matches!(log.run(by("m", old, 10)), Outcome::Fenced(_)), "{later}");
        for rewind in [by("m", new, 4), by("m", 0, 3), by("n", old, 2)] {
            assert_eq!(log.run(rewind), Outcome::Done);
        }
    }
}

#[test]
fn changes_of_other_offsets_cause_no_conflict() {
    let mut log = Log::with(membership(Empty));
    let first = log.change(commit(A, 5));
    log.run(commit(B, 1));
    log.name = name("other");
    log.run(commit(A, 1));
    log.run(Action::Delete);
    assert_eq!(log.send(first), Outcome::Done);
}

#[test]
fn saves_need_the_current_token_and_a_higher_number() {
    let mut log = Log::new();
    for action in [acquire(0, false), save(1, 1, membership(Stable)), delete_offsets(&[A]), Action::Delete] {
        assert_eq!(log.run(action), Outcome::NotFound);
    }
    let mut log = Log::with(membership(Stable));
    assert_eq!(log.run(save(1, 1, membership(Empty))), Outcome::Done);
    assert!(matches!(log.run(acquire(0, true)), Outcome::Fenced(_)));
    let Outcome::Acquired(header) = log.run(acquire(1, false)) else { panic!("not acquired") };
    assert_eq!((header.fencing_token.0, &*header.membership), (log.index, &membership(Stable)));
    assert_eq!(log.run(save(1, 2, membership(Empty))), Outcome::Fenced(header.clone()));
    assert_eq!(log.run(Action::Delete), Outcome::Rejected(GroupError::NonEmptyGroup));
    assert_eq!(log.run(save(header.fencing_token.0, 1, membership(Empty))), Outcome::Done);
    assert_eq!((log.run(Action::Delete), log.groups().counted_bytes()), (Outcome::Done, 0));
    assert!(matches!(log.run(acquire(1, true)), Outcome::Acquired(_)));
    assert!(matches!(log.run(save(1, 9, membership(Stable))), Outcome::Fenced(_)));
}

#[test]
fn offsets_in_subscribed_topics_are_not_deleted() {
    let workers = Membership { protocol_type: "connect".into(), ..membership(Stable) };
    for (membership, outcome, left) in [
        (membership(Empty), Outcome::OffsetsDeleted(vec![]), vec![]),
        (membership(Stable), Outcome::OffsetsDeleted(vec![A]), vec![(1, true)]),
        (workers, Outcome::Rejected(GroupError::NonEmptyGroup), vec![(1, true), (2, true)]),
    ] {
        let mut log = Log::with(membership);
        log.run(Action::Restore(offsets(A, 1, "")));
        log.run(Action::Restore(offsets(B, 2, "")));
        assert_eq!((log.run(delete_offsets(&[A, B])), log.offsets()), (outcome, left));
    }
}

#[test]
fn one_consumer_group_is_limited() {
    let mut log = Log::with(membership(Empty));
    let large = Membership { protocol_type: "x".repeat(MEMBERSHIP_BYTES_MAX + 1), ..membership(Empty) };
    assert_eq!(log.run(save(1, 2, large)), Outcome::Rejected(GroupError::GroupMaxSizeReached));
    let half = "x".repeat(OFFSETS_BYTES_MAX / 2);
    assert_eq!(log.run(Action::Restore(offsets(A, 1, &half))), Outcome::Done);
    assert_eq!(log.run(Action::Restore(offsets(A, 2, &half))), Outcome::Done);
    let second = log.run(Action::Restore(offsets(B, 1, &half)));
    assert_eq!(second, Outcome::Rejected(GroupError::InvalidCommitOffsetSize));
}

#[test]
fn full_owner_can_only_replace_bytes_and_leaves_room_for_others() {
    let mut log = Log::with(membership(Empty));
    log.run(commit(A, 1));
    let mut groups = log.positions.consumer_groups;
    groups.usage.add(1, BYTES_PER_PRINCIPAL_MAX - groups.counted_bytes());
    let is_full = |groups: &ConsumerGroups, text: &str, owner: u64, action: Action| {
        let change = Change { name: name(text), owner, index_seen: u64::MAX, action, owns_growth: false };
        groups.decide(&change) == Decision::Answer(Outcome::Full)
    };
    for (text, owner, action, expected) in [
        ("g", 1, commit(A, 2), false),
        ("g", 2, commit(B, 2), true),
        ("g", 1, save(1, 2, membership(Empty)), false),
        ("g", 1, save(1, 2, membership(Stable)), true),
        ("new", 1, acquire(0, true), true),
        ("new", 2, acquire(0, true), false),
    ] {
        assert_eq!(is_full(&groups, text, owner, action.clone()), expected, "{text} {action:?}");
    }
    groups.usage.add(NO_OWNER, BYTES_PER_PRINCIPAL_MAX);
    assert!(!is_full(&groups, "new", NO_OWNER, commit(A, 1)));
    groups.usage.add(NO_OWNER, BYTES_MAX - groups.counted_bytes());
    assert!(is_full(&groups, "new", NO_OWNER, commit(A, 1)) && is_full(&groups, "new", 2, commit(A, 1)));
}

#[test]
fn consumer_group_counts_toward_the_principal_that_makes_it_larger() {
    let mut log = Log::with(membership(Empty));
    log.run(commit(A, 1));
    let mut groups = log.positions.consumer_groups;
    let bytes = groups.counted_bytes();
    groups.usage.add(1, BYTES_PER_PRINCIPAL_MAX - bytes);
    // Principal 3 has room for another offset, but not for the whole consumer group.
    groups.usage.add(3, (BYTES_MAX - BYTES_PER_PRINCIPAL_MAX) / 8 - bytes);
    let steps = [
        (2, commit(A, 2), Outcome::Done, 1),
        (3, commit(B, 1), Outcome::Full, 1),
        (2, commit(B, 1), Outcome::Done, 2),
        (1, commit(B, 2), Outcome::Done, 2),
    ];
    for (index, (owner, action, outcome, owner_after)) in (100..).zip(steps) {
        let change = Change { name: name("g"), owner, index_seen: u64::MAX, action, owns_growth: true };
        assert_eq!(groups.apply(index, index, change), outcome, "entry {index}");
        assert_eq!(groups.find(&name("g")).unwrap().header().owner, owner_after, "entry {index}");
    }
    assert_eq!((groups.usage.count(1), groups.usage.count(2)), (1, 1));
}

#[test]
fn twenty_full_owners_leave_room_for_a_large_consumer_group() {
    let mut usage = Usage::default();
    for owner in 1..=20 {
        while usage.has_room(owner, 1 << 16) {
            usage.add(owner, 1 << 16);
        }
    }
    assert!(usage.has_room(21, 2 << 20));
    assert!(usage.has_room(1, 0), "an owner above its share can still commit");
}

#[test]
fn unchanged_commit_is_written_only_to_renew_the_offset() {
    let mut log = Log::new();
    log.run(commit(A, 5));
    log.pass_hours(1);
    assert_eq!(log.offsets(), [(5, true)]);
    log.pass_hours(OFFSET_RENEWAL_HOURS - 2);
    assert_eq!(log.groups().decide(&log.change(commit(A, 5))), Decision::Answer(Outcome::Done));
    log.pass_hours(1);
    log.run(commit(A, 5));
    assert_eq!(log.offsets(), [(5, false)]);
    log.pass_hours(OFFSET_EXPIRY_HOURS);
    assert_eq!(log.offsets(), [(5, false)]);
    log.pass_hours(1);
    assert_eq!((log.groups().len(), log.groups().counted_bytes()), (0, 0));
}

#[test]
fn subscribed_offsets_and_members_do_not_expire() {
    let mut log = Log::with(membership(Stable));
    log.run(Action::Restore(offsets(A, 1, "")));
    log.run(Action::Restore(offsets(B, 2, "")));
    log.pass_hours(OFFSET_EXPIRY_HOURS + 1);
    log.run(save(1, 2, membership(Empty)));
    log.pass_hours(1);
    assert_eq!(log.offsets(), [(1, false)]);
    log.run(delete_offsets(&[A]));
    assert_eq!(log.append(Entry::HourPassed { hour_seen: 0 }), ApplyResult::ConsumerGroup(Outcome::Conflict));
    log.pass_hours(1);
    assert_eq!(log.groups().len(), 1);
    log.pass_hours(1);
    assert!(log.groups().is_empty());
}

#[test]
fn offsets_hold_messages_until_their_topic_is_deleted_also_after_a_snapshot() {
    let mut log = Log::with(membership(Stable));
    for (text, topic, offset) in [("x1", A, 7), ("x2", A, -1), ("x3", A, 9), ("y", B, i64::MAX)] {
        log.name = name(text);
        log.run(commit(topic, offset));
    }
    let (snapshot, bytes) = (log.positions.snapshot(), log.groups().counted_bytes());
    log.positions = Positions::default();
    log.positions.restore(&snapshot).unwrap();
    assert_eq!((log.positions.snapshot(), log.groups().counted_bytes()), (snapshot, bytes));
    for (prefix, after, names) in
        [("x", "", "x1 x2 x3"), ("x", "x1", "x2 x3"), ("y", "g", "y"), ("", "x3", "y")]
    {
        assert_eq!(
            Vec::from_iter(log.groups().scan(prefix, after).map(ConsumerGroup::name)).join(" "),
            names
        );
    }

    assert_eq!(log.positions.lowest_position(A, Partition::FIRST), Some(MessageId(7)));
    assert_eq!(log.positions.lowest_position(A, Partition::new(1).unwrap()), None);
    assert_eq!(log.positions.lowest_position(B, Partition::FIRST), Some(MessageId(PEER_NUMBER_MAX)));
    assert_eq!(Vec::from_iter(log.positions.topics(TopicId(0))), [A, B]);
    log.append(Entry::TopicDeleted(A));
    assert_eq!(Vec::from_iter(log.positions.topics(TopicId(0))), [B]);
    assert!(log.groups().counted_bytes() < bytes);
}

/// Admits the transaction `key`. With an outcome, it ends that transaction instead.
fn advance(key: u64, commit: Option<bool>) -> Entry {
    let numbers = [key, commit.map_or(key, |_| key + 10), if commit == Some(true) { key } else { 0 }];
    let [key, number, committed] = numbers.map(TransactionNumber);
    Entry::Advance(Advance { key, number, committed, admits: true, ..Advance::default() })
}

fn pending(transaction: u64, member: MemberIdentity, offset: i64) -> Action {
    Action::CommitPending {
        member,
        transaction: TransactionNumber(transaction),
        offsets: offsets(A, offset, ""),
    }
}

#[test]
fn committed_offset_that_was_written_last_wins() {
    // The offset is 5. Transactions 1 and 2 write their numbers. Then follow the actions, and the ends of the transactions.
    for (actions, ends, expected) in [
        (vec![], [(1, true), (2, true)], 2),
        (vec![], [(2, true), (1, true)], 2),
        (vec![], [(1, true), (2, false)], 1),
        (vec![], [(1, false), (2, false)], 5),
        (vec![pending(1, identity("", -1), 3)], [(1, true), (2, true)], 3),
        (vec![commit(A, 5)], [(1, true), (2, true)], 5),
        (vec![Action::Delete, commit(B, 6)], [(1, true), (2, true)], 6),
    ] {
        let mut log = Log::new();
        log.run(commit(A, 5));
        let bytes = log.groups().counted_bytes();
        for key in [1, 2] {
            log.append(advance(key, None));
            assert_eq!(log.run(pending(key, identity("", -1), key.cast_signed())), Outcome::Done);
        }
        log.positions.restore(&log.positions.snapshot()).unwrap();
        let pending_count = |log: &Log| log.groups().find(&log.name).unwrap().pending_offsets().count();
        assert_eq!((log.offsets(), pending_count(&log)), (vec![(5, true)], 1));
        for action in actions {
            assert_eq!(log.run(action), Outcome::Done);
        }
        for (key, commit) in ends {
            log.append(advance(key, Some(commit)));
        }
        assert_eq!((log.offsets(), pending_count(&log)), (vec![(expected, true)], 0), "{ends:?}");
        assert_eq!(log.groups().counted_bytes(), bytes);
    }
}

#[test]
fn deletion_of_offsets_includes_pending_ones() {
    let mut log = Log::new();
    log.run(commit(B, 6));
    let (bytes, late) = (log.groups().counted_bytes(), log.change(delete_offsets(&[A])));
    log.append(advance(1, None));
    let copy = log.change(pending(1, identity("", -1), 4));
    log.send(copy.clone());
    assert_eq!(log.send(late), Outcome::Conflict);
    assert_eq!(log.run(delete_offsets(&[A])), Outcome::OffsetsDeleted(vec![]));
    assert_eq!(log.send(copy), Outcome::Conflict);
    log.append(advance(1, Some(true)));
    assert_eq!((log.offsets(), log.groups().counted_bytes()), (vec![(6, true)], bytes));
}

#[test]
fn offset_does_not_expire_while_its_partition_has_a_pending_one() {
    let mut log = Log::new();
    log.run(commit(A, 5));
    log.run(commit(B, 6));
    log.pass_hours(OFFSET_EXPIRY_HOURS);
    log.append(advance(1, None));
    log.run(pending(1, identity("", -1), 7));
    log.pass_hours(1);
    log.append(advance(1, Some(false)));
    assert_eq!(log.offsets(), [(5, false)]);
}

#[test]
fn pending_offset_needs_the_current_generation_and_transaction() {
    let mut log = Log::with(membership(CompletingRebalance));
    log.append(advance(1, None));
    let late = log.change(pending(1, identity("m", 3), 4));
    let late_plain = log.change(Action::Restore(offsets(A, 4, "")));
    for (member, error) in [
        (identity("m", 3), None),
        (identity("", -1), None),
        (identity("m", 2), Some(GroupError::IllegalGeneration)),
        (identity("other", 3), Some(GroupError::UnknownMemberId)),
    ] {
        assert_eq!(log.run(pending(1, member, 5)), error.map_or(Outcome::Done, Outcome::Rejected));
    }
    for change in [late.clone(), late_plain] {
        assert_eq!(log.send(change), Outcome::Conflict, "it would replace a later offset");
    }
    log.append(advance(1, Some(false)));
    assert_eq!(log.send(late), Outcome::Conflict, "its transaction has ended");
}
