//! Tests of trims and purges.

use super::*;

/// Returns a store with one log that alternates between two topics. Each has ten durable, ordered messages.
fn two_topics() -> (Store, LogNo) {
    let mut store = Store::new();
    store.stage(vec![created(1), created(2)]);
    let topics: Vec<TopicId> = (0..20).map(|n| topic(n % 2 + 1)).collect();
    let no = store.accept(log_id(1, 1), &topics);
    store.written(no, 21);
    let runs = (0..10).flat_map(|n| [run(1, n + 1, 1), run(2, n + 1, 1)]).collect();
    store.stage(vec![opened(1, log_id(1, 1)), ordered(1, 1, runs)]);
    store.publish();
    (store, no)
}

/// Stages and publishes events, and returns the resulting effects.
fn apply_events(store: &mut Store, events: Vec<OrderEvent>) -> Vec<CatalogEffect> {
    store.stage_events(events).unwrap();
    let mut effects = Vec::new();
    let changes = std::mem::take(&mut store.unpublished);
    store.catalog.publish(&changes, &mut effects);
    effects
}

/// Returns the log's ordered runs as they would be read from disk.
fn orders() -> Vec<(Sequence, OrderedRun)> {
    (0..20).map(|n| (Sequence(n + 1), run(n % 2 + 1, n / 2 + 1, 1))).collect()
}

fn rows(of: u64) -> Vec<IndexRun> {
    (0..10)
        .map(|n| IndexRun { first: MessageId(n + 1), log: LogNo(0), seq: Sequence(n * 2 + of), count: 1 })
        .collect()
}

/// Starts a purge and returns its first page.
fn purge(store: &mut Store, topic: TopicId, runs: &[IndexRun], all: bool) -> Option<PurgeBatch> {
    let plan = store.catalog.begin_purge(topic)?;
    store.catalog.next_purge_batch(&plan, runs, all)
}

#[test]
fn trim_is_immediate_and_purge_paged() {
    let (mut store, no) = two_topics();
    let one = topic(1);
    let effects = apply_events(&mut store, vec![OrderEvent::Trimmed { topic: one, below: MessageId(6) }]);
    assert_eq!(effects, [CatalogEffect::Purge(one)]);
    assert_eq!(store.catalog.topic(one).map(TopicIndex::earliest), Some(MessageId(6)));
    let page = purge(&mut store, one, &rows(1)[..3], false).unwrap();
    assert_eq!(
        page.records,
        [(no, Sequence::range(1..2)), (no, Sequence::range(3..4)), (no, Sequence::range(5..6))]
    );
    assert_eq!((page.index_below, page.more, page.whole_topic), (MessageId(4), true, false));
    let page = purge(&mut store, one, &rows(1)[3..], true).unwrap();
    assert_eq!(page.records, [(no, Sequence::range(7..8)), (no, Sequence::range(9..10))]);
    assert_eq!((page.index_below, page.more), (MessageId(6), false));
    assert_eq!(purge(&mut store, one, &rows(1), true), None, "there is no more to do");
    assert_eq!(
        apply_events(&mut store, vec![OrderEvent::Trimmed { topic: one, below: MessageId(3) }]),
        [],
        "a trim never goes back"
    );
}

#[test]
fn partly_trimmed_index_row_stays() {
    let mut store = Store::new();
    store.stage(vec![created(1)]);
    let no = store.accept(log_id(1, 1), &[topic(1); 9]);
    store.written(no, 10);
    store.stage(vec![opened(1, log_id(1, 1)), ordered(1, 1, vec![run(1, 1, 9)])]);
    apply_events(&mut store, vec![OrderEvent::Trimmed { topic: topic(1), below: MessageId(4) }]);
    let whole = IndexRun { first: MessageId(1), log: no, seq: Sequence(1), count: 9 };
    let page = purge(&mut store, topic(1), &[whole], true).unwrap();
    assert_eq!((page.records, page.index_below), (vec![(no, Sequence::range(1..4))], MessageId(1)));
    apply_events(&mut store, vec![OrderEvent::Trimmed { topic: topic(1), below: MessageId(10) }]);
    let page = purge(&mut store, topic(1), &[whole], true).unwrap();
    assert_eq!((page.records, page.index_below), (vec![(no, Sequence::range(4..10))], MessageId(10)));
}

