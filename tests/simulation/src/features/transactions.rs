//! Kafka's transactions, for the checks of I14 to I16.
//!
//! A transaction writes two records to each of three topics, and an offset. There is a producer for each version of the
//! protocol, whose requests go through random datacenters. It commits, aborts, or stops at any point. A new instance then fences
//! it, and it tries to continue. A third producer leaves its transaction to the timeout.

mod ledger;
mod link;
mod producer;
mod restores;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{OptionFuture, join_all};
use tokio::time::{Instant, timeout};
use trunkline_types::invariants::{ATOMIC_TRANSACTIONS, PRODUCER_FENCING};

pub(crate) use self::ledger::Ledger;
use self::ledger::{Api, Reader};
pub(crate) use self::link::Protocol;
pub(crate) use self::producer::{Producer, ProducerPlan, TOPIC_RECORDS};
pub(crate) use self::restores::check_backups;
use crate::oracle::Feature;
use crate::plan::index;

const TIMEOUT: Duration = Duration::from_secs(15);
const PLANS: [ProducerPlan; 2] = [
    ProducerPlan { transactional_id: "teller-1", protocol: Protocol::V1, timeout: TIMEOUT },
    ProducerPlan { transactional_id: "teller-2", protocol: Protocol::V2, timeout: TIMEOUT },
];
const WRITE_INTERVAL: Duration = Duration::from_secs(2);
const READ_INTERVAL: Duration = Duration::from_secs(6);
/// One in this many transactions is aborted, and one in this many is interrupted.
const FAILURE_ODDS: u64 = 4;

/// Runs the producers and readers. The gateways must be running.
pub(super) async fn run(ledger: &Ledger) {
    let clients = &ledger.clients;
    let unfinished = RefCell::new(BTreeSet::from(PLANS.map(|plan| plan.transactional_id)));
    let write = async |plan: ProducerPlan| {
        produce(ledger, plan).await;
        unfinished.borrow_mut().remove(plan.transactional_id);
    };
    let abandon = async {
        clients.pause(2 * TIMEOUT).await;
        let plan = ProducerPlan { transactional_id: "abandoned", timeout: TIMEOUT / 3, ..PLANS[0] };
        let _ = Producer::start(ledger, plan, None).await.begin().await;
    };
    let readers = join_all([Api::Fetch, Api::Read, Api::Pop].map(|api| follow(ledger, api)));
    let load = async { tokio::join!(biased; write(PLANS[0]), write(PLANS[1]), abandon, readers) };
    let settled = async {
        let findings = || {
            Vec::from_iter(
                unfinished.borrow().iter().map(|name| format!("{name} cannot commit after the recovery")),
            )
        };
        clients.settle(ATOMIC_TRANSACTIONS, async || Ok(findings())).await;
        ledger.verify().await;
    };
    tokio::select! { biased; () = Box::pin(settled) => {}, _ = Box::pin(load) => {} }
}

async fn follow(ledger: &Ledger, api: Api) {
    let mut reader = Reader::new(ledger, api, None);
    loop {
        reader.catch_up().await;
        ledger.clients.pause(READ_INTERVAL).await;
    }
}

/// Runs transactions until one that began after the recovery has committed.
async fn produce(ledger: &Ledger, plan: ProducerPlan) {
    let (clients, random) = (&ledger.clients, &ledger.clients.random);
    let (mut producer, mut fenced) = (Producer::start(ledger, plan, None).await, None);
    loop {
        let (is_last, began) = (clients.is_recovered(), Instant::now());
        let commit = is_last || !random.one_in(FAILURE_ODDS);
        let stops = !is_last && random.one_in(FAILURE_ODDS);
        let limit = if stops { Duration::from_millis(random.below(1_500)) } else { 4 * TIMEOUT };
        let previous = OptionFuture::from(fenced.take().map(Producer::continue_fenced));
        let (result, continued) = tokio::join!(biased; timeout(limit, producer.run(commit)), previous);
        clients.cover(Feature::FencedProducer, continued.is_some());
        let is_in_time = began.elapsed() < TIMEOUT;
        match result {
            Ok(Ok(())) if is_last => return,
            Ok(Ok(())) if is_in_time && commit => clients.cover(Feature::Transaction, true),
            Ok(Ok(())) if is_in_time => producer.reuse_sequences([0, 1, TOPIC_RECORDS][index(random, 3)]),
            Ok(Err(code)) if is_in_time => {
                let name = plan.transactional_id;
                return clients.report(
                    PRODUCER_FENCING,
                    format!("{name} got {code:?} without a successor or a timeout"),
                );
            }
            _ => {
                let old = std::mem::replace(&mut producer, Producer::start(ledger, plan, None).await);
                fenced = old.transaction(|one| one.is_fenced).then_some(old);
            }
        }
        clients.pause(WRITE_INTERVAL).await;
    }
}
