//! Checks G20, and I3, I5, I6, I10 and G9 for a compacted topic. It records the writes for the check of I13.
//!
//! The topic is compacted every few seconds. One writer has a producer ID, deletes keys, and repeats old pushes. Another in
//! each datacenter has no producer ID, and gives up at the first error. The checks are:
//!
//! - An ID is the same message for every client (I3), and a retry of a compacted message is a duplicate (I6).
//! - Only replaced messages and old tombstones are removed, and no deleted key returns (I10).
//! - A consistent get returns the newest value of its key (G20).
//! - After the faults, all replaced messages are removed (G20), a subscription has received the others (I5), and a restored
//!   copy has the same values (G9).

mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use trunkline_api::Status;
use trunkline_api::v1::{self, AckLevel, ReceivedMessage, pop_service, topic_service};
use trunkline_testkit::Client;
use trunkline_types::invariants::{
    DEDUPLICATION, EVENTUAL_ORDERING, EXPLICIT_DELETION, NO_SKIPPED_MESSAGES, TOTAL_ORDER,
};

use super::backup_tool::BackupTool;
use super::clients::{Clients, PAUSE, describe, not_readable_yet};
use super::consumer::{Consumer, ConsumerPlan};
use crate::calls::{CALL_TIMEOUT, Subscription, push_all};
use crate::check::{KEYS_ARE_CURRENT, RESTORE_MATCHES_BACKUP};
use crate::oracle::{Feature, KeyWrite, MessageNumber, payload};
use crate::plan::index;

const TOPIC: &str = "profiles";
const COPY: &str = "profiles-restored";
const CONSUMER: &str = "cache";
const PRODUCER: [u8; 16] = [7; 16];
/// The oracle's number of the first message. The other loads use lower and higher numbers.
const FIRST_MESSAGE: u64 = 4_750_000_000;
/// The attribute with the index of a message's write. A tombstone has no payload that could identify it.
const WRITE: &str = "write";
/// The keys below this number are overwritten often. Most others are written once, so that their loss stays visible.
const HOT_KEYS: usize = 3;
/// The mean pause of each client.
const INTERVAL: Duration = Duration::from_secs(2);
/// A push server may resend a push for this long after its arrival.
const RESEND_TIME: Duration = Duration::from_secs(3);
/// Includes the minute for which the unfinished compaction of one store holds up the others.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(150);

/// For the key and the ID of each message of a topic, whether it is a tombstone.
type Messages = BTreeMap<(usize, u64), bool>;

/// Returns the request that creates a topic which is compacted as often as possible.
pub(crate) fn create_request(topic: &str) -> v1::CreateTopicRequest {
    let options = v1::TopicOptions {
        cleanup_policy: v1::CleanupPolicy::Compact.into(),
        tombstone_retention: model::TOMBSTONE_RETENTION.try_into().ok(),
        compaction_lag_max: Duration::from_secs(1).try_into().ok(),
        ..Default::default()
    };
    v1::CreateTopicRequest { topic: topic.to_owned(), options: Some(options) }
}

pub(super) struct Compaction {
    clients: Clients,
    consumer: Consumer,
}

impl Compaction {
    pub(super) async fn start(clients: &Clients) -> Self {
        let clients = clients.fork("compaction");
        clients.call(topic_service::CREATE_TOPIC, &create_request(TOPIC)).await.expect("there are no faults");
        let plan = ConsumerPlan { name: CONSUMER, acks_expired: true, ..ConsumerPlan::default() };
        let this = Self { consumer: Consumer::subscribe(&clients, TOPIC, plan).await, clients };
        let first = this.begin_write(HOT_KEYS, false);
        this.push(this.clients.any(), first, None).await.expect("there are no faults");
        this
    }

    pub(super) async fn run(&self) {
        let phases = async {
            let writers = join_all(self.clients.all().iter().map(|client| self.write_once_each(client)));
            tokio::join!(biased; self.write_with_retries(), writers, self.read_repeatedly());
            self.check().await;
        };
        tokio::select! { biased; () = Box::pin(phases) => {}, () = Box::pin(self.consumer.run(&self.clients)) => {} }
    }

