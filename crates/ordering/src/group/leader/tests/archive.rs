//! Tests of the uploads that the leader accepts and the state applies, and of the other entries in a partition with an archive.

use proptest::prelude::*;
use trunkline_api::Message as _;
use trunkline_api::v1::{TopicOptions, TopicRestore};
use trunkline_migration::ORDERING;
use trunkline_types::ProducerId;
use trunkline_types::archive::{ArchiveState, ArchivedObject, ObjectDigest};
use trunkline_types::recovery::{RecoveryNumber, SKIPPED_IDS};
use trunkline_types::transactions::{Advance, TransactionNumber};

use super::*;
use crate::group::{
    CompactionPolicy, OrderEvent, ProducerReference, RunKind, Topic, TopicProgress, Upload, WrittenCopies,
};

const HOUR: u64 = 3_600_000;
const START: u64 = 500_000 * HOUR;
const TOPIC: TopicId = TopicId(2 << 16);
const COMPACTED: Option<CompactionPolicy> =
    Some(CompactionPolicy { tombstone_ms: HOUR, lag_min_ms: 0, lag_max_ms: u64::MAX });

/// Returns datacenters with one store each, numbered from 1, that have locations.
fn replicas(datacenters: usize, lost: &[usize]) -> Replicas {
    let stores =
        (0..datacenters).map(|datacenter| Replica { store: NodeId(datacenter as u64 + 1), datacenter });
    Replicas::new(datacenters, BTreeMap::from([(BUCKET, stores.collect())]))
        .with_lost_datacenters(lost.iter().copied().collect())
        .with_locations(true)
}

/// Returns an upload with an object between each two of `bounds`.
fn upload(serial: u64, bounds: &[u64]) -> Upload {
    let object = |pair: &[u64]| ArchivedObject {
        serial,
        first: MessageId(pair[0]),
        end: MessageId(pair[1]),
        ..ArchivedObject::default()
    };
    let objects = bounds.windows(2).map(object).collect();
    Upload { map_version: 1, topic: TOPIC, serial, objects, replaces_first: false }
}

fn replacement(serial: u64, bounds: &[u64]) -> Upload {
    Upload { replaces_first: true, ..upload(serial, bounds) }
}

fn archived(next_serial: u64, earliest: u64, below: u64, objects: &[ArchivedObject]) -> OrderEvent {
    let state = ArchiveState { next_serial, earliest: MessageId(earliest), below: MessageId(below) };
    OrderEvent::Archived { topic: TOPIC, state, objects: objects.to_vec() }
}

fn trimmed(below: u64) -> OrderEvent {
    OrderEvent::Trimmed { topic: TOPIC, below: MessageId(below) }
}

/// A group in three datacenters, and its retention time.
struct Fixture {
    group: Group,
    now_ms: u64,
}

impl Fixture {
    fn empty() -> Self {
        let mut group = Group::new();
        group.leader.set_replicas(replicas(3, &[]));
        Self { group, now_ms: START }
    }

    /// Returns a group whose topic got ten IDs at each of the hours 0 to 3. Every datacenter has them.
    fn new(retention: Retention) -> Self {
        let mut fixture = Self::empty();
        fixture.group.create_with_retention("old", retention);
        for hour in 0..4 {
            fixture.now_ms = START + hour * HOUR;
            fixture.assign(RunKind::Topic(2), 10, 0);
        }
        fixture.report(1);
        fixture
    }

    /// Like [`Self::new`], with the objects 1..11 and 11..31.
    fn archived(retention: Retention) -> Self {
        let mut fixture = Self::new(retention);
        assert!(fixture.commit(upload(0, &[1, 11, 31])));
        fixture
    }

    /// Returns a group whose topic is being restored, and has the IDs 101 to 140.
    fn restoring() -> Self {
        let mut fixture = Self::empty();
        let options = TopicOptions { restore: Some(TopicRestore::default()), ..TopicOptions::default() };
        let (name, partitions) = ("old".to_owned(), vec![(options.encode_to_vec(), MessageId(101))]);
        fixture.group.apply(&Entry::RestoreTopic {
            name,
            partitions,
            counter_min: 1,
            compactions: Vec::new(),
        });
        fixture.assign_from(TOPIC, ProducerId::RESTORE, 101, 40, 0);
        fixture.report(1);
        fixture
    }