#[test]
fn purge_waits_for_missing_records() {
    let (mut store, _) = two_topics();
    let one = topic(1);
    let later = store.catalog.logs_mut().open(log_id(1, 2), None, &mut Vec::new());
    store.stage(vec![opened(2, log_id(1, 2)), ordered(2, 1, vec![run(1, 11, 5)])]);
    apply_events(&mut store, vec![OrderEvent::Trimmed { topic: one, below: MessageId(14) }]);
    let index: Vec<IndexRun> = rows(1)
        .into_iter()
        .chain([IndexRun { first: MessageId(11), log: later, seq: Sequence(1), count: 5 }])
        .collect();
    let page = purge(&mut store, one, &index, true).unwrap();
    assert_eq!((page.records.len(), page.must_retry, page.more), (10, true, false));
    assert!(store.catalog.may_purge(one));
    store.accept(log_id(1, 2), &[one; 5]);
    store.written(later, 6);
    let page = purge(&mut store, one, &index[10..], true).unwrap();
    assert_eq!((page.records, page.must_retry), (vec![(later, Sequence::range(1..4))], false));
    assert!(!store.catalog.may_purge(one));
}

#[test]
fn deleted_topic_is_purged_entirely() {
    let (mut store, no) = two_topics();
    assert_eq!(apply_events(&mut store, vec![OrderEvent::TopicDeleted { topic: topic(1) }]), []);
    let deleted = store.event_index;
    assert_eq!(purge(&mut store, topic(1), &rows(1), true), None, "the deletion is not durable everywhere");
    assert_eq!(
        apply_events(&mut store, vec![OrderEvent::DurableEverywhere { index: deleted - 1 }]),
        [CatalogEffect::PurgeDiscarded(GROUP)]
    );
    assert_eq!(store.catalog.first_to_keep(Sequence(1), &orders(), &BTreeMap::new()), Sequence(1));
    let effects = apply_events(&mut store, vec![OrderEvent::DurableEverywhere { index: deleted }]);
    assert_eq!(effects, [CatalogEffect::Purge(topic(1)), CatalogEffect::PurgeDiscarded(GROUP)]);
    let page = purge(&mut store, topic(1), &rows(1), true).unwrap();
    assert!(page.whole_topic && page.records.len() == 10, "{page:?}");
    assert!(store.catalog.topic(topic(1)).is_none() && store.catalog.topics().is_deleted(topic(1)));
    assert_eq!(store.catalog.first_to_keep(Sequence(1), &orders(), &BTreeMap::new()), Sequence(2));
    store.stage(vec![created(1)]);
    assert!(store.catalog.topic(topic(1)).is_none(), "a repeated event does not recreate the topic");
    store.accept(log_id(1, 1), &[topic(1)]);
    store.written(no, 22);
    let long = Duration::from_secs(3_600);
    let mut unknown = UnknownTopics::default();
    assert_eq!(unknown.check(&store.catalog, long), (0, Vec::new()), "a deleted topic is not unknown");
}

#[test]
fn events_known_to_be_everywhere_start_their_purge_once_durable() {
    let (mut store, _) = two_topics();
    // The state after an index copy whose source was ahead.
    store.catalog.groups_mut().recover_durable_everywhere(GROUP, store.event_index + 3);
    store.accept(log_id(1, 1), &[topic(1); 2]);
    store.stage(vec![ordered(1, 21, vec![run(1, 11, 1)])]);
    store.stage(vec![OrderEvent::TopicDeleted { topic: topic(1) }]);
    assert_eq!(store.catalog.begin_purge(topic(1)), None, "it would miss message 11");
    let effects = apply_events(&mut store, vec![ordered(1, 22, vec![run(1, OrderedRun::DISCARDED.0, 1)])]);
    for expected in [CatalogEffect::Purge(topic(1)), CatalogEffect::PurgeDiscarded(GROUP)] {
        assert!(effects.contains(&expected), "{effects:?}");
    }
    assert!(store.catalog.begin_purge(topic(1)).is_some());
}