    fn writes<T>(&self, access: impl FnOnce(&mut Vec<KeyWrite>) -> T) -> T {
        self.clients.oracle.with(|record| access(&mut record.key_writes))
    }

    /// Records a new write, and returns its index.
    fn begin_write(&self, key: usize, is_tombstone: bool) -> usize {
        let sent = self.clients.oracle.now();
        self.writes(|writes| {
            writes.push(KeyWrite { key, is_tombstone, sent, ..KeyWrite::default() });
            writes.len() - 1
        })
    }

    /// Returns a hot key, or sometimes a new one.
    fn choose_key(&self) -> usize {
        let random = &self.clients.random;
        if random.one_in(5) { HOT_KEYS + self.writes(|writes| writes.len()) } else { index(random, HOT_KEYS) }
    }

    fn choose_written_key(&self) -> usize {
        self.writes(|writes| writes[index(&self.clients.random, writes.len())].key)
    }

    /// Makes one call for a write, with the producer's `sequence` number if there is one. Returns whether it was a duplicate.
    async fn push(&self, client: &Client, write: usize, sequence: Option<usize>) -> Result<bool, Status> {
        let message = v1::Message {
            producer_id: sequence.map(|_| PRODUCER.to_vec()).unwrap_or_default().into(),
            producer_sequence: sequence.unwrap_or(0) as u64,
            ..self.message(write)
        };
        let result = push_all(client, TOPIC, AckLevel::Unspecified, vec![message]).await?.remove(0);
        if result.message_id > 0 {
            self.observe_id(write, result.message_id);
        }
        Ok(result.duplicate)
    }

    fn message(&self, write: usize) -> v1::Message {
        let KeyWrite { key, is_tombstone, .. } = self.writes(|writes| writes[write]);
        v1::Message {
            payload: if is_tombstone { Vec::new() } else { payload(number_of(write), 0) }.into(),
            null_payload: is_tombstone,
            key: key.to_string(),
            attributes: [(WRITE.to_owned(), write.to_string())].into(),
            ..Default::default()
        }
    }

    /// Only this writer deletes keys, because a tombstone with an unknown outcome would excuse the loss of its key.
    async fn write_with_retries(&self) {
        let (clients, mut sent) = (&self.clients, Vec::new());
        while !clients.is_recovered() {
            let is_tombstone = clients.random.one_in(3);
            // The first key stays, so that every compaction has to keep it.
            let deleted = Some(self.choose_written_key()).filter(|&key| is_tombstone && key != HOT_KEYS);
            let write = self.begin_write(deleted.unwrap_or_else(|| self.choose_key()), deleted.is_some());
            sent.push(write);
            let sequence = Some(sent.len());
            if let Err(error) = clients.retry(async |client| self.push(client, write, sequence).await).await {
                return clients.report(EVENTUAL_ORDERING, describe(&error));
            }
            let old = index(&clients.random, sent.len());
            if matches!(self.push(clients.any(), sent[old], Some(old + 1)).await, Ok(false)) {
                clients.report(DEDUPLICATION, format!("a retry of write {} was not a duplicate", sent[old]));
            }
            clients.pause(INTERVAL).await;
        }
    }

    async fn write_once_each(&self, client: &Client) {
        let (clients, oracle) = (&self.clients, &self.clients.oracle);
        while !clients.is_recovered() {
            if clients.is_current(client) {
                let write = self.begin_write(self.choose_key(), false);
                if self.push(client, write, None).await.is_err() {
                    let datacenters = || oracle.disks().copies(number_of(write)).datacenters();
                    let (gave_up, was_stored) = (oracle.now(), datacenters() > 0);
                    sleep(RESEND_TIME).await;
                    // With three datacenters, the ordering group does not decide on a record that only one has.
                    let has_three = oracle.with(|record| {
                        record.deployment.redundancy(Duration::ZERO, Duration::MAX).datacenters >= 3
                    });
                    if has_three && was_stored && datacenters() == 1 {
                        self.writes(|writes| writes[write].stranded_at = Some(gave_up));
                    }
                }
            }
            clients.pause(2 * INTERVAL).await;
        }
    }

