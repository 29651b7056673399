//! The connections and the record batches of the workloads that use Kafka's protocol.

use std::io;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use tokio::time::timeout;
use trunkline_api::batch::RecordBatch;
use trunkline_api::v1::Message;
use trunkline_transport::Socket;

use super::clients::Clients;
use crate::plan::index;

pub(super) const PRODUCE_TIMEOUT_MS: i32 = 5_000;
/// A client closes its connection if a step takes longer.
const STEP_TIMEOUT: Duration = Duration::from_secs(7);
/// Bits in the second byte of a batch's attributes.
const TRANSACTIONAL: u8 = 0x10;
const CONTROL: u8 = 0x20;

pub(super) type Connection = trunkline_kafka_wire::Client<Box<dyn Socket>>;
/// The index of a producer or of a transaction, and the number of one of its records, from 0. That number is also the key.
pub(super) type Record = (u32, u32);

/// Connects to the leader of the datacenter with the index `home`. Bootstraps from any broker.
pub(super) async fn connect(clients: &Clients, home: usize) -> io::Result<Connection> {
    let id = |position: usize| u16::try_from(position).expect("there are few datacenters");
    let broker = index(&clients.random, clients.all().len());
    in_time(clients.gateways.connect(clients.all()[broker].name(), id(broker), id(home))).await
}

pub(super) async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(STEP_TIMEOUT, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// The producer's fields in a batch.
pub(super) struct BatchHeader {
    pub(super) producer_id: i64,
    pub(super) epoch: i16,
    pub(super) sequence: u32,
    pub(super) is_transactional: bool,
}

impl BatchHeader {
    /// Encodes a batch. The byte offsets are those of the table in [`trunkline_api::batch`].
    pub(super) fn encode(&self, records: impl Iterator<Item = Record>) -> Bytes {
        let messages = Vec::from_iter(records.map(|(source, position)| Message {
            key: position.to_string(),
            payload: format!("{source} {position}").into(),
            // No clock is behind 1970, so no server rejects this.
            timestamp: Some(Default::default()),
            ..Message::default()
        }));
        let mut bytes = RecordBatch::encode(&messages, 0).into_bytes().to_vec();
        bytes[22] |= if self.is_transactional { TRANSACTIONAL } else { 0 };
        let mut fields = &mut bytes[43..57];
        fields.put_i64(self.producer_id);
        fields.put_i16(self.epoch);
        fields.put_u32(self.sequence);
        let crc = crc_fast::crc32_iscsi(&bytes[21..]);
        bytes[17..21].copy_from_slice(&crc.to_be_bytes());
        bytes.into()
    }
}

/// Returns the records of fetched batches with their offsets, and the offset after the last batch.
pub(super) fn decode(mut batches: Bytes) -> (Vec<(i64, Record)>, Option<i64>) {
    let (mut records, mut next) = (Vec::new(), None);
    while !batches.is_empty() {
        let mut header = batches.slice(..12);
        let (base, length) = (header.get_i64(), header.get_u32());
        let batch = batches.split_to(12 + length as usize);
        next = Some(base + i64::from(batch.slice(23..).get_i32()) + 1);
        if batch[22] & CONTROL != 0 || batch.slice(57..).get_u32() == 0 {
            continue;
        }
        let opened = RecordBatch::parse(batch).and_then(|batch| batch.open());
        let opened = opened.expect("the gateway sends valid batches");
        for position in 0..opened.count() {
            let record = parse_record(&String::from_utf8_lossy(&opened.message(position).payload));
            records.push((base + i64::from(position), record));
        }
    }
    (records, next)
}

pub(super) fn parse_record(payload: &str) -> Record {
    let record = payload.split_once(' ').and_then(|(a, b)| a.parse::<u32>().ok().zip(b.parse::<u32>().ok()));
    record.expect("a producer has written the record")
}
