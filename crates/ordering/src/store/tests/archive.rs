//! Tests of the index of archived messages, and of the size limits that include them.

use trunkline_types::archive::{ArchiveState, ArchivedObject};

use super::*;

const KIB: u64 = 1 << 10;

/// Returns an object whose messages have 1 KiB each.
fn object(serial: u64, first: u64, end: u64) -> ArchivedObject {
    let message_bytes = (end - first) * KIB;
    let (first, end) = (MessageId(first), MessageId(end));
    ArchivedObject {
        serial,
        first,
        end,
        bytes: message_bytes + 100,
        message_bytes,
        ..ArchivedObject::default()
    }
}

fn state(next_serial: u64, earliest: u64, below: u64) -> ArchiveState {
    ArchiveState { next_serial, earliest: MessageId(earliest), below: MessageId(below) }
}

/// Returns the events of an entry that changes the archive.
fn archived(state: ArchiveState, objects: &[ArchivedObject]) -> Vec<OrderEvent> {
    vec![
        OrderEvent::Archived { topic: topic(1), state, objects: objects.to_vec() },
        OrderEvent::Trimmed { topic: topic(1), below: state.below },
    ]
}

/// Returns a store that lacks the records of a topic's 1,000 messages, of which the first 300 are in three objects.
fn archiving() -> Store {
    let mut store = Store::new();
    store.stage(vec![created(1), opened(5, log_id(1, 1)), ordered(5, 1, vec![run(1, 1, 1_000)])]);
    store.stage(archived(state(1, 1, 201), &[object(0, 1, 101), object(0, 101, 201)]));
    store.stage(archived(state(2, 1, 301), &[object(1, 201, 301)]));
    store.publish();
    store
}

fn archive(store: &Store) -> &ArchiveIndex {
    store.catalog.topic(topic(1)).unwrap().archive().unwrap()
}

fn ends(store: &Store) -> Vec<u64> {
    archive(store).objects().iter().map(|object| object.end.0).collect()
}

/// Applies another store's state, as of the Raft index 9.
fn copy(store: &mut Store, archive: Option<ArchiveState>, objects: &[ArchivedObject]) -> Vec<RowWrite> {
    let copied_topic = CopiedTopic {
        topic: topic(1),
        name: "t1".to_owned(),
        options: Vec::new(),
        deleted_at: 0,
        next: MessageId(1_001),
        trimmed: archive.map_or(MessageId::FIRST, |state| state.below),
        compaction: None,
        archive,
        transactions: TransactionBounds::default(),
    };
    let objects = [(topic(1), objects.to_vec())].into();
    let copied =
        CopiedIndex { topics: vec![copied_topic], objects, event_index: 9, ..CopiedIndex::default() };
    let mut rows = Vec::new();
    store.catalog.buckets_mut().stage_copied_index(Bucket(0), 9, &mut Vec::new());
    store.catalog.stage_copy(GROUP, copied, &mut rows, &mut store.unpublished);
    rows
}

/// Returns the sizes of the messages from `first` to 1,000, which have 1 KiB each, after those below 301 were archived.
fn local_sizes(limit_kib: u64, first: u64) -> SizeTracker {
    let mut sizes = SizeTracker::new(limit_kib * KIB, MessageId(first));
    (first..=1_000).for_each(|_| sizes.add(1, KIB));
    sizes.trim(MessageId(301));
    sizes
}

#[test]
fn archived_messages_leave_the_log_without_expiring() {
    let store = archiving();
    let index = store.catalog.topic(topic(1)).unwrap();
    assert_eq!((index.first_unexpired(), index.earliest()), (MessageId(1), MessageId(301)));
    assert_eq!(store.watermark(1), 300, "the store does not wait for archived records");
    assert_eq!(store.catalog.begin_purge(topic(1)).map(|plan| plan.until), Some(MessageId(301)));
    let found =
        [0, 1, 100, 101, 300, 301].map(|id| archive(&store).object_of(MessageId(id)).map(|row| row.end.0));
    assert_eq!(found, [None, Some(101), Some(101), Some(201), Some(301), None]);
    assert!(archive(&store).is_complete());
}

#[test]
fn one_entry_writes_the_archive_with_its_trim_and_its_event_index() {
    let (mut store, mut rows) = (archiving(), Vec::new());
    let (id, state, object) = (topic(1), state(3, 150, 401), object(2, 301, 401));
    let at = EntryEvents { index: 4, commit_time_ms: 0, events: archived(state, &[object]) };
    store.catalog.stage(GROUP, at, &mut rows, &mut Vec::new()).unwrap();
    let expected = [
        RowWrite::Archive { topic: id, state },
        RowWrite::RemoveArchivedObject { topic: id, end: MessageId(101) },
        RowWrite::ArchivedObject { topic: id, object },
        RowWrite::Trim(id),
        RowWrite::EventIndex { group: GROUP, index: 4 },
    ];
    assert_eq!(rows, expected);
}

