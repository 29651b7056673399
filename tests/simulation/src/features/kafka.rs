//! Checks G19 with Kafka's requests.
//!
//! Each datacenter is the home of a reader, and the first and the last also of an idempotent producer. All follow the metadata
//! after an error. A producer has up to five batches in flight, and its sequence numbers wrap in its third batch.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::sleep;
use trunkline_kafka_wire::messages::{
    FetchPartition, FetchRequest, ListOffsetsPartition, ListOffsetsRequest, ProducePartition, ProduceRequest,
};
use trunkline_kafka_wire::{ErrorCode, Topic};
use trunkline_testkit::eventually;

use super::clients::{Clients, PAUSE};
use super::kafka_client::{BatchHeader, Connection, PRODUCE_TIMEOUT_MS, Record, connect, decode, in_time};
use crate::check::KAFKA_RECORDS_HOLD;
use crate::oracle::Feature;

const TOPIC: &str = "kafka";
const BATCH_RECORDS: u32 = 3;
const IN_FLIGHT_MAX: u32 = 5;
const SEQUENCE_PERIOD: u32 = 1 << 31;
/// The number of records before the wrap.
const BEFORE_WRAP: u32 = 7;
const INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct Producer {
    /// The number of batches that it has sent at least once.
    sent: Cell<u32>,
    /// The base offset of each acknowledged batch. It is negative if the gateway did not know it.
    offsets: RefCell<Vec<i64>>,
}

impl Producer {
    fn acknowledged(&self) -> u32 {
        self.offsets.borrow().len().try_into().expect("a run is short")
    }
}

/// The workload of Kafka's producers and readers.
#[derive(Debug)]
pub struct Kafka {
    clients: Clients,
    producers: [Producer; 2],
    /// The next offset of each reader.
    readers: Vec<Cell<i64>>,
    /// The first record that was read at each offset.
    log: RefCell<BTreeMap<i64, Record>>,
    last_error: RefCell<String>,
}

impl Kafka {
    /// Creates the topic.
    pub async fn start(clients: &Clients) -> Self {
        clients.create_topic(TOPIC).await;
        Self {
            clients: clients.fork("kafka"),
            producers: Default::default(),
            readers: vec![Cell::new(0); clients.all().len()],
            log: RefCell::default(),
            last_error: RefCell::default(),
        }
    }

    /// Runs the clients and the checks, within [`Clients::with_gateways`].
    pub async fn run(&self) {
        let homes = self.clients.all().len();
        let read =
            |home: usize| self.repeat(home, async move |to: &mut Connection| self.read(to, home).await);
        let load = async {
            tokio::join!(
                biased;
                self.repeat(0, async |to: &mut Connection| self.produce(to, 0).await),
                self.repeat(homes - 1, async |to: &mut Connection| self.produce(to, 1).await),
                join_all((0..homes).map(read)),
            )
        };
        let settled = self.clients.settle(KAFKA_RECORDS_HOLD, async || Ok(self.unfinished()));
        tokio::select! { biased; () = Box::pin(settled) => {}, _ = Box::pin(load) => {} }
        self.check_log();
    }

    /// Waits until the clients of the first datacenter have written and read a record that has not been sent yet.
    ///
    /// # Panics
    /// Panics after `limit`.
    pub async fn wait_for_new_record(&self, limit: Duration) {
        let record = (0, self.producers[0].sent.get() * BATCH_RECORDS);
        let is_read = || self.log.borrow().range(..self.readers[0].get()).any(|(_, read)| *read == record);
        eventually(limit, "a new record to be read", async || is_read().then_some(())).await;
    }

    fn report(&self, description: String) {
        self.clients.report(KAFKA_RECORDS_HOLD, description);
    }

    /// Repeats `step` forever, on a connection to the leader of `home`. Bootstraps from any broker after an error.
    async fn repeat(&self, home: usize, step: impl AsyncFn(&mut Connection) -> io::Result<()>) {
        loop {
            let error = match connect(&self.clients, home).await {
                Ok(mut connection) => loop {
                    match in_time(step(&mut connection)).await {
                        Ok(()) => self.clients.pause(INTERVAL).await,
                        Err(error) => break error,
                    }
                },
                Err(error) => error,
            };
            self.last_error.replace(error.to_string());
            sleep(PAUSE).await;
        }
    }

    /// Sends the batches that are not acknowledged, and new ones until the cluster has recovered.
    async fn produce(&self, connection: &mut Connection, number: u32) -> io::Result<()> {
        let producer = &self.producers[number as usize];
        if !self.clients.is_recovered() {
            producer.sent.set(producer.acknowledged() + IN_FLIGHT_MAX);
        }
        let mut in_flight = Vec::new();
        for batch in producer.acknowledged()..producer.sent.get() {
            let topics = request(ProducePartition { index: 0, records: encode(number, batch) });
            let produce =
                ProduceRequest { transactional_id: None, acks: -1, timeout_ms: PRODUCE_TIMEOUT_MS, topics };
            in_flight.push(connection.send(&produce).await?);
        }
        for correlation_id in in_flight {
            let result = only(connection.receive::<ProduceRequest>(correlation_id).await?.topics)?;
            succeeded(result.error_code)?;
            producer.offsets.borrow_mut().push(result.base_offset);
        }
        Ok(())
    }

