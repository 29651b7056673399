//! Test controls for topics, messages and store faults.

use trunkline_types::checksum;
use trunkline_wire::Message as _;
use trunkline_wire::internal::{MetadataChange, Record, RecordBody};

use super::{TestCluster, chunked};

impl TestCluster {
    /// Sets whether all stores reject appends.
    pub(in crate::tests) fn reject_appends(&self, rejects: bool) {
        self.backend.with(|data| data.rejects_appends = rejects);
    }

    /// Makes all topics reject appends that have a producer ID, as if they had reached the producer limit.
    pub(in crate::tests) fn reject_producers(&self) {
        self.backend.with(|data| data.at_producer_limit = true);
    }

    /// Returns the decoded record bodies of a topic.
    pub(in crate::tests) fn bodies(&self, topic: &str) -> Vec<RecordBody> {
        self.records(topic).into_iter().map(|record| RecordBody::decode(record.body).unwrap()).collect()
    }

    pub(in crate::tests) fn records(&self, topic: &str) -> Vec<Record> {
        self.backend.with(|data| data.records.get(data.ids.get(topic)?).cloned()).unwrap_or_default()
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
        let (id, _) = self.backend.create(&self.map, topic);
        self.backend.with(|data| {
            let records = data.records.entry(id).or_default();
            for key in keys {
                let payload = (records.len() + 1).to_string().into_bytes().into();
                let key = (*key).to_owned();
                let body = RecordBody { payload, key, push_time_ms, ..RecordBody::default() };
                let body: bytes::Bytes = body.encode_to_vec().into();
                records.push(Record { topic_id: id.0, checksum: checksum(&body), body, ..Record::default() });
            }
            data.commit_time_ms = data.commit_time_ms.max(1);
            let (now, count) = (data.commit_time_ms, records.len());
            data.times.entry(id).or_default().resize(count, now);
        });
        self.backend.changed.send_modify(|version| *version += 1);
    }

    /// Appends `count` copies of a record body.
    pub(in crate::tests) fn push_bodies(&self, topic: &str, body: &RecordBody, count: usize) {
        let (id, _) = self.backend.create(&self.map, topic);
        let body: bytes::Bytes = body.encode_to_vec().into();
        let record = Record { topic_id: id.0, checksum: checksum(&body), body, ..Record::default() };
        self.backend.with(|data| data.records.entry(id).or_default().extend(vec![record; count]));
        self.backend.changed.send_modify(|version| *version += 1);
    }

    /// Advances the commit time by `ms`.
    pub(in crate::tests) fn advance_commit_time(&self, ms: u64) {
        self.backend.with(|data| data.commit_time_ms += ms);
    }

    /// Appends one message with a chunked payload.
    pub(in crate::tests) fn push_large(&self, topic: &str, payload: &[u8]) {
        let (id, _) = self.backend.create(&self.map, topic);
        self.backend.with(|data| {
            let records = data.records.entry(id).or_default();
            let body = RecordBody { large: Some(chunked(payload)), ..RecordBody::default() };
            let body: bytes::Bytes = body.encode_to_vec().into();
            records.push(Record { topic_id: id.0, checksum: checksum(&body), body, ..Record::default() });
            data.payloads.insert((id, records.len() as u64), payload.to_vec());
        });
        self.backend.changed.send_modify(|version| *version += 1);
    }

    /// Returns the payload of large message `id`.
    pub(in crate::tests) fn payload(&self, topic: &str, id: u64) -> Vec<u8> {
        self.backend.with(|data| data.payloads[&(data.ids[topic], id)].clone())
    }

    /// Makes `store` fail every payload stream after `chunks` chunks.
    pub(in crate::tests) fn fail_after_chunks(&self, store: &str, chunks: u32) {
        self.backend.with(|data| data.chunks_before_failure.insert(store.to_owned(), chunks));
    }

    pub(in crate::tests) fn delete(&self, topic: &str) {
        let id = self.backend.with(|data| data.ids.remove(topic).unwrap());
        self.backend.with(|data| data.deleted.insert(id));
        let index = *self.backend.changed.borrow() + 1;
        let change = MetadataChange { index, topic_id: id.0, topic_deleted: true, ..Default::default() };
        self.backend.feed.record(self.map.ordering_group(id.bucket()), change);
        self.backend.changed.send_modify(|version| *version += 1);
    }

    /// Expires all messages below `earliest`.
    pub(in crate::tests) fn trim(&self, topic: &str, earliest: u64) {
        self.backend.with(|data| {
            let id = data.ids[topic];
            data.earliest.insert(id, earliest);
        });
        self.backend.changed.send_modify(|version| *version += 1);
    }

    pub(in crate::tests) fn corrupt(&self, store: &str, id: u64) {
        self.backend.with(|data| data.corrupt.insert((store.to_owned(), id)));
    }

    pub(in crate::tests) fn declare_lost(&self, id: u64) {
        self.backend.with(|data| data.declared_lost = Some(id));
    }

    /// Makes `store` lag: it knows all ordered IDs, but serves none above `watermark`.
    pub(in crate::tests) fn limit_watermark(&self, store: &str, watermark: u64) {
        self.backend.with(|data| data.lagging.insert(store.to_owned(), watermark));
    }

    pub(in crate::tests) fn reads(&self) -> u64 {
        self.backend.with(|data| data.reads.values().sum())
    }

    pub(in crate::tests) fn finds(&self) -> u64 {
        self.backend.with(|data| data.finds)
    }

    pub(in crate::tests) fn traced_reads(&self) -> Vec<String> {
        self.backend.with(|data| data.traced_reads.clone())
    }
}
