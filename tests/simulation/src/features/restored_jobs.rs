//! Checks G9 for a subscription with a dead-letter topic: a restore loses no job, and repeats no finished one.
//!
//! A worker finishes jobs, fails others, and is stuck on one. Meanwhile, the code of `trunkline backup` saves the topic
//! and its dead-letter topic, and restores both under other names. The checks are:
//!
//! - Each job that had its ID before the backup is delivered again, is a restored dead letter, or was finished.
//! - No job whose acknowledgement had succeeded before the backup is delivered again.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use trunkline_api::Status;
use trunkline_api::v1::{self, AckLevel, AckMode};
use trunkline_testkit::Client;

use super::backup_tool::BackupTool;
use super::clients::{Clients, describe};
use crate::calls::{Subscription, id_of, push};
use crate::check::RESTORE_MATCHES_BACKUP;
use crate::oracle::Feature;

const WORKER: Subscription<'static> = Subscription { topic: "payments", consumer: "worker" };
const DEAD: &str = "payments-failed";
const RESTORED_WORKER: Subscription<'static> = Subscription { topic: "payments-restored", ..WORKER };
const RESTORED_DEAD: &str = "payments-failed-restored";
/// The job that keeps the position from advancing, so that the later acknowledgements are above it.
const STUCK_ID: u64 = 4;
const STUCK_FOR: Duration = Duration::from_secs(300);
/// The mean pause of the producer and of the worker.
const INTERVAL: Duration = Duration::from_millis(1_500);
/// The mean time for which the worker runs under faults before the backup starts.
const BACKUP_AFTER: Duration = Duration::from_secs(16);

/// The workload that backs up and restores a job queue.
#[derive(Debug)]
pub(super) struct RestoredJobs {
    clients: Clients,
    /// The IDs that the worker has started to acknowledge.
    finished: RefCell<BTreeSet<u64>>,
    /// The IDs whose acknowledgement has succeeded.
    confirmed: RefCell<BTreeSet<u64>>,
}

impl RestoredJobs {
    /// Creates the topics and the subscription.
    ///
    /// # Panics
    /// Panics if a call fails.
    pub(super) async fn start(clients: &Clients) -> Self {
        let clients = clients.fork("restored jobs");
        join_all([WORKER.topic, DEAD].map(|topic| clients.create_topic(topic))).await;
        let options = v1::SubscriptionOptions {
            ack_mode: AckMode::Explicit.into(),
            ack_deadline: Duration::from_secs(5).try_into().ok(),
            dead_letter: Some(v1::DeadLetterPolicy {
                topic: DEAD.to_owned(),
                attempts: 2,
                ..Default::default()
            }),
            ..Default::default()
        };
        WORKER.create(clients.any(), options).await.expect("there are no faults");
        Self { clients, finished: RefCell::default(), confirmed: RefCell::default() }
    }

    /// Runs the clients and the checks.
    pub(super) async fn run(&self) {
        let findings = Box::pin(self.check()).await.unwrap_or_else(|error| vec![describe(&error)]);
        findings.into_iter().for_each(|finding| self.clients.report(RESTORE_MATCHES_BACKUP, finding));
    }

    async fn check(&self) -> Result<Vec<String>, Status> {
        let tool = BackupTool::new(&self.clients, &[WORKER.topic, DEAD]);
        let back_up = async {
            self.clients.pause(BACKUP_AFTER).await;
            let last_id = self.clients.range(WORKER.topic).await?.last_id;
            let confirmed = self.confirmed.borrow().clone();
            tool.create().await.map(|_| (last_id, confirmed))
        };
        let (last_id, confirmed) = tokio::select! {
            biased;
            saved = back_up => saved?,
            () = self.publish() => unreachable!("the producer runs forever"),
            () = self.clients.repeat(async |client| self.work(client).await) => unreachable!("so does the worker"),
        };
        tool.restore(DEAD, RESTORED_DEAD).await?;
        tool.restore(WORKER.topic, RESTORED_WORKER.topic).await?;
        self.clients.recovery().await;

        let dead_letters = self.clients.read_all(self.clients.any(), RESTORED_DEAD).await?;
        let dead: BTreeSet<u64> =
            dead_letters.into_iter().filter_map(|received| Some(received.provenance?.original_id)).collect();
        self.clients.cover(Feature::RestoredJobs, !dead.is_empty());
        let delivered = self.drain().await?;
        let finished = self.finished.borrow();
        let lost =
            (1..=last_id).find(|id| ![&delivered, &dead, &*finished].iter().any(|ids| ids.contains(id)));
        let lost = lost.map(|id| format!("the unfinished job {id} is neither delivered nor a dead letter"));
        let repeated = delivered.intersection(&confirmed).next();
        let repeated =
            repeated.map(|id| format!("job {id} was finished before the backup, and is delivered again"));
        Ok(lost.into_iter().chain(repeated).collect())
    }

    /// Pushes jobs forever. A failed push is not repeated.
    async fn publish(&self) {
        loop {
            let jobs = vec![v1::Message::default(); 3];
            let _ = push(self.clients.any(), WORKER.topic, AckLevel::Local, jobs).await;
            self.clients.pause(INTERVAL).await;
        }
    }

    /// Pops once. Every third job fails.
    async fn work(&self, client: &Client) -> Result<(), Status> {
        let (stuck, rest): (Vec<_>, Vec<_>) =
            WORKER.pop(client).await?.into_iter().partition(|delivery| id_of(delivery) == STUCK_ID);
        let (failed, done): (Vec<_>, Vec<_>) =
            rest.into_iter().partition(|delivery| id_of(delivery).is_multiple_of(3));
        WORKER.nack(client, &stuck, Some(STUCK_FOR)).await?;
        WORKER.nack(client, &failed, None).await?;
        self.finished.borrow_mut().extend(done.iter().map(id_of));
        WORKER.ack(client, &done).await?;
        self.confirmed.borrow_mut().extend(done.iter().map(id_of));
        self.clients.pause(INTERVAL).await;
        Ok(())
    }

    /// Acknowledges the jobs of the restored subscription until its position is at the end, and returns their IDs. A
    /// job that runs out of attempts because responses are lost counts too.
    async fn drain(&self) -> Result<BTreeSet<u64>, Status> {
        let restored = self.clients.range(RESTORED_WORKER.topic).await?;
        let delivered = RefCell::new(BTreeSet::new());
        let step = async |client: &Client| {
            let deliveries = RESTORED_WORKER.pop(client).await?;
            delivered.borrow_mut().extend(deliveries.iter().map(id_of));
            // A failed acknowledgement only leads to another delivery.
            let _ = RESTORED_WORKER.ack(client, &deliveries).await;
            let is_done = RESTORED_WORKER.get(client).await?.position >= restored.last_id;
            if is_done {
                Ok(())
            } else {
                Err(Status::unavailable("the restored subscription has not reached the end"))
            }
        };
        self.clients.retry(step).await?;
        let topic_id = restored.topic.as_ref().map_or(0, |topic| topic.topic_id);
        let dead_letters = self.clients.read_all(self.clients.any(), DEAD).await?;
        let failed = dead_letters.into_iter().filter_map(|received| received.provenance);
        let mut delivered = delivered.take();
        delivered
            .extend(failed.filter(|failed| failed.topic_id == topic_id).map(|failed| failed.original_id));
        Ok(delivered)
    }
}
