//! The topics of the transactions, and their readers.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use trunkline_api::Status;
use trunkline_api::convert::timestamp;
use trunkline_api::v1::{self, pop_service, topic_service};
use trunkline_kafka_wire::ErrorCode;
use trunkline_kafka_wire::messages::{
    DeleteRecordsPartition, DeleteRecordsRequest, FetchPartition, FetchRequest, OffsetFetchGroup,
    OffsetFetchRequest,
};
use trunkline_testkit::Client;
use trunkline_types::hash64;
use trunkline_types::invariants::ATOMIC_TRANSACTIONS;

use super::link::{Link, Protocol, single};
use super::producer::TOPIC_RECORDS;
use crate::calls::{CALL_TIMEOUT, Subscription, text, tokens};
use crate::check;
use crate::features::clients::{Clients, PAUSE};
use crate::features::kafka_client::{PRODUCE_TIMEOUT_MS, Record, decode, parse_record};
use crate::oracle::{StableOffsetRead, TransactionHistory};

pub(super) const TOPICS: usize = 3;
pub(super) const CONSUMER: &str = "auditor";
/// The time in which every reader must have received the committed records, if there are no faults.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// An API that returns records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Api {
    Fetch,
    Read,
    Pop,
}

/// Topics with one partition and one subscription each. With two ordering groups, the second topic is alone in its group.
pub(crate) struct Ledger {
    pub(super) clients: Clients,
    pub(super) topics: [String; TOPICS],
}

impl Ledger {
    /// Creates the topics and subscriptions, before the first fault.
    pub(crate) async fn create(clients: &Clients, options: Option<v1::TopicOptions>) -> Self {
        let clients = clients.fork("transactions");
        let mut names = (0..u32::MAX).map(|number| format!("ledger-{number}"));
        let topics = [0, 1, 0].map(|group| {
            names.find(|name| clients.bucket(name).0 % 2 == group).expect("there are several buckets")
        });
        for topic in &topics {
            let request = v1::CreateTopicRequest { topic: topic.clone(), options: options.clone() };
            clients.call(topic_service::CREATE_TOPIC, &request).await.expect("there are no faults");
            let options = v1::SubscriptionOptions {
                ack_mode: v1::AckMode::Explicit.into(),
                ack_deadline: CALL_TIMEOUT.try_into().ok(),
                ..Default::default()
            };
            Subscription { topic, consumer: CONSUMER }
                .create(clients.any(), options)
                .await
                .expect("there are no faults");
        }
        Self { clients, topics }
    }

    pub(crate) fn topics(&self) -> &[String] {
        &self.topics
    }

    /// Calls `access` with the history and the current time.
    pub(crate) fn history<T>(&self, access: impl FnOnce(&mut TransactionHistory, Duration) -> T) -> T {
        let now = self.clients.oracle.now();
        self.clients.oracle.with(|record| access(&mut record.transactions, now))
    }

    /// Returns the violations so far, for a script.
    pub(crate) fn violations(&self) -> Vec<String> {
        self.clients
            .oracle
            .with(|record| check::transactions(record).iter().map(ToString::to_string).collect())
    }

    /// Pops all messages, and reads the topics from their start in every datacenter. Reports the committed records that any
    /// reader still lacks after [`READ_TIMEOUT`].
    pub(crate) async fn verify(&self) {
        let all = self.clients.all();
        let homes = (0..all.len()).filter(|home| self.clients.is_current(&all[*home]));
        let kinds = homes.flat_map(|home| [(Api::Fetch, Some(home)), (Api::Read, Some(home))]);
        let mut readers =
            Vec::from_iter(kinds.chain([(Api::Pop, None)]).map(|(api, home)| Reader::new(self, api, home)));
        let until = Instant::now() + READ_TIMEOUT;
        loop {
            // A record that must stay hidden also needs time to reach every datacenter.
            sleep(2 * PAUSE).await;
            let results = timeout(READ_TIMEOUT, join_all(readers.iter_mut().map(Reader::catch_up))).await;
            let mut unread = self.history(|history, _| history.unread());
            if !results.is_ok_and(|all| all.iter().all(Option::is_some)) {
                unread.push("a reader does not reach the end of the topics".to_owned());
            }
            if unread.is_empty() || Instant::now() >= until {
                return unread
                    .into_iter()
                    .for_each(|finding| self.clients.report(ATOMIC_TRANSACTIONS, finding));
            }
        }
    }