    fn assign(&mut self, kind: RunKind, count: u64, transaction: u64) {
        let log_id = log(1, 1, 1);
        let from = self.group.state.logs().first_unordered(&log_id).unwrap_or(Sequence(1));
        let runs = vec![PartRun { kind, count, batch_continues: false, seen_below: MessageId(transaction) }];
        let logs = vec![LogPart {
            log: LogReference::Id { log_id, predecessor: None },
            from,
            runs,
            after: Vec::new(),
        }];
        let time = Some(EntryTime::at(self.now_ms));
        self.group.apply(&Entry::Assign(Assignment { map_version: 1, time, drop_events_through: 0, logs }));
    }

    fn assign_from(
        &mut self,
        topic: TopicId,
        producer: ProducerId,
        sequence: u64,
        count: u64,
        transaction: u64,
    ) {
        let (topic_counter, producer) = (topic.counter(), ProducerReference::Id(producer));
        self.assign(RunKind::WithProducer { topic_counter, producer, sequence }, count, transaction);
    }

    /// Reports that every store has all messages, and that those below `excess_below` exceed the size limit.
    fn report(&mut self, excess_below: u64) {
        for store in 1..=3 {
            self.report_from(store, MessageId::MAX, excess_below);
        }
    }

    fn report_from(&mut self, store: u64, readable_end: MessageId, excess_below: u64) {
        let topics = self.group.state.topics().iter().map(|topic| {
            let (readable_end, excess_below) = (topic.next_id.min(readable_end), MessageId(excess_below));
            (topic.id, TopicProgress { readable_end, excess_below, bytes_limit: topic.retention.bytes })
        });
        let (topics, event_index) = (topics.collect(), self.group.index);
        let progress = StoreProgress { topics, event_index, ..StoreProgress::default() };
        self.group.leader.progress(source(store), progress);
    }

    fn entry(&self, upload: Upload) -> Option<Entry> {
        self.group.leader.archive_entry(&self.group.state, 1, upload)
    }

    /// Applies an entry in its stored form, and returns whether it has had an effect.
    fn apply(&mut self, entry: &Entry) -> bool {
        let result = self.group.apply(&Entry::decode(&entry.encode()).unwrap());
        assert_eq!(GroupState::restore(LAYOUT, &self.group.state.snapshot()).as_ref(), Ok(&self.group.state));
        result != ApplyResult::Changed(0)
    }

    fn commit(&mut self, upload: Upload) -> bool {
        self.entry(upload).is_some_and(|entry| self.apply(&entry))
    }

    /// Asserts that the leader rejects `upload`, and that the state would too.
    fn assert_rejected(&mut self, upload: Upload) {
        let before = self.group.state.topics().clone();
        assert_eq!(self.entry(upload.clone()), None);
        assert!(!self.apply(&Entry::Archive(upload.clone())), "{upload:?}");
        assert_eq!((self.group.state.topics(), self.events()), (&before, Vec::new()));
    }

    fn trim(&mut self) {
        if let Some(proposal) =
            self.group.leader.propose_trim(&self.group.state, 1, EntryTime::at(self.now_ms))
        {
            self.group.commit(&proposal);
        }
    }

    fn trim_below(&mut self, below: u64) {
        self.group.apply(&Entry::RequestTrim { topic: TOPIC, below: MessageId(below) });
        self.trim();
    }

    fn configure(&mut self, options: &TopicOptions, retention: Retention) {
        let (config_index, options) = (self.topic().config_index, vec![options.encode_to_vec()]);
        self.group.apply(&Entry::ConfigureTopic { topic: TOPIC, config_index, options, retention });
    }

    fn set_compaction(&mut self, compaction: Option<CompactionPolicy>) {
        self.configure(&TopicOptions::default(), Retention { compaction, ..Retention::default() });
    }

