//! Checks G9: a restored topic equals its backup.
//!
//! A topic is backed up while it is in use. Two clients then restore it under another name at the same time, in batches
//! of random sizes. The checks are:
//!
//! - Every datacenter returns the original messages under their original IDs, with their timestamps and large payloads.
//! - The subscription has its saved position, which is not ahead of the acknowledgements.
//! - A retry of a restored message is a duplicate, and a new message gets the ID after the last restored one.
//! - No client can read the topic before the restore is complete.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use trunkline_api::Status;
use trunkline_api::v1::{self, AckLevel};
use trunkline_testkit::Client;

use super::backup_tool::{BackupTool, Saved};
use super::clients::{Clients, describe};
use crate::calls::{Subscription, id_of, push, push_all, push_large, tokens};
use crate::check::RESTORE_MATCHES_BACKUP;
use crate::oracle::Feature;

const SOURCE: &str = "orders";
const COPY: &str = "orders-restored";
const CONSUMER: &str = "billing";
/// The offset of the consumer group, which has the same name as the subscription.
const OFFSET: i64 = 3;
const PRODUCER: [u8; 16] = [7; 16];
/// The mean pause of each client.  
const INTERVAL: Duration = Duration::from_millis(1_500);
/// The mean time for which the topic is in use under faults before its backup starts.
const BACKUP_AFTER: Duration = Duration::from_secs(16);

/// The workload that backs up and restores a topic.
#[derive(Debug)]
pub struct Backup {
    clients: Clients,
    /// The last sequence number that the producer has used.
    sequence: Cell<u64>,
    /// The IDs that the consumer has started to acknowledge.
    acknowledged: RefCell<BTreeSet<u64>>,
}

impl Backup {
    /// Creates the topic with a subscription, a large message, and small ones before and after it. `push` has the push
    /// servers' limits, which decide the size of a large message.
    ///
    /// # Panics
    /// Panics if a call fails.
    pub async fn start(clients: &Clients, push: &trunkline_push::Options) -> Self {
        let backup = Self {
            clients: clients.fork("backup"),
            sequence: Cell::new(0),
            acknowledged: RefCell::default(),
        };
        backup.prepare(push).await.expect("there are no faults");
        backup
    }