    /// Reads the offset that the producers of `transactional_id` commit. Waits while one is pending.
    pub(super) async fn read_offset(&self, link: &mut Link, transactional_id: &'static str) {
        let (sent, topics) = (self.clients.oracle.now(), Some(single(&self.topics[0], 0)));
        let groups = vec![OffsetFetchGroup {
            group_id: consumer_group(transactional_id),
            topics,
            ..Default::default()
        }];
        let request = OffsetFetchRequest { groups, require_stable: true, ..Default::default() };
        let found = link.call(&request, |found| match found.groups[0].error_code {
            ErrorCode::NONE => found.groups[0].topics[0].partitions[0].error_code,
            code => code,
        });
        let found = found.await.expect("OffsetFetch fails only with errors that are retried");
        let transaction = u32::try_from(found.groups[0].topics[0].partitions[0].offset).ok();
        self.history(|history, now| {
            history.offset_reads.push(StableOffsetRead { transactional_id, sent, transaction });
            if let Some(index) = transaction {
                history.all[index as usize].observe("OffsetFetch", now);
            }
        });
    }

    /// Aborts the open transaction of `transactional_id`, as an operator.
    pub(crate) async fn abort(&self, transactional_id: &str) {
        let request =
            v1::AbortTransactionRequest { transactional_id: transactional_id.to_owned(), producer: None };
        let aborted = self.clients.call(v1::transaction_service::ABORT_TRANSACTION, &request).await;
        assert_eq!(aborted.expect("there are no faults").error(), v1::TransactionError::Unspecified);
    }

    /// Reports a record of the transaction `index` whose TTL has ended, according to the stores of any datacenter.
    pub(crate) async fn check_unexpired(&self, index: u32) {
        for client in self.clients.all() {
            for topic in &self.topics {
                let request = v1::ReadRequest {
                    topic: topic.clone(),
                    from: 1 + u64::from(index * TOPIC_RECORDS),
                    ..Default::default()
                };
                let page = client.call_with_timeout(CALL_TIMEOUT, pop_service::READ, &request).await;
                let first = page.expect("there are no faults").messages.swap_remove(0);
                if first.expire_time.as_ref().and_then(timestamp::to_ms) < Some(self.clients.now_ms()) {
                    let finding =
                        format!("in {}, a TTL has run while transaction {index} was open", client.name());
                    return self.clients.report(ATOMIC_TRANSACTIONS, finding);
                }
            }
        }
    }

    /// Deletes the records below `offset` in each topic.
    pub(crate) async fn trim(&self, offset: i64) -> Result<(), ErrorCode> {
        let mut link = Link::new(&self.clients, Protocol::V2, None);
        for topic in &self.topics {
            let topics = single(topic, DeleteRecordsPartition { index: 0, offset });
            let request = DeleteRecordsRequest { topics, timeout_ms: PRODUCE_TIMEOUT_MS };
            link.call(&request, |deleted| deleted.topics[0].partitions[0].error_code).await?;
        }
        Ok(())
    }
}

/// Returns the consumer group for a producer's offsets. With two position groups, it is not in the transaction coordinator.
pub(super) fn consumer_group(transactional_id: &str) -> String {
    let group = |name: &str| hash64(name.as_bytes()) % 2;
    let mut names = (0..u32::MAX).map(|number| format!("{transactional_id}-{number}"));
    names.find(|name| group(name) != group(transactional_id)).expect("hashes differ")
}