    fn compaction_step(&mut self, step: CompactionStep) -> ApplyResult {
        let time = EntryTime::at(self.now_ms);
        match self.group.leader.compaction_entry(&self.group.state, 1, time, TOPIC, step) {
            Ok(entry) => self.group.apply(&entry),
            Err(outcome) => ApplyResult::Compaction(outcome),
        }
    }

    /// Runs a compaction that keeps three messages. Returns the IDs that it has covered, or `None` if it may not begin.
    fn compact(&mut self) -> Option<(u64, u64)> {
        let begun =
            self.compaction_step(CompactionStep::Begin { store: NodeId(1), below_max: MessageId::MAX });
        let ApplyResult::Compaction(CompactionOutcome::Begun { bounds, first_number }) = begun else {
            return None;
        };
        self.assign_from(TOPIC.compacted_log(), ProducerId::COMPACTION, first_number, 3, 0);
        self.report(1);
        let written = WrittenCopies { first_number, count: 3, excess_below: MessageId(0), bytes_limit: 0 };
        let finished = self.compaction_step(CompactionStep::Finish(written));
        assert_eq!(finished, ApplyResult::Compaction(CompactionOutcome::Finished));
        Some((bounds.earliest.0, bounds.below.0))
    }

    fn recover(&mut self, number: u32, has_archive: bool) {
        self.apply(&Entry::Recover { number: RecoveryNumber(number), lost_stores: Vec::new(), has_archive });
    }

    fn topic(&self) -> &Topic {
        self.group.state.topics().get(TOPIC).unwrap()
    }

    /// Returns the first unexpired ID, and the first one of the partition's own log.
    fn ids(&self) -> (u64, u64) {
        (self.topic().first_readable_id().0, self.topic().earliest_id.0)
    }

    fn below_max(&self) -> u64 {
        self.group.leader.archivable_below(&self.group.state, self.topic()).0
    }

    /// Returns the events of the last entry.
    fn events(&self) -> Vec<OrderEvent> {
        let last = self.group.state.history().iter().filter(|at| at.index == self.group.index);
        last.flat_map(|at| at.events.to_vec()).collect()
    }
}

#[test]
fn upload_trims_the_local_log_but_expires_nothing() {
    let mut fixture = Fixture::new(Retention::default());
    let older = |fixture: &Fixture| {
        [0, 1, 2, 3, 4].map(|hours| fixture.topic().older_than(hours * HOUR, fixture.now_ms))
    };
    let ages = older(&fixture);
    let first = upload(0, &[1, 11, 31]);
    assert!(fixture.commit(first.clone()));
    assert_eq!(fixture.events(), [archived(1, 1, 31, &first.objects), trimmed(31)]);
    assert_eq!((fixture.ids(), older(&fixture)), ((1, 31), ages));
    assert!(fixture.commit(upload(1, &[31, 41])));
    assert_eq!((fixture.ids(), fixture.topic().archive().ids()), ((1, 41), MessageId(1)..MessageId(41)));
    assert_eq!(fixture.group.state.transactions().stable_end(fixture.topic()), MessageId(41));
}

#[test]
fn exactly_one_of_two_uploaders_commits() {
    let mut fixture = Fixture::new(Retention::default());
    let mut other = upload(0, &[1, 11]);
    other.objects[0].digest = ObjectDigest([9; 16]);
    let [first, same_ids, longer] =
        [upload(0, &[1, 11]), other, upload(0, &[1, 21])].map(|upload| fixture.entry(upload).unwrap());
    let effects = [&first, &same_ids, &longer, &first].map(|entry| fixture.apply(entry));
    assert_eq!(effects, [true, false, false, false]);
    assert_eq!((fixture.ids(), fixture.topic().archive().next_serial), ((1, 11), 1));
}

#[test]
fn empty_entry_prevents_the_commit_of_an_abandoned_upload() {
    let mut fixture = Fixture::new(Retention::default());
    let delayed = fixture.entry(upload(0, &[1, 11])).unwrap();
    assert!(fixture.commit(upload(0, &[])));
    assert_eq!((fixture.events(), fixture.ids()), (vec![archived(1, 0, 0, &[])], (1, 1)));
    assert!(!fixture.apply(&delayed));
    assert!(fixture.commit(upload(1, &[1, 11])) && fixture.commit(upload(2, &[])));
    assert_eq!(fixture.events(), [archived(3, 1, 11, &[])]);
}

