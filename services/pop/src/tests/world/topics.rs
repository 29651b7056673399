//! Test controls for topics, messages and store faults.

use trunkline_types::checksum;
use trunkline_wire::Message as _;
use trunkline_wire::internal::{MetadataChange, Record, RecordBody};

use super::{World, chunked};

impl World {
    /// Sets whether all stores reject appends.
    pub(in crate::tests) fn refuse_appends(&self, refuses: bool) {
        self.truth.with(|data| data.refuses_appends = refuses);
    }

    /// Makes all topics reject appends that have a producer ID, as if they had reached the producer limit.
    pub(in crate::tests) fn refuse_producers(&self) {
        self.truth.with(|data| data.has_all_producers = true);
    }

    /// Returns the decoded record bodies of a topic.
    pub(in crate::tests) fn bodies(&self, topic: &str) -> Vec<RecordBody> {
        self.records(topic).into_iter().map(|record| RecordBody::decode(record.body).unwrap()).collect()
    }

    pub(in crate::tests) fn records(&self, topic: &str) -> Vec<Record> {
        self.truth.with(|data| data.records.get(data.ids.get(topic)?).cloned()).unwrap_or_default()
    }

    /// Appends `count` messages, and creates the topic if necessary. Each payload is the message's ID in
    /// decimal.
    pub(in crate::tests) fn push(&self, topic: &str, count: u64) {
        self.push_keys(topic, &vec![""; usize::try_from(count).unwrap()]);
    }

    /// Like [`Self::push`], with one message per key.
    pub(in crate::tests) fn push_keys(&self, topic: &str, keys: &[&str]) {
        self.push_dated(topic, keys, 1_000);
    }

    /// Like [`Self::push_keys`], with the given push time.
    pub(in crate::tests) fn push_dated(&self, topic: &str, keys: &[&str], push_time_ms: u64) {
        let (id, _) = self.truth.create(&self.map, topic);
        self.truth.with(|data| {
            let records = data.records.entry(id).or_default();
            for key in keys {
                let payload = (records.len() + 1).to_string().into_bytes().into();
                let key = (*key).to_owned();
                let body = RecordBody { payload, key, push_time_ms, ..RecordBody::default() };
                let body: bytes::Bytes = body.encode_to_vec().into();
                records.push(Record { topic_id: id.0, checksum: checksum(&body), body, ..Record::default() });
            }
            data.order_time_ms = data.order_time_ms.max(1);
            let (now, count) = (data.order_time_ms, records.len());
            data.times.entry(id).or_default().resize(count, now);
        });
        self.truth.changed.send_modify(|version| *version += 1);
    }

    /// Appends `count` copies of a record body.
    pub(in crate::tests) fn push_bodies(&self, topic: &str, body: &RecordBody, count: usize) {
        let (id, _) = self.truth.create(&self.map, topic);
        let body: bytes::Bytes = body.encode_to_vec().into();
        let record = Record { topic_id: id.0, checksum: checksum(&body), body, ..Record::default() };
        self.truth.with(|data| data.records.entry(id).or_default().extend(vec![record; count]));
        self.truth.changed.send_modify(|version| *version += 1);
    }

    /// Advances the commit time by `ms`.
    pub(in crate::tests) fn pass(&self, ms: u64) {
        self.truth.with(|data| data.order_time_ms += ms);
    }

    /// Appends one message with a chunked payload.
    pub(in crate::tests) fn push_large(&self, topic: &str, payload: &[u8]) {
        let (id, _) = self.truth.create(&self.map, topic);
        self.truth.with(|data| {
            let records = data.records.entry(id).or_default();
            let body = RecordBody { large: Some(chunked(payload)), ..RecordBody::default() };
            let body: bytes::Bytes = body.encode_to_vec().into();
            records.push(Record { topic_id: id.0, checksum: checksum(&body), body, ..Record::default() });
            data.payloads.insert((id, records.len() as u64), payload.to_vec());
        });
        self.truth.changed.send_modify(|version| *version += 1);
    }

    /// Returns the payload of large message `id`.
    pub(in crate::tests) fn payload(&self, topic: &str, id: u64) -> Vec<u8> {
        self.truth.with(|data| data.payloads[&(data.ids[topic], id)].clone())
    }

    /// Makes `store` fail every payload stream after `chunks` chunks.
    pub(in crate::tests) fn gives(&self, store: &str, chunks: u32) {
        self.truth.with(|data| data.gives.insert(store.to_owned(), chunks));
    }

    pub(in crate::tests) fn delete(&self, topic: &str) {
        let id = self.truth.with(|data| data.ids.remove(topic).unwrap());
        self.truth.with(|data| data.deleted.insert(id));
        let index = *self.truth.changed.borrow() + 1;
        let change = MetadataChange { index, topic_id: id.0, topic_deleted: true, ..Default::default() };
        self.truth.feed.record(self.map.ordering_group(id.bucket()), change);
        self.truth.changed.send_modify(|version| *version += 1);
    }

    /// Expires all messages below `earliest`.
    pub(in crate::tests) fn trim(&self, topic: &str, earliest: u64) {
        self.truth.with(|data| {
            let id = data.ids[topic];
            data.earliest.insert(id, earliest);
        });
        self.truth.changed.send_modify(|version| *version += 1);
    }

    pub(in crate::tests) fn corrupt(&self, store: &str, id: u64) {
        self.truth.with(|data| data.corrupt.insert((store.to_owned(), id)));
    }

    pub(in crate::tests) fn declare_lost(&self, id: u64) {
        self.truth.with(|data| data.declared_lost = Some(id));
    }

    /// Makes `store` lag: it knows all ordered IDs, but serves none above `watermark`.
    pub(in crate::tests) fn hold_back(&self, store: &str, watermark: u64) {
        self.truth.with(|data| data.behind.insert(store.to_owned(), watermark));
    }

    pub(in crate::tests) fn reads(&self) -> u64 {
        self.truth.with(|data| data.reads.values().sum())
    }

    pub(in crate::tests) fn finds(&self) -> u64 {
        self.truth.with(|data| data.finds)
    }

    pub(in crate::tests) fn traced_reads(&self) -> Vec<String> {
        self.truth.with(|data| data.traced_reads.clone())
    }
}