/// Reads the committed records of all topics through one API, and adds them to the history.
pub(super) struct Reader<'a> {
    ledger: &'a Ledger,
    name: String,
    api: Api,
    /// The index of its datacenter. Without one, it moves between all of them.
    home: Option<usize>,
    link: Link,
    /// The next ID of each topic.
    next: [u64; TOPICS],
}

impl<'a> Reader<'a> {
    pub(super) fn new(ledger: &'a Ledger, api: Api, home: Option<usize>) -> Self {
        let name =
            format!("{api:?} in {}", home.map_or("any datacenter", |home| ledger.clients.all()[home].name()));
        ledger.history(|history, _| {
            let received = history.readers.entry(name.clone()).or_default();
            // Only a subscription continues where the previous reader stopped.
            if api != Api::Pop {
                received.clear();
            }
        });
        Self {
            ledger,
            name,
            api,
            home,
            link: Link::new(&ledger.clients, Protocol::V2, home),
            next: [1; TOPICS],
        }
    }

    /// Reads each topic until a call makes no progress. Returns `None` if one fails.
    pub(super) async fn catch_up(&mut self) -> Option<()> {
        let ledger = self.ledger;
        let client = self.home.map_or_else(|| ledger.clients.any(), |home| &ledger.clients.all()[home]);
        for (index, topic) in ledger.topics.iter().enumerate() {
            loop {
                let from = self.next[index];
                let next = match self.api {
                    Api::Fetch => self.fetch(topic, from).await,
                    Api::Read => self.read(client, topic, from).await.ok(),
                    Api::Pop => self.pop(client, topic).await.ok(),
                }?;
                if next <= from {
                    break;
                }
                self.next[index] = next;
            }
        }
        Some(())
    }

    async fn fetch(&mut self, topic: &str, from: u64) -> Option<u64> {
        let partition =
            FetchPartition { fetch_offset: from.cast_signed() - 1, max_bytes: 1 << 20, ..Default::default() };
        let request =
            FetchRequest { isolation_level: 1, topics: single(topic, partition), ..Default::default() };
        let fetched =
            match self.link.call(&request, |fetched| fetched.topics[0].partitions[0].error_code).await {
                Ok(fetched) => fetched,
                Err(code) => return (code == ErrorCode::OFFSET_OUT_OF_RANGE).then_some(from + 1),
            };
        let (records, next) = decode(fetched.topics[0].partitions[0].records.0.concat().into());
        records.into_iter().for_each(|(offset, record)| self.receive(offset.cast_unsigned() + 1, record));
        Some(next.map_or(from, |next| next.cast_unsigned() + 1))
    }

    async fn read(&self, client: &Client, topic: &str, from: u64) -> Result<u64, Status> {
        let request = v1::ReadRequest { topic: topic.to_owned(), from, ..Default::default() };
        let page = client.call_with_timeout(CALL_TIMEOUT, pop_service::READ, &request).await?;
        page.messages.iter().for_each(|one| self.receive(one.message_id, parse_record(&text(one))));
        Ok(page.next)
    }

    async fn pop(&self, client: &Client, topic: &str) -> Result<u64, Status> {
        let subscription = Subscription { topic, consumer: CONSUMER };
        let request = subscription.pop_request("", 1_000, PAUSE);
        let popped = client.call_with_timeout(CALL_TIMEOUT, pop_service::POP, &request).await?;
        let mut next = 0;
        for one in popped.deliveries.iter().filter_map(|delivery| delivery.message.as_ref()) {
            self.receive(one.message_id, parse_record(&text(one)));
            next = one.message_id + 1;
        }
        let expired = popped.expired.into_iter().map(|range| range.token);
        subscription.ack_tokens(client, expired.chain(tokens(&popped.deliveries)).collect()).await?;
        Ok(next)
    }

    fn receive(&self, id: u64, (index, number): Record) {
        self.ledger.history(|history, now| {
            history.readers.entry(self.name.clone()).or_default().insert((index, number));
            let transaction = &mut history.all[index as usize];
            transaction.observe(&self.name, now);
            transaction.ids.entry(number).or_default().insert(id);
        });
    }
}