#[test]
fn objects_must_continue_the_archive() {
    let mut fixture = Fixture::new(Retention::default());
    assert!(fixture.commit(upload(0, &[1, 11])));
    let edited = |edit: fn(&mut ArchivedObject)| {
        let mut upload = upload(1, &[11, 21, 31]);
        edit(&mut upload.objects[1]);
        upload
    };
    for invalid in [
        upload(0, &[11, 21]),
        upload(2, &[11, 21]),
        upload(1, &[12, 21]),
        upload(1, &[10, 21]),
        upload(1, &[11, 42]),
        upload(1, &[11, 21, 21]),
        upload(1, &Vec::from_iter(11..=28)),
        edited(|object| object.first += 1),
        edited(|object| object.first = MessageId(20)),
        edited(|object| object.serial = 0),
        Upload { topic: TopicId::new(9, BUCKET), ..upload(0, &[]) },
    ] {
        fixture.assert_rejected(invalid);
    }
    assert!(fixture.commit(upload(1, &Vec::from_iter(11..=27))));
}

#[test]
fn trim_may_overtake_an_upload_within_its_first_object() {
    let mut fixture = Fixture::new(Retention::default());
    fixture.trim_below(11);
    fixture.assert_rejected(upload(0, &[1, 11, 21]));
    fixture.assert_rejected(upload(0, &[12, 21]));
    assert!(fixture.commit(upload(0, &[1, 12, 21])));
    assert_eq!(fixture.ids(), (11, 21), "expired messages do not return");
}

#[test]
fn objects_need_every_surviving_datacenter_and_at_least_two() {
    // (datacenters, the lost ones, each store's readable end, expected limit)
    let cases: [(usize, &[usize], &[u64], u64); 7] = [
        (3, &[], &[41, 31, 21], 21),
        (3, &[], &[41, 41], 1),
        (3, &[2], &[41, 31], 31),
        (3, &[1, 2], &[41, 41, 41], 1),
        (2, &[], &[41, 41], 41),
        (2, &[1], &[41], 1),
        (1, &[], &[41], 41),
    ];
    for (datacenters, lost, readable, expected) in cases {
        let mut fixture = Fixture::new(Retention::default());
        fixture.group.leader = Leader::new(replicas(datacenters, lost));
        for (store, &end) in (1..).zip(readable) {
            fixture.report_from(store, MessageId(end), 1);
        }
        assert_eq!(fixture.below_max(), expected, "{datacenters} datacenters, {lost:?} lost, {readable:?}");
        assert_eq!(fixture.entry(upload(0, &[1, expected + 1])), None);
        assert_eq!(fixture.commit(upload(0, &[1, expected])), expected > 1);
    }
}

#[test]
fn single_surviving_location_allows_only_empty_entries() {
    let mut fixture = Fixture::archived(Retention::default());
    fixture.group.leader.set_replicas(replicas(3, &[1, 2]));
    assert_eq!(fixture.entry(replacement(1, &[1, 11])), None);
    assert!(fixture.commit(upload(1, &[])));
}

#[test]
fn cluster_without_locations_writes_nothing_new() {
    let mut fixture = Fixture::new(Retention::default());
    fixture.group.leader.set_replicas(replicas(3, &[]).with_locations(false));
    assert_eq!(fixture.below_max(), 1);
    assert_eq!([upload(0, &[]), upload(0, &[1, 11])].map(|upload| fixture.entry(upload)), [None, None]);
    fixture.trim_below(11);
    assert_eq!(fixture.events(), [trimmed(11)]);
    assert!(ORDERING.snapshot.to_version_1(&fixture.group.state.snapshot()).is_ok());
    fixture.recover(1, false);
    assert_eq!(fixture.topic().archive, None);
}