    /// Runs the clients and the checks. The future is boxed so that the backup code is compiled only in this crate.
    pub fn run(self) -> LocalBoxFuture<'static, ()> {
        Box::pin(async move {
            match self.check().await {
                Ok(()) => self.clients.cover(Feature::Restore, true),
                Err(error) => self.clients.report(RESTORE_MATCHES_BACKUP, describe(&error)),
            }
        })
    }

    fn expect(&self, holds: bool, finding: impl FnOnce() -> String) {
        if !holds {
            self.clients.report(RESTORE_MATCHES_BACKUP, finding());
        }
    }

    async fn prepare(&self, limits: &trunkline_push::Options) -> Result<(), Status> {
        let client = &self.clients.all()[0];
        client.create_topic(SOURCE).await?;
        client.subscribe(SOURCE, CONSUMER).await?;
        Subscription { topic: SOURCE, consumer: CONSUMER }.commit_offset(client, OFFSET, 0).await?;
        push(client, SOURCE, AckLevel::Ordered, self.new_messages(5)).await?;
        let chunk_bytes = limits.chunk_bytes.as_u64();
        let large_bytes =
            usize::try_from(limits.inline_bytes_max.as_u64() + chunk_bytes).unwrap_or(usize::MAX);
        let payload: Bytes = (0..=250_u8).cycle().take(large_bytes).collect();
        let header = v1::Message { key: "large".to_owned(), ..v1::Message::default() };
        push_large(client, SOURCE, header, &payload, chunk_bytes).await?;
        push(client, SOURCE, AckLevel::Ordered, self.new_messages(20)).await.map(drop)
    }

    fn new_messages(&self, count: u64) -> Vec<v1::Message> {
        let last = self.sequence.replace(self.sequence.get() + count);
        let message = |sequence: u64| v1::Message {
            payload: format!("order {sequence}").into(),
            key: format!("key {}", sequence % 4),
            attributes: [("number".to_owned(), sequence.to_string())].into(),
            producer_id: PRODUCER.to_vec().into(),
            producer_sequence: sequence,
            ..v1::Message::default()
        };
        (last + 1..=last + count).map(message).collect()
    }

    /// Pushes to the source topic and consumes it, forever. A failed push is not repeated.
    async fn use_source(&self) {
        let publish = async {
            loop {
                let _ = push(self.clients.any(), SOURCE, AckLevel::Local, self.new_messages(4)).await;
                self.clients.pause(INTERVAL).await;
            }
        };
        let consume = async {
            let mut held = Vec::new();
            loop {
                self.acknowledged.borrow_mut().extend(held.iter().map(id_of));
                let popped = self.clients.any().pop(SOURCE, CONSUMER, tokens(&held)).await;
                held = popped.map(|popped| popped.deliveries).unwrap_or_default();
                self.clients.pause(INTERVAL).await;
            }
        };
        tokio::select! { biased; () = publish => {}, () = consume => {} }
    }

    async fn back_up_and_restore(&self) -> Result<Saved, Status> {
        let tool = BackupTool::new(&self.clients, &[SOURCE]);
        let back_up = async {
            self.clients.pause(BACKUP_AFTER).await;
            tool.create().await
        };
        let saved = tokio::select! {
            biased;
            saved = back_up => saved?,
            () = self.use_source() => unreachable!("the clients run forever"),
        };
        tokio::select! {
            biased;
            restored = futures::future::try_join(tool.restore(SOURCE, COPY), tool.restore(SOURCE, COPY)) => restored?,
            () = self.read_early() => unreachable!("the reader runs forever"),
        };
        Ok(saved)
    }

    /// Keeps trying to read the copy, and reports a success before the restore is complete.
    async fn read_early(&self) {
        loop {
            if self.clients.any().read(COPY, 1).await.is_ok()
                && let Ok(range) = self.clients.range(COPY).await
            {
                let is_restoring = range.topic.is_some_and(|topic| topic.is_restoring());
                self.expect(!is_restoring, || "a read succeeded before the restore was complete".to_owned());
            }
            self.clients.pause(INTERVAL).await;
        }
    }

    async fn check(&self) -> Result<(), Status> {
        let saved = Box::pin(self.back_up_and_restore()).await?;
        self.clients.recovery().await;
        let last_id = saved.messages.len() as u64;
        let original = self.clients.read_all(self.clients.any(), SOURCE).await?;
        for client in self.clients.current() {
            let restored = self.clients.read_all(client, COPY).await?;
            let differing = original.iter().zip(&restored).find(|(original, restored)| original != restored);
            self.expect(differing.is_none(), || format!("{} read {differing:?}", client.name()));
        }

        let second = BackupTool::new(&self.clients, &[COPY]).create().await?;
        let last = self.clients.range(COPY).await?.last_id;
        self.expect(last == last_id, || format!("the last ID is {last} instead of {last_id}"));
        let differing = saved.messages.iter().zip(&second.messages).find(|(first, second)| first != second);
        self.expect(differing.is_none(), || format!("a backup of the restored topic differs: {differing:?}"));
        let is_same = !saved.large_payloads.is_empty() && second.large_payloads == saved.large_payloads;
        self.expect(is_same, || "the large payload is missing or differs".to_owned());
        let offsets =
            Vec::from_iter(second.offsets.iter().flat_map(|one| &one.offsets).map(|one| one.offset));
        self.expect(offsets == [OFFSET], || format!("the committed offsets are {offsets:?}"));

        let restored = Subscription { topic: COPY, consumer: CONSUMER };
        let position = self.clients.retry(async |client| restored.get(client).await).await?.position;
        let expected = saved.subscriptions.first().map(|one| one.position);
        self.expect(Some(position) == expected, || {
            format!("the position is {position} instead of {expected:?}")
        });
        let skipped = (1..=position).find(|id| !self.acknowledged.borrow().contains(id));
        self.expect(skipped.is_none(), || format!("the position skips the unacknowledged ID {skipped:?}"));

        // The retries come first, so the new message gets the next ID only if none of them gets an ID.
        let received = saved.messages.iter().filter_map(|one| one.received.clone()?.message);
        let retries: Vec<_> = received.filter(|message| message.producer_sequence > 0).collect();
        self.push_ordered(retries).await?;
        let id = self.push_ordered(self.new_messages(1)).await?;
        // The ID is 0 if the push was repeated, and the store does not know the ID of its first attempt.
        let last = self.clients.range(COPY).await?.last_id;
        self.expect(last == last_id + 1 && [0, last].contains(&id), || {
            format!("after retries of all {last_id} messages, a new one got the ID {id} of {last}")
        });
        Ok(())
    }

    /// Pushes to the copy until every message is ordered or is a duplicate. Returns the ID of the last one.
    async fn push_ordered(&self, messages: Vec<v1::Message>) -> Result<u64, Status> {
        let attempt =
            async |client: &Client| push_all(client, COPY, AckLevel::Ordered, messages.clone()).await;
        Ok(self.clients.retry(attempt).await?.last().map_or(0, |result| result.message_id))
    }
}
