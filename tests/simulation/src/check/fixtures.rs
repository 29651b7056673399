//! Builders of small records for the checkers' tests: three datacenters with two stores each, and one topic.

use std::time::Duration;

use trunkline_api::v1::AckLevel;

use crate::oracle::{
    Acked, Copies, Deployment, MessageNumber, Period, PushAttempt, PushOutcome, RunRecord, Sighting,
    Subscription, TopicMessageId, Transaction, TransactionCommit,
};

pub(super) fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns copies on the given (datacenter, store) indexes.
pub(super) fn copies(stores: &[(usize, usize)]) -> Copies {
    Copies(stores.to_vec())
}

pub(super) fn record() -> RunRecord {
    let names = ["nyc", "mci", "sea"].map(str::to_owned).to_vec();
    let periods = vec![Period { replicas: vec![2; 3], ..Period::default() }];
    RunRecord::new(Deployment { names, periods })
}

/// Adds a push on PushStream 1 of nyc, with start and end times in milliseconds.
pub(super) fn push(record: &mut RunRecord, sent: u64, ended: u64, outcome: PushOutcome) -> MessageNumber {
    record.pushes.push(PushAttempt {
        topic: 0,
        datacenter: 0,
        publisher: "nyc-0".to_owned(),
        stream: Some(1),
        level: AckLevel::Local,
        producer_seq: None,
        roams: false,
        sent: ms(sent),
        ended: Some(ms(ended)),
        outcome,
    });
    MessageNumber(record.pushes.len() as u64 - 1)
}

pub(super) fn acked(reached: AckLevel, id: Option<u64>) -> PushOutcome {
    let copies = copies(&[(0, 0), (0, 1), (1, 0)]);
    PushOutcome::Acked(Acked { reached, id, copies, ..Acked::default() })
}

pub(super) fn local_push(record: &mut RunRecord, sent: u64, ended: u64) -> MessageNumber {
    push(record, sent, ended, acked(AckLevel::Local, None))
}

pub(super) fn observe_id(record: &mut RunRecord, id: u64, message: MessageNumber) {
    let sighting = Sighting {
        message,
        at: ms(1_000),
        by: "a pop".to_owned(),
        copies: copies(&[(0, 0), (0, 1), (1, 0)]),
        destroyed: Vec::new(),
    };
    record.sightings.entry(TopicMessageId { topic: 0, id }).or_default().push(sighting);
}

/// Returns a subscription that starts at the first ID, creating it if needed.
pub(super) fn subscription(record: &mut RunRecord) -> &mut Subscription {
    let subscription = record.subscriptions.entry((0, "alone".to_owned())).or_default();
    subscription.began = Some((ms(0), 0));
    subscription
}

/// Returns a record with one transaction, whose first record was read under each of `ids` at 10 ms.
pub(super) fn with_transaction(commit: TransactionCommit, ids: &[u64]) -> RunRecord {
    let (mut record, mut transaction) = (record(), Transaction { commit, ..Transaction::default() });
    for id in ids {
        transaction.observe("a reader", ms(10));
        transaction.ids.entry(0).or_default().insert(*id);
    }
    record.transactions.all.push(transaction);
    record
}