#[test]
fn feature_version_1_cannot_express_an_archive() {
    let fixture = Fixture::archived(Retention::default());
    assert!(ORDERING.entry.to_version_1(&Entry::Archive(upload(0, &[])).encode()).is_err());
    assert!(ORDERING.snapshot.to_version_1(&fixture.group.state.snapshot()).is_err());
}

#[test]
fn upload_needs_the_current_map() {
    let mut fixture = Fixture::new(Retention::default());
    for map_version in [0, 2] {
        assert_eq!(fixture.entry(Upload { map_version, ..upload(0, &[1, 11]) }), None);
    }
    let in_flight = fixture.entry(upload(0, &[1, 11])).unwrap();
    fixture.apply(&Entry::Cutover(Cutover { map_version: 2, ..Cutover::default() }));
    assert!(!fixture.apply(&in_flight));
    let current = Upload { map_version: 2, ..upload(0, &[1, 11]) };
    let entry = fixture.group.leader.archive_entry(&fixture.group.state, 2, current).unwrap();
    assert!(fixture.apply(&entry));
}

#[test]
fn objects_end_below_the_oldest_open_transaction() {
    let mut fixture = Fixture::new(Retention::default());
    let advance = |number| {
        let (key, number) = (TransactionNumber(1), TransactionNumber(number));
        Entry::AdvanceTransaction(Advance { key, number, admits: true, ..Advance::default() })
    };
    fixture.apply(&advance(10));
    fixture.assign_from(TOPIC, ProducerId::of_transactional(1, 0), 1, 2, 10);
    fixture.assign(RunKind::Topic(2), 8, 0);
    fixture.report(1);
    assert_eq!(fixture.below_max(), 41);
    fixture.assert_rejected(upload(0, &[1, 42]));
    assert!(fixture.commit(upload(0, &[1, 41])));
    fixture.trim_below(42);
    assert_eq!(fixture.below_max(), 42, "the transaction is open although its first record has expired");
    fixture.apply(&advance(11));
    assert_eq!(fixture.below_max(), 51, "aborted records are archived");
}

#[test]
fn keep_local_stops_uploads_but_not_erasure() {
    let mut fixture = Fixture::archived(Retention::default());
    fixture.configure(&TopicOptions { keep_local: true, ..TopicOptions::default() }, Retention::default());
    assert_eq!((fixture.below_max(), fixture.entry(upload(1, &[31, 41]))), (31, None));
    fixture.trim_below(5);
    assert!(fixture.commit(replacement(1, &[5, 11])));
}

#[test]
fn hidden_topics_have_no_archive() {
    let mut fixture = Fixture::new(Retention::default());
    let topic = TOPIC.delay_log();
    fixture.assign(RunKind::Topic(topic.counter()), 10, 0);
    fixture.report(1);
    let log = fixture.group.state.topics().get(topic).unwrap();
    assert_eq!(fixture.group.leader.archivable_below(&fixture.group.state, log), MessageId(1));
    for bounds in [&[][..], &[1, 11]] {
        fixture.assert_rejected(Upload { topic, ..upload(0, bounds) });
    }
}

#[test]
fn replacement_must_be_the_first_object() {
    let mut fixture = Fixture::archived(Retention::default());
    fixture.trim_below(5);
    for bounds in [&[6, 11][..], &[11, 31], &[5, 32], &[5, 11, 31], &[]] {
        fixture.assert_rejected(replacement(1, bounds));
    }
    let overtaken = replacement(1, &[5, 11]);
    fixture.trim_below(7);
    assert!(fixture.commit(overtaken.clone()));
    assert_eq!(fixture.events(), [archived(2, 7, 31, &overtaken.objects)]);
}

#[test]
fn replacement_of_an_expired_object_is_rejected() {
    for below in [11, 31, 35] {
        let mut fixture = Fixture::archived(Retention::default());
        fixture.trim_below(5);
        let in_flight = fixture.entry(replacement(1, &[5, 11])).unwrap();
        fixture.trim_below(below);
        assert!(!fixture.apply(&in_flight), "trimmed below {below}");
    }
}