#[test]
fn trims_remove_rows_and_their_bytes() {
    let mut store = archiving();
    store.stage(archived(state(2, 126, 301), &[]));
    let index = archive(&store);
    assert_eq!(
        (ends(&store), index.object_of(MessageId(125)), index.is_complete()),
        (vec![201, 301], None, true)
    );
    assert_eq!((index.message_bytes(), index.object_bytes()), (175 * KIB, 200 * KIB + 200));
    assert_eq!([1, 201, 202].map(|from| index.message_bytes_from(MessageId(from)) / KIB), [100, 100, 0]);

    store.stage(archived(state(2, 500, 500), &[]));
    assert_eq!((ends(&store), archive(&store).message_bytes()), (vec![], 0));
    assert_eq!(store.catalog.topic(topic(1)).unwrap().first_unexpired(), MessageId(500));

    // The trim has overtaken this upload.
    store.stage(archived(state(3, 500, 601), &[object(2, 301, 601)]));
    assert_eq!((archive(&store).is_complete(), archive(&store).message_bytes()), (true, 101 * KIB));
}

#[test]
fn replacement_must_match_the_first_row() {
    for (replacement, is_accepted) in [
        (object(2, 50, 101), true),
        (object(2, 40, 101), true),
        (object(2, 51, 101), false),
        (object(2, 50, 100), false),
        (object(2, 50, 150), false),
        (object(2, 50, 201), false),
        (object(2, 101, 201), false),
        (object(2, 40, 50), false),
    ] {
        let mut store = archiving();
        store.stage(archived(state(3, 50, 301), &[replacement]));
        let first = if is_accepted { replacement } else { object(0, 1, 101) };
        assert_eq!(
            *archive(&store).objects(),
            [first, object(0, 101, 201), object(1, 201, 301)],
            "{replacement:?}"
        );
        assert_eq!((archive(&store).is_complete(), archive(&store).message_bytes()), (true, 251 * KIB));
    }
}

#[test]
fn repeated_event_counts_its_bytes_once() {
    let mut store = archiving();
    let before = archive(&store).clone();
    store.stage(archived(state(2, 1, 301), &[object(1, 201, 301)]));
    assert_eq!(*archive(&store), before);
}

#[test]
fn copy_resends_the_first_row_and_outlasts_the_events_that_it_includes() {
    let (mut source, mut receiver) = (archiving(), archiving());
    let events = [
        archived(state(3, 1, 401), &[object(2, 301, 401)]),
        archived(state(4, 150, 401), &[object(3, 150, 201)]),
    ];
    events.iter().for_each(|entry| source.stage(entry.clone()));
    let sent: Vec<_> = archive(&source).objects_to_copy(archive(&receiver).copy_cursor()).copied().collect();
    assert_eq!(sent, [object(3, 150, 201), object(2, 301, 401)]);
    copy(&mut receiver, Some(archive(&source).state()), &sent);
    assert_eq!(archive(&receiver), archive(&source));
    receiver.stage(events[0].clone());
    assert_eq!(archive(&receiver), archive(&source));
}

#[test]
fn copy_removes_the_rows_of_a_diverged_history() {
    let mut store = archiving();
    copy(&mut store, Some(state(2, 1, 251)), &[object(1, 1, 251)]);
    assert_eq!((ends(&store), archive(&store).is_complete()), (vec![251], true));
    copy(&mut store, None, &[]);
    assert_eq!(*archive(&store), ArchiveIndex::default());
}

#[test]
fn topic_without_an_archive_gets_no_rows() {
    let mut store = Store::new();
    let rows = copy(&mut store, None, &[]);
    assert!(!rows.iter().any(|row| matches!(row, RowWrite::Archive { .. })), "{rows:?}");
    assert!(store.catalog.topic(topic(1)).unwrap().archive().is_none());
}

#[test]
fn missing_rows_neither_expire_messages_nor_allow_a_trim() {
    let all = [object(0, 1, 101), object(0, 101, 201), object(1, 201, 301)];
    for missing in all {
        let (mut store, mut rest) = (Store::new(), all.to_vec());
        rest.retain(|object| *object != missing);
        copy(&mut store, Some(state(2, 1, 301)), &rest);
        let index = archive(&store);
        assert_eq!((index.is_complete(), index.object_of(missing.first)), (false, None));
        assert_eq!(store.catalog.topic(topic(1)).unwrap().first_unexpired(), MessageId(1));
        assert_eq!(index.excess_below(&local_sizes(100, 301)), MessageId::FIRST);

        let sent: Vec<_> = archive(&archiving()).objects_to_copy(index.copy_cursor()).copied().collect();
        copy(&mut store, Some(state(2, 1, 301)), &sent);
        assert!(archive(&store).is_complete(), "the next copy fills the gap");
    }
}

#[test]
fn size_limit_counts_archived_and_local_messages_once() {
    let store = archiving();
    // The local chunks have 16 messages. If they start at 1, the one from 289 to 304 is partly archived.
    for (limit_kib, first, expected) in [
        (0, 301, 1),
        (2_000, 301, 1),
        (901, 301, 1),
        (900, 301, 101),
        (701, 301, 201),
        (700, 301, 301),
        (684, 301, 317),
        (901, 1, 1),
        (896, 1, 101),
    ] {
        let below = archive(&store).excess_below(&local_sizes(limit_kib, first));
        assert_eq!(below, MessageId(expected), "{limit_kib} KiB, counted from {first}");
    }
}

#[test]
fn recovery_restores_the_archive() {
    let (store, mut catalog) = (archiving(), Catalog::new(vec![true], 1));
    catalog.topics_mut().recover_archive(topic(1), archive(&store).state());
    for object in archive(&store).objects() {
        catalog.topics_mut().recover_archived_object(topic(1), *object);
    }
    assert_eq!(catalog.topic(topic(1)).unwrap().archive(), Some(archive(&store)));
}