    async fn read_repeatedly(&self) {
        while !self.clients.is_recovered() {
            // The next round repeats whatever has failed.
            let _ = self.read(self.clients.any(), TOPIC, 0).await;
            let _ = self.check_get(self.clients.any(), self.choose_written_key()).await;
            self.clients.pause(INTERVAL).await;
        }
    }

    fn observe_id(&self, write: usize, id: u64) {
        let (owner, first_id) = self.writes(|writes| {
            (writes.iter().position(|other| other.id == Some(id)), *writes[write].id.get_or_insert(id))
        });
        if let Some(other) = owner.filter(|&other| other != write) {
            self.clients.report(TOTAL_ORDER, format!("ID {id} is write {other} and {write}"));
        } else if first_id != id {
            self.clients.report(DEDUPLICATION, format!("write {write} has the IDs {first_id} and {id}"));
        }
    }

    /// Records and checks a message that a client has received. Returns its write.
    fn observe(&self, received: &ReceivedMessage) -> KeyWrite {
        let (id, found) = (received.message_id, received.message.clone().unwrap_or_default());
        let write = found.attributes.get(WRITE).and_then(|write| write.parse().ok());
        let write = write.expect("every message names its write");
        let sent = self.message(write);
        if (&found.key, &found.payload, found.null_payload) != (&sent.key, &sent.payload, sent.null_payload) {
            self.clients.report(TOTAL_ORDER, format!("ID {id} differs from write {write}"));
        }
        self.observe_id(write, id);
        self.writes(|writes| writes[write])
    }

    /// Reads `topic` from its start to the end in the datacenter of `client`, which must have `last_id`. Records the removed IDs.
    async fn read(&self, client: &Client, topic: &str, last_id: u64) -> Result<Messages, Status> {
        let (mut messages, mut from) = (Messages::new(), 1);
        loop {
            let request = v1::ReadRequest { topic: topic.to_owned(), from, ..Default::default() };
            let page = client.call_with_timeout(CALL_TIMEOUT, pop_service::READ, &request).await?;
            if let Some(range) = page.expired.first() {
                self.clients.report(EXPLICIT_DELETION, format!("{range:?} of {topic} has expired"));
            }
            let mut ids = BTreeSet::new();
            for received in &page.messages {
                ids.insert(received.message_id);
                let write = self.observe(received);
                messages.insert((write.key, received.message_id), write.is_tombstone);
            }
            let is_removed =
                |id: u64| topic == TOPIC && (from..page.next).contains(&id) && !ids.contains(&id);
            let now = self.clients.oracle.now();
            self.writes(|writes| {
                for write in writes.iter_mut().filter(|write| write.id.is_some_and(is_removed)) {
                    write.removed_at.get_or_insert(now);
                }
            });
            if page.next > page.watermark.max(last_id) {
                return Ok(messages);
            } else if page.next <= from {
                return Err(not_readable_yet());
            }
            from = page.next;
        }
    }

    async fn check_get(&self, client: &Client, key: usize) -> Result<(), Status> {
        let newest = self.writes(|writes| model::newest_id(writes, key));
        let request = v1::GetKeyRequest {
            topic: TOPIC.to_owned(),
            key: key.to_string().into(),
            partition: None,
            consistent: true,
        };
        let found = client.call_with_timeout(CALL_TIMEOUT, pop_service::GET_KEY, &request).await?.message;
        let found = found.map(|received| {
            self.observe(&received);
            received.message_id
        });
        if !self.writes(|writes| model::allows_value(writes, key, newest, found)) {
            let finding = format!("a get of key {key} returned ID {found:?}, although it had ID {newest:?}");
            self.clients.report(KEYS_ARE_CURRENT, finding);
        }
        Ok(())
    }