#[test]
fn archived_messages_expire_by_age_without_any_location() {
    let mut fixture = Fixture::archived(Retention { age_ms: 5 * HOUR, ..Retention::default() });
    fixture.group.leader.set_replicas(replicas(3, &[]).with_locations(false));
    for (hours, expected_ids, expected_events) in [
        (5, (11, 31), vec![archived(1, 11, 31, &[])]),
        (6, (21, 31), vec![archived(1, 21, 31, &[])]),
        (8, (41, 41), vec![archived(1, 31, 31, &[]), trimmed(41)]),
    ] {
        fixture.now_ms = START + hours * HOUR;
        fixture.trim();
        assert_eq!((fixture.ids(), fixture.events()), (expected_ids, expected_events), "at hour {hours}");
    }
}

#[test]
fn archive_restarts_after_it_has_expired() {
    let mut fixture = Fixture::archived(Retention::default());
    fixture.trim_below(33);
    fixture.trim_below(35);
    assert_eq!(fixture.events(), [trimmed(35)]);
    assert!(fixture.commit(upload(1, &[35, 41])));
    assert_eq!(fixture.ids(), (35, 41));
}

#[test]
fn size_limit_trims_archived_messages() {
    for (excess_below, expected) in [(1, (1, 31)), (11, (11, 31)), (31, (31, 31)), (35, (35, 35))] {
        let mut fixture = Fixture::archived(Retention { bytes: 1 << 20, ..Retention::default() });
        fixture.report(excess_below);
        fixture.trim();
        assert_eq!(fixture.ids(), expected);
    }
}

#[test]
fn unacknowledged_archived_messages_are_retained() {
    let retention = Retention { age_ms: HOUR, until_acknowledged_ms: 99 * HOUR, ..Retention::default() };
    let mut fixture = Fixture::archived(retention);
    fixture.trim();
    assert_eq!(fixture.ids(), (1, 31));
    let awaiting = fixture.group.leader.topics_awaiting_acks(&fixture.group.state, fixture.now_ms);
    assert_eq!(awaiting, [(TOPIC, MessageId(41))]);
    fixture.group.leader.record_acknowledged(BTreeMap::from([(TOPIC, MessageId(8))]));
    fixture.trim();
    assert_eq!(fixture.ids(), (8, 31));
}

#[test]
fn upload_has_no_effect_after_the_deletion_of_its_topic() {
    let mut fixture = Fixture::new(Retention::default());
    let in_flight = fixture.entry(upload(0, &[1, 11])).unwrap();
    fixture.apply(&Entry::DeleteTopic { topic: TOPIC });
    fixture.group.create("old");
    assert!(!fixture.apply(&in_flight));
    assert_eq!(fixture.group.state.topics().find("old").unwrap().archive, None);
}

#[test]
fn compaction_takes_over_the_archived_messages() {
    let mut fixture = Fixture::archived(Retention::default());
    fixture.trim_below(5);
    let in_flight = fixture.entry(upload(1, &[31, 41])).unwrap();
    fixture.set_compaction(COMPACTED);
    assert!(!fixture.apply(&in_flight));
    assert!(fixture.commit(replacement(1, &[5, 11])), "erasure does not wait for the compaction");
    assert_eq!(fixture.compact(), Some((5, 41)));
    assert_eq!(fixture.events()[1..], [archived(2, 31, 31, &[]), trimmed(41)]);
    assert_eq!(fixture.ids(), (5, 41));
    fixture.assert_rejected(replacement(2, &[5, 11]));
}

#[test]
fn compaction_waits_until_it_can_cover_the_whole_archive() {
    let mut fixture = Fixture::archived(Retention::default());
    fixture.set_compaction(COMPACTED.map(|policy| CompactionPolicy { lag_min_ms: 2 * HOUR, ..policy }));
    assert_eq!(fixture.compact(), None);
    fixture.now_ms += HOUR;
    assert_eq!(fixture.compact(), Some((1, 31)));
    assert_eq!((fixture.ids(), fixture.topic().archive().first()), ((1, 31), None));
}

