//! Tests of how order events update the producer rows and the in-memory state.
#![allow(clippy::single_range_in_vec_init, reason = "the sets have a single range")]

use trunkline_types::{IntervalSet, ProducerId, ProducerSeq};

use super::*;

fn key(producer: u8, sequence: u64) -> ProducerSeq {
    ProducerSeq { producer: ProducerId([producer; 16]), sequence }
}

fn producer_run(first_id: u64, count: u64, first: ProducerSeq) -> OrderedRun {
    OrderedRun { producer_seq: Some(first), ..run(1, first_id, count) }
}

/// Stages the events of the next index, and returns the resulting producer rows.
fn stage(store: &mut Store, events: Vec<OrderEvent>) -> Vec<RowWrite> {
    store.event_index += 1;
    let (mut rows, at) = (Vec::new(), EntryEvents { index: store.event_index, commit_time_ms: 0, events });
    store.catalog.stage(GROUP, at, &mut rows, &mut store.unpublished).unwrap();
    let is_producer_row = |row: &RowWrite| {
        let forgets = matches!(row, RowWrite::ForgetProducer { .. } | RowWrite::ForgetProducers(_));
        forgets || matches!(row, RowWrite::Sequences { .. } | RowWrite::Producer { .. })
    };
    rows.into_iter().filter(is_producer_row).collect()
}

fn ranges(store: &Store, producer: u8) -> Vec<std::ops::Range<u64>> {
    let sequences = store.catalog.producers().sequences(topic(1), &key(producer, 1).producer);
    sequences.into_iter().flat_map(IntervalSet::iter).collect()
}

fn sequences(first: ProducerSeq, first_id: u64, count: u64) -> [RowWrite; 2] {
    let producer = first.producer;
    [
        RowWrite::Sequences { topic: topic(1), first, first_id: MessageId(first_id), count },
        RowWrite::Producer { topic: topic(1), producer },
    ]
}

fn store() -> Store {
    let mut store = Store::new();
    store.accept(log_id(1, 1), &[topic(1); 9]);
    store.stage(vec![created(1), opened(5, log_id(1, 1))]);
    store
}

#[test]
fn duplicates_write_no_sequence_rows() {
    let mut store = store();
    let runs = vec![
        producer_run(1, 2, key(1, 4)),
        producer_run(0, 1, key(1, 5)),
        run(1, 3, 1),
        producer_run(4, 1, key(2, 5)),
    ];
    let rows = stage(&mut store, vec![ordered(5, 1, runs)]);
    assert_eq!(rows, [sequences(key(1, 4), 1, 2), sequences(key(2, 5), 4, 1)].concat());
    assert_eq!((ranges(&store, 1), ranges(&store, 2)), (vec![4..6], vec![5..6]));
    let again = producer_run(5, 1, key(1, 1));
    let rows = stage(&mut store, vec![ordered(5, 6, vec![again])]);
    assert_eq!(rows, sequences(key(1, 1), 5, 1));
    assert_eq!(ranges(&store, 1), [1..2, 4..6], "a late, lower sequence number is not a duplicate");
}

#[test]
fn forget_and_delete_remove_producers() {
    let mut store = store();
    let runs =
        vec![producer_run(1, 2, key(1, 4)), producer_run(3, 1, key(2, 5)), producer_run(4, 1, key(3, 5))];
    stage(&mut store, vec![ordered(5, 1, runs)]);
    let producers = vec![key(1, 1).producer, key(9, 1).producer];
    let forgotten = |producer| RowWrite::ForgetProducer { topic: topic(1), producer };
    let rows = stage(
        &mut store,
        vec![OrderEvent::ProducersForgotten { topic: topic(1), producers: producers.clone() }],
    );
    assert_eq!(rows, [forgotten(producers[0]), forgotten(producers[1])]);
    assert_eq!(
        (ranges(&store, 1), ranges(&store, 2), store.catalog.producers().count()),
        (vec![], vec![5..6], 2)
    );
    let rows = stage(&mut store, vec![OrderEvent::TopicDeleted { topic: topic(1) }]);
    assert_eq!((rows, store.catalog.producers().count()), (vec![RowWrite::ForgetProducers(topic(1))], 0));
}

#[test]
fn copy_replaces_producers() {
    let mut store = store();
    let runs = vec![producer_run(1, 2, key(1, 4)), producer_run(3, 1, key(2, 5))];
    stage(&mut store, vec![ordered(5, 1, runs)]);
    let copied_topic = CopiedTopic {
        topic: topic(1),
        name: "t1".to_owned(),
        options: vec![],
        deleted_at: 0,
        next: MessageId(9),
        trimmed: MessageId(1),
        compaction: None,
        archive: None,
        transactions: TransactionBounds::default(),
    };
    let sequences = [((topic(1), key(1, 1).producer), IntervalSet::from_iter([1..8]))].into();
    let copied = CopiedIndex { topics: vec![copied_topic], producers: sequences, ..CopiedIndex::default() };
    store.catalog.stage_copy(GROUP, copied, &mut Vec::new(), &mut store.unpublished);
    assert_eq!(
        (ranges(&store, 1), ranges(&store, 2)),
        (vec![1..8], vec![]),
        "the second was forgotten meanwhile"
    );
}

#[test]
fn reports_include_deduplication_keys() {
    let mut store = Store::new();
    let no = store.catalog.logs_mut().open(log_id(1, 1), None, &mut Vec::new());
    let records =
        [Some(key(1, 1)), Some(key(1, 2)), None, Some(key(1, 4))].map(|key| Run::single(topic(1), key));
    assert_eq!(
        store.catalog.logs_mut().accept(no, Sequence(1), &records, &[]),
        AcceptResult::New(Sequence(1)..Sequence(5))
    );
    store.written(no, 5);
    let mut reports = Reporter::new(GROUP);
    reports.restart(&store.catalog);
    let report = reports.next(&store.catalog).unwrap();
    let run = |count, produced| Run { count, ..Run::single(topic(1), produced) };
    assert_eq!(report.logs[0].runs, [run(2, Some(key(1, 1))), run(1, None), run(1, Some(key(1, 4)))]);
}