    async fn check(&self) {
        let clients = &self.clients;
        clients.settle(NO_SKIPPED_MESSAGES, async || self.check_subscription().await).await;
        let until = Instant::now() + COMPACTION_TIMEOUT;
        while !self.read_all(clients.any(), TOPIC).await.is_ok_and(|messages| is_compacted(&messages)) {
            if Instant::now() >= until {
                clients
                    .report(KEYS_ARE_CURRENT, "long after the faults, a key has several messages".to_owned());
                break;
            }
            sleep(4 * PAUSE).await;
        }
        if let Err(error) = self.check_values().await {
            clients.report(KEYS_ARE_CURRENT, describe(&error));
        }
        let (findings, has_removed) = self.writes(|writes| {
            (model::wrong_removals(writes), writes.iter().any(|write| write.removed_at.is_some()))
        });
        findings.into_iter().for_each(|finding| clients.report(EXPLICIT_DELETION, finding));
        clients.cover(Feature::Compaction, has_removed);
        if let Err(error) = Box::pin(self.check_restore()).await {
            clients.report(RESTORE_MATCHES_BACKUP, describe(&error));
        }
    }

    /// Like [`Self::read`], up to the current last ID, and with retries.
    async fn read_all(&self, client: &Client, topic: &str) -> Result<Messages, Status> {
        let last_id = self.clients.range(topic).await?.last_id;
        self.clients.retry(async |_| self.read(client, topic, last_id).await).await
    }

    async fn check_subscription(&self) -> Result<Vec<String>, Status> {
        let client = self.clients.any();
        let ids: Vec<u64> = self.read_all(client, TOPIC).await?.into_keys().map(|(_, id)| id).collect();
        let position = Subscription { topic: TOPIC, consumer: CONSUMER }.get(client).await?.position;
        let observed = self.consumer.observed();
        let missing = ids.into_iter().filter(|id| *id > position || !observed.delivered.contains_key(id));
        Ok(missing.map(|id| format!("{CONSUMER} is at {position}, and has not finished ID {id}")).collect())
    }

    /// Compares the messages of each datacenter, and a get of each key, with the writes.
    async fn check_values(&self) -> Result<(), Status> {
        let keys: BTreeSet<usize> = self.writes(|writes| writes.iter().map(|write| write.key).collect());
        for client in self.clients.current() {
            let values = values(self.read_all(client, TOPIC).await?);
            for &key in &keys {
                let found = values.get(&key).copied();
                let newest = self.writes(|writes| model::newest_id(writes, key));
                if !self.writes(|writes| model::allows_value(writes, key, newest, found)) {
                    let finding = format!("key {key} has ID {found:?} in {}, not {newest:?}", client.name());
                    self.clients.report(EXPLICIT_DELETION, finding);
                }
            }
        }
        let get = |key: usize| self.clients.retry(async move |client| self.check_get(client, key).await);
        join_all(keys.into_iter().map(get)).await.into_iter().collect()
    }

    async fn check_restore(&self) -> Result<(), Status> {
        let tool = BackupTool::new(&self.clients, &[TOPIC]);
        tool.create().await?;
        tool.restore(TOPIC, COPY).await?;
        let original = values(self.read_all(self.clients.any(), TOPIC).await?);
        for client in self.clients.current() {
            if values(self.read_all(client, COPY).await?) != original {
                let finding = format!("a restored compacted topic has other values in {}", client.name());
                self.clients.report(RESTORE_MATCHES_BACKUP, finding);
            }
        }
        Ok(())
    }
}

fn is_compacted(messages: &Messages) -> bool {
    messages.keys().map(|(key, _)| key).collect::<BTreeSet<_>>().len() == messages.len()
}

/// Returns the newest ID of each key that is not deleted.
fn values(messages: Messages) -> BTreeMap<usize, u64> {
    let mut newest = BTreeMap::new();
    for ((key, id), is_tombstone) in messages {
        if is_tombstone {
            newest.remove(&key);
        } else {
            newest.insert(key, id);
        }
    }
    newest
}

fn number_of(write: usize) -> MessageNumber {
    MessageNumber(FIRST_MESSAGE + write as u64)
}