#[test]
fn only_committed_events_remove_records() {
    let (mut store, _) = two_topics();
    let none = BTreeMap::new();
    let first_to_keep = |store: &Store, from, markers| store.catalog.first_to_keep(from, &orders(), markers);
    assert_eq!(first_to_keep(&store, Sequence(1), &none), Sequence(1));
    apply_events(&mut store, vec![OrderEvent::Trimmed { topic: topic(1), below: MessageId(4) }]);
    assert_eq!(
        (first_to_keep(&store, Sequence(1), &none), first_to_keep(&store, Sequence(2), &none)),
        (Sequence(2), Sequence(2))
    );
    apply_events(&mut store, vec![OrderEvent::Trimmed { topic: topic(2), below: MessageId(3) }]);
    assert_eq!(
        first_to_keep(&store, Sequence(1), &none),
        Sequence(6),
        "1 to 3 of the one, 1 and 2 of the other"
    );
    // A placeholder run counts as trimmed, and a run may be trimmed in part.
    let merged = [
        (
            Sequence(1),
            OrderedRun { topic: TRIMMED_TOPIC, first_id: MessageId(0), count: 4, producer_seq: None },
        ),
        (Sequence(5), run(1, 3, 7)),
    ];
    assert_eq!(store.catalog.first_to_keep(Sequence(1), &merged, &none), Sequence(6));
    assert_eq!(store.catalog.first_to_keep(Sequence(3), &merged, &none), Sequence(6));
    assert_eq!(
        store.catalog.first_to_keep(Sequence(3), &merged[1..], &none),
        Sequence(3),
        "a missing run does not count as trimmed"
    );
    // Discarded records may be deleted once their event is durable in every datacenter.
    let orders = [(Sequence(1), run(9, 0, 3)), (Sequence(4), run(1, 4, 1))];
    let markers = BTreeMap::from([(Sequence(1), Discarded { count: 3, group: GROUP, index: 2 })]);
    assert_eq!(store.catalog.first_to_keep(Sequence(1), &orders, &markers), Sequence(1));
    for (next, expected) in [(run(1, 3, 1), 5), (run(1, 4, 1), 1), (merged[0].1, 8)] {
        let batch = [(Sequence(1), run(1, 0, 3)), (Sequence(4), next)];
        let first = store.catalog.first_to_keep(Sequence(1), &batch, &markers);
        assert_eq!(
            first,
            Sequence(expected),
            "they also expire with the next message, before and after its merge"
        );
    }
    apply_events(&mut store, vec![OrderEvent::DurableEverywhere { index: 2 }]);
    assert_eq!(store.catalog.first_to_keep(Sequence(1), &orders, &markers), Sequence(4));
    assert_eq!(
        store.catalog.first_to_keep(Sequence(1), &orders, &none),
        Sequence(4),
        "records without a marker are already purged"
    );
}

#[test]
fn merge_covers_trimmed_runs_anywhere_in_a_log() {
    let (mut store, _) = two_topics();
    apply_events(&mut store, vec![OrderEvent::Trimmed { topic: topic(1), below: MessageId(8) }]);
    assert_eq!(
        (store.catalog.unpurged_messages(topic(1)), store.catalog.unpurged_messages(topic(2))),
        (7, 0)
    );
    let orders = [
        (1, run(2, 1, 1)),
        (2, run(1, 1, 1)),
        (3, run(1, 2, 1)),
        (4, run(1, 3, 1)),
        (5, run(2, 2, 1)),
        (6, run(1, 4, 1)),
        // The row at sequence 7 was not read.
        (8, run(1, 5, 1)),
        (9, run(1, 6, 1)),
        // This run is trimmed only in part.
        (10, run(1, 7, 2)),
    ]
    .map(|(seq, run)| (Sequence(seq), run));
    let plan = store.catalog.plan_merge(&orders, &BTreeMap::new(), &BTreeMap::new());
    assert_eq!((plan.merged, plan.kept), (vec![1..4, 6..8], Vec::new()));
}