    /// Returns the offset after the last record that was acknowledged or read.
    fn known_end(&self) -> i64 {
        let acknowledged =
            self.producers.iter().filter_map(|producer| producer.offsets.borrow().iter().max().copied());
        let ends = acknowledged.map(|offset| offset + i64::from(BATCH_RECORDS));
        ends.chain(self.readers.iter().map(Cell::get)).max().unwrap_or(0)
    }

    /// Checks the end of the partition, and fetches once.
    async fn read(&self, connection: &mut Connection, home: usize) -> io::Result<()> {
        let (known, next) = (self.known_end(), &self.readers[home]);
        let topics = request(ListOffsetsPartition { timestamp: -1, ..Default::default() });
        let end = only(connection.call(&ListOffsetsRequest { topics, ..Default::default() }).await?.topics)?;
        succeeded(end.error_code)?;
        if end.offset < known {
            self.report(format!("the end is {}, but was known to be at least {known}", end.offset));
        }

        let topics =
            request(FetchPartition { fetch_offset: next.get(), max_bytes: 1 << 20, ..Default::default() });
        let fetch = FetchRequest { max_wait_ms: 500, min_bytes: 1, topics, ..Default::default() };
        let fetched = only(connection.call(&fetch).await?.topics)?;
        if fetched.error_code == ErrorCode::OFFSET_OUT_OF_RANGE {
            self.report(format!("offset {} is out of range, although its predecessor was read", next.get()));
        }
        succeeded(fetched.error_code)?;
        for (offset, record) in decode(fetched.records.0.concat().into()).0 {
            let (expected, first) =
                (next.replace(offset + 1), *self.log.borrow_mut().entry(offset).or_insert(record));
            if (offset, record) != (expected, first) {
                self.report(format!(
                    "a reader got {record:?} at offset {offset}, instead of {first:?} at {expected}"
                ));
            }
        }
        Ok(())
    }

    /// Describes the clients that have work left.
    fn unfinished(&self) -> Vec<String> {
        let sent: u32 = self.producers.iter().map(|producer| producer.sent.get() * BATCH_RECORDS).sum();
        let (end, error) = (self.known_end().max(sent.into()), self.last_error.borrow());
        let producers =
            self.producers.iter().filter(|producer| producer.acknowledged() < producer.sent.get());
        let readers = self.readers.iter().filter(|next| next.get() < end);
        producers
            .map(|producer| {
                format!("batch {} is not acknowledged; last error: {error}", producer.acknowledged())
            })
            .chain(readers.map(|next| format!("a reader is at {} of {end}; last error: {error}", next.get())))
            .collect()
    }

    /// Checks that each record is in the log once, at its acknowledged offset, and in its producer's order.
    fn check_log(&self) {
        let mut offsets = BTreeMap::new();
        for (&offset, &record) in self.log.borrow().iter() {
            if let Some(first) = offsets.insert(record, offset) {
                self.report(format!("{record:?} is at the offsets {first} and {offset}"));
            }
        }
        for (number, producer) in (0..).zip(&self.producers) {
            let (bases, mut previous) = (producer.offsets.borrow(), -1);
            for position in 0..producer.acknowledged() * BATCH_RECORDS {
                let (record, base) = ((number, position), bases[(position / BATCH_RECORDS) as usize]);
                let expected = base + i64::from(position % BATCH_RECORDS);
                match offsets.get(&record) {
                    Some(&offset) if base >= 0 && offset != expected => {
                        self.report(format!(
                            "{record:?} was acknowledged at offset {expected}, and is at {offset}"
                        ));
                    }
                    Some(&offset) if offset < previous => {
                        self.report(format!(
                            "{record:?} is at offset {offset}, and its predecessor at {previous}"
                        ));
                    }
                    Some(&offset) => previous = offset,
                    None => self.report(format!("{record:?} was acknowledged, but never read")),
                }
            }
        }
        self.clients.cover(Feature::KafkaRecords, offsets.contains_key(&(0, BEFORE_WRAP)));
    }
}

fn request<P>(partition: P) -> Vec<Topic<P>> {
    vec![Topic::new(TOPIC, vec![partition])]
}

/// Returns the result of the one partition of a response.
fn only<P>(topics: Vec<Topic<P>>) -> io::Result<P> {
    topics.into_iter().flat_map(|topic| topic.partitions).next().ok_or_else(|| io::Error::other("no result"))
}

fn succeeded(code: ErrorCode) -> io::Result<()> {
    if code == ErrorCode::NONE { Ok(()) } else { Err(io::Error::other(format!("{code:?}"))) }
}

/// Encodes a producer's batch with the given number.
fn encode(producer: u32, batch: u32) -> Bytes {
    let first = batch * BATCH_RECORDS;
    let sequence = (SEQUENCE_PERIOD - BEFORE_WRAP + first) % SEQUENCE_PERIOD;
    let header = BatchHeader { producer_id: producer.into(), epoch: 0, sequence, is_transactional: false };
    header.encode((first..first + BATCH_RECORDS).map(|position| (producer, position)))
}