#[test]
fn compacted_part_blocks_uploads_until_it_has_expired() {
    let mut fixture = Fixture::new(Retention { compaction: COMPACTED, ..Retention::default() });
    fixture.assert_rejected(upload(0, &[1, 11]));
    fixture.compact().unwrap();
    fixture.set_compaction(None);
    fixture.assign(RunKind::Topic(2), 10, 0);
    fixture.report(1);
    fixture.assert_rejected(upload(0, &[41, 51]));
    fixture.trim_below(41);
    assert!(fixture.commit(upload(0, &[41, 51])));
}

#[test]
fn restore_continues_while_its_messages_are_archived() {
    let mut fixture = Fixture::restoring();
    assert!(fixture.commit(upload(0, &[101, 141])));
    fixture.assign_from(TOPIC, ProducerId::RESTORE, 131, 20, 0);
    fixture.configure(&TopicOptions::default(), Retention { age_ms: HOUR, ..Retention::default() });
    fixture.report(1);
    fixture.trim();
    assert_eq!((fixture.ids(), fixture.topic().next_id), ((101, 141), MessageId(151)));
}

#[test]
fn recovery_uses_up_the_serials_of_the_lost_datacenters() {
    let mut fixture = Fixture::archived(Retention::default());
    let serial = RecoveryNumber(2).first_version();
    fixture.recover(2, true);
    assert!(fixture.events().contains(&archived(serial, 1, 31, &[])));
    let never_archived = fixture.group.state.topics().find("one").unwrap();
    assert_eq!(never_archived.archive(), ArchiveState { next_serial: serial, ..ArchiveState::default() });
    fixture.report(1);
    fixture.assert_rejected(upload(1, &[31, 41]));
    assert!(fixture.commit(upload(serial, &[31, 41 + SKIPPED_IDS])));
}

#[test]
fn recovery_skips_the_serials_but_no_ids_of_a_restore() {
    let mut fixture = Fixture::restoring();
    let serial = RecoveryNumber(1).first_version();
    fixture.recover(1, true);
    assert_eq!((fixture.topic().archive().next_serial, fixture.topic().next_id), (serial, MessageId(141)));
    assert!(fixture.commit(upload(serial, &[101, 141])));
    fixture.configure(&TopicOptions::default(), Retention::default());
    assert_eq!(fixture.topic().next_id.0, 141 + SKIPPED_IDS);
    assert_eq!(fixture.topic().archive().next_serial, serial + 1, "no serial is reused");
}

proptest! {
    /// Stores that are behind propose uploads and replacements between trims. The objects of the events must always cover the
    /// archived range, and only trims may move the first readable ID.
    #[test]
    fn stale_uploads_leave_no_gap(steps in prop::collection::vec((0u8..4, 0usize..4, 1u64..6), 1..40)) {
        let mut fixture = Fixture::new(Retention::default());
        let mut rows: Vec<ArchivedObject> = Vec::new();
        let (mut views, mut expired_below) = (Vec::new(), 1);
        for (kind, lag, count) in steps {
            views.push((fixture.ids(), rows.first().copied()));
            let ((first, local), first_row) = views[views.len().saturating_sub(1 + lag)];
            let serial = fixture.topic().archive().next_serial;
            match (kind, first_row) {
                (0, _) => {
                    expired_below = (expired_below + count).min(41);
                    fixture.trim_below(expired_below);
                }
                (1, Some(row)) => _ = fixture.apply(&Entry::Archive(replacement(serial, &[first, row.end.0]))),
                _ => _ = fixture.apply(&Entry::Archive(upload(serial, &[local, local + count, local + 2 * count]))),
            }
            for event in fixture.events() {
                let OrderEvent::Archived { state, objects, .. } = event else { continue };
                rows.retain(|row| row.end > state.earliest && objects.iter().all(|new| new.end != row.end));
                rows.extend(objects);
                rows.sort_by_key(|row| row.end);
            }
            let (first, local) = fixture.ids();
            prop_assert_eq!(first, expired_below);
            let covered = rows.iter().flat_map(|row| row.first.0.max(first)..row.end.0);
            prop_assert_eq!(Vec::from_iter(covered), Vec::from_iter(first..local));
        }
    }
}