#[test]
fn duplicates_are_merged_after_a_later_message_expires() {
    let (mut store, _) = two_topics();
    let key = trunkline_types::ProducerSeq { producer: trunkline_types::ProducerId([7; 16]), sequence: 1 };
    let duplicate = OrderedRun { producer_seq: Some(key), ..run(1, 0, 1) };
    let orders = [(Sequence(1), run(1, 1, 1)), (Sequence(2), duplicate)];
    let plan = |store: &Store, kept| store.catalog.plan_merge(&orders, &BTreeMap::new(), kept);
    let (undecided, kept) = (BTreeMap::new(), BTreeMap::from([(Sequence(2), MessageId(5))]));
    apply_events(&mut store, vec![OrderEvent::Trimmed { topic: topic(1), below: MessageId(5) }]);
    let first = plan(&store, &undecided);
    assert_eq!((first.merged.len(), first.kept), (0, vec![(Sequence(2), duplicate, MessageId(11))]));
    assert_eq!(plan(&store, &kept), MergePlan::default());
    apply_events(&mut store, vec![OrderEvent::Trimmed { topic: topic(1), below: MessageId(6) }]);
    assert_eq!(plan(&store, &kept).merged.first(), Some(&(0..2)));
}

#[test]
fn skip_stops_at_ordered_end() {
    let (mut store, _) = two_topics();
    let later = log_id(1, 2);
    let no = store.catalog.logs_mut().open(later, None, &mut Vec::new());
    store.stage(vec![opened(2, later), ordered(2, 1, vec![run(1, 11, 5)])]);
    store.publish();
    assert_eq!(store.catalog.logs_mut().skip(no, Sequence(4)), Some(Sequence::range(1..4)));
    assert_eq!(store.catalog.logs_mut().skip(no, Sequence(4)), None);
    assert_eq!(
        store.catalog.logs_mut().skip(no, Sequence(99)),
        Some(Sequence::range(4..6)),
        "skipping stops at the ordered end"
    );
    store.written(no, 6);
    assert_eq!(store.catalog.log(no).durable_end(), Sequence(6));
    assert_eq!(store.catalog.topic(topic(1)).map(TopicIndex::watermark), Some(MessageId(15)));
}

#[test]
fn watermark_skips_trimmed_messages() {
    let (mut store, _) = two_topics();
    let missing = log_id(2, 1);
    store.stage(vec![opened(2, missing), ordered(2, 1, vec![run(1, 11, 5)])]);
    store.publish();
    assert_eq!(store.catalog.topic(topic(1)).map(TopicIndex::watermark), Some(MessageId(10)));
    let effects =
        apply_events(&mut store, vec![OrderEvent::Trimmed { topic: topic(1), below: MessageId(14) }]);
    assert!(effects.contains(&CatalogEffect::Readable(topic(1))), "{effects:?}");
    assert_eq!(store.catalog.topic(topic(1)).map(TopicIndex::watermark), Some(MessageId(13)));
}

#[test]
fn topic_progress_is_repeated() {
    let (store, _) = two_topics();
    let mut reporter = TopicProgressReporter::new(GROUP);
    let progress = |readable, beyond| crate::group::TopicProgress {
        readable_end: readable,
        excess_below: beyond,
        bytes_limit: 9,
    };
    let beyond = |id: TopicId| (MessageId(id.counter()), 9);
    reporter.restart(&store.catalog);
    let both = [
        (topic(1), progress(MessageId(11), MessageId(1))),
        (topic(2), progress(MessageId(11), MessageId(2))),
    ];
    assert_eq!(reporter.next(&store.catalog, beyond), both);
    assert_eq!(reporter.next(&store.catalog, beyond), both, "topics are repeated in case a report was lost");
    let mut other = TopicProgressReporter::new(GROUP + 1);
    other.restart(&store.catalog);
    assert_eq!(other.next(&store.catalog, beyond), []);
}
