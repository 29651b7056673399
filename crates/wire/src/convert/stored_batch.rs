//! Encodes, verifies and opens the batches that stores keep.

use std::ops::Range;

use bytes::Bytes;
use prost::encoding::{DecodeContext, decode_key, message, skip_field};
use smallvec::SmallVec;
use trunkline_api::batch::{HEADER_BYTES, RecordBatch, Records};
use trunkline_api::{Message as _, v1};
use trunkline_types::{Checksum, ProducerSeq, TopicId};

use super::malformed::Malformed;
use super::producer_seq::{from_producer_seq, producer_seq_run};
use crate::internal::{
    BatchProperties, OriginalTimestamp, ProducerRun, PropertyRun, ReadResponse, RecordProperties,
    SelectedBatch, StoredBatch,
};

/// One message with everything that a store keeps about it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoredMessage {
    /// The payload, key, attributes, headers and timestamp. The other fields are not stored.
    pub content: v1::Message,
    /// The facts that a server has added.
    pub properties: RecordProperties,
    /// The deduplication key.
    pub producer_seq: Option<ProducerSeq>,
}

/// Adjacent ranges of offsets in a batch, each with a value. Most batches have only one, which needs no allocation.
type Runs<T> = SmallVec<[(Range<u32>, T); 1]>;

/// The field number of [`BatchProperties::runs`].
const RUNS_FIELD: u32 = 1;

impl StoredBatch {
    /// Encodes `messages` as one batch. The caller must limit their size.
    ///
    /// # Panics
    /// As [`RecordBatch::encode`], in particular if `messages` is empty.
    pub fn encode(topic: TopicId, messages: &[StoredMessage], compression: v1::Compression) -> Self {
        Self::encode_borrowed(topic, &Vec::from_iter(messages), compression)
    }

    /// Like [`Self::encode`], for messages that have different owners.
    pub fn encode_borrowed(
        topic: TopicId,
        messages: &[&StoredMessage],
        compression: v1::Compression,
    ) -> Self {
        let push_time_ms = messages.last().map_or(0, |last| last.properties.push_time_ms);
        let mut records = RecordBatch::encode(messages.iter().map(|message| &message.content), push_time_ms);
        if messages
            .iter()
            .all(|message| message.properties.original_timestamp == Some(OriginalTimestamp::NONE))
        {
            records = records.without_push_time();
        }
        let uncompressed_bytes = records.as_bytes().len();
        let properties = messages
            .chunk_by(|one, next| continues_run(&one.properties, &next.properties))
            .map(|run| PropertyRun { count: narrow(run.len()), properties: Some(run[0].properties.clone()) });
        let producers = messages
            .chunk_by(|one, next| one.producer_seq.map(|key| key.plus(1)) == next.producer_seq)
            .map(|run| (narrow(run.len()), run[0].producer_seq));
        Self::new(topic, records.compress(compression), uncompressed_bytes, properties.collect(), producers)
    }

    /// Wraps records that a producer has encoded. All have the same `properties`, and consecutive sequence numbers from
    /// `first` on. `uncompressed_bytes` comes from [`Records::uncompressed_bytes`].
    ///
    /// The records are copied, because a store in this process caches them. A slice would keep the producer's whole request in
    /// memory, and counted toward its limit.
    pub fn wrap(
        topic: TopicId,
        records: RecordBatch,
        uncompressed_bytes: usize,
        properties: RecordProperties,
        first: Option<ProducerSeq>,
    ) -> Self {
        let count = records.count();
        let properties = vec![PropertyRun { count, properties: Some(properties) }];
        let batch = Self::new(topic, records, uncompressed_bytes, properties, [(count, first)].into_iter());
        Self { records: Bytes::copy_from_slice(&batch.records), ..batch }
    }

    fn new(
        topic: TopicId,
        records: RecordBatch,
        uncompressed_bytes: usize,
        properties: Vec<PropertyRun>,
        producers: impl Iterator<Item = (u32, Option<ProducerSeq>)>,
    ) -> Self {
        let to_run = |(count, first): (u32, Option<ProducerSeq>)| {
            let (producer_id, producer_sequence) = from_producer_seq(first);
            ProducerRun { count, producer_id, producer_sequence }
        };
        let mut producers: Vec<ProducerRun> = producers.map(to_run).collect();
        if producers.iter().all(|run| run.producer_id.is_empty()) {
            producers.clear();
        }
        let mut batch = Self {
            topic_id: topic.0,
            checksum: 0,
            count: records.count(),
            records: records.into_bytes(),
            uncompressed_bytes: narrow(uncompressed_bytes),
            properties: Bytes::new(),
            producers,
            seen_below: 0,
            dependencies: Vec::new(),
        };
        batch.set_properties(properties);
        batch
    }

    /// Compresses the records of an uncompressed batch, unless they would not become smaller or are malformed. For `level`,
    /// see `BatchRules.compression_level`.
    pub fn compress(&mut self, algorithm: v1::Compression, level: Option<i32>) {
        let Ok(plain) = self.verify() else { return };
        let Ok(opened) = plain.open() else { return };
        let compressed = plain.with_compression(&opened, algorithm, level).into_bytes();
        if compressed.len() < self.records.len() {
            self.records = compressed;
            self.checksum = self.compute_checksum();
        }
    }

    /// Replaces the properties, and updates the checksum.
    pub(super) fn set_properties(&mut self, runs: Vec<PropertyRun>) {
        self.set_batch_properties(&BatchProperties { runs, compacted: None });
    }

    /// Like [`Self::set_properties`], for a batch of a compacted log too.
    pub(super) fn set_batch_properties(&mut self, properties: &BatchProperties) {
        self.properties = properties.encode_to_vec().into();
        self.checksum = self.compute_checksum();
    }

    fn compute_checksum(&self) -> u64 {
        let mut checksum = Checksum::default();
        checksum.update(&self.count.to_be_bytes());
        checksum.update(&self.uncompressed_bytes.to_be_bytes());
        checksum.update(self.records.get(..HEADER_BYTES).unwrap_or_default());
        checksum.update(&self.properties);
        checksum.get()
    }

    /// Verifies the checksum, which reads every byte once, and returns the records without opening them.
    ///
    /// # Errors
    /// [`Malformed`] if the batch is corrupt.
    pub fn verify(&self) -> Result<RecordBatch, Malformed> {
        let records = RecordBatch::parse(self.records.clone()).ok();
        records
            .filter(|records| records.count() == self.count && self.compute_checksum() == self.checksum)
            .ok_or(Malformed("batch.checksum"))
    }

    /// Verifies and decompresses the batch.
    ///
    /// # Errors
    /// [`Malformed`] if the batch is corrupt.
    pub fn open(&self) -> Result<OpenedBatch, Malformed> {
        Ok(OpenedBatch {
            records: self.verify()?.open().map_err(|_| Malformed("batch.records"))?,
            properties: self.property_runs()?,
            producers: self.producer_runs()?,
        })
    }

    /// Returns the offsets and properties of each [`PropertyRun`]. The runs cover the batch. Does not verify the
    /// checksum.
    ///
    /// # Errors
    /// [`Malformed`] if the properties cannot be decoded, or do not cover the batch.
    pub fn property_runs(&self) -> Result<Runs<RecordProperties>, Malformed> {
        self.decode_property_runs().ok_or(Malformed("batch.properties"))
    }

    /// Decodes the runs one by one, and skips [`BatchProperties::compacted`], which has two numbers per record.
    fn decode_property_runs(&self) -> Option<Runs<RecordProperties>> {
        let (mut encoded, mut runs) = (self.properties.clone(), Runs::<RecordProperties>::new());
        while !encoded.is_empty() {
            let (field, wire_type) = decode_key(&mut encoded).ok()?;
            if field == RUNS_FIELD {
                let mut run = PropertyRun::default();
                message::merge(wire_type, &mut run, &mut encoded, DecodeContext::default()).ok()?;
                push_run(&mut runs, run.count, run.properties.unwrap_or_default())?;
            } else {
                skip_field(wire_type, field, &mut encoded, DecodeContext::default()).ok()?;
            }
        }
        self.is_covered_by(&runs).then_some(runs)
    }

    /// Returns the offsets and the first deduplication key of each run of records that have consecutive keys, or none.
    /// The runs cover the batch.
    ///
    /// # Errors
    /// [`Malformed`] if a key is invalid, or the runs do not cover the batch.
    pub fn producer_runs(&self) -> Result<Runs<Option<ProducerSeq>>, Malformed> {
        let (mut runs, malformed) = (Runs::<Option<ProducerSeq>>::new(), || Malformed("batch.producers"));
        for run in &self.producers {
            let first = producer_seq_run(&run.producer_id, run.producer_sequence, run.count.into())?;
            push_run(&mut runs, run.count, first).ok_or_else(malformed)?;
        }
        if runs.is_empty() {
            push_run(&mut runs, self.count, None).ok_or_else(malformed)?;
        }
        self.is_covered_by(&runs).then_some(runs).ok_or_else(malformed)
    }

    fn is_covered_by<T>(&self, runs: &[(Range<u32>, T)]) -> bool {
        runs.last().is_some_and(|(offsets, _)| offsets.end == self.count)
    }

    /// Returns the stored size in bytes, after compression and without a large payload.
    pub fn stored_bytes(&self) -> u64 {
        (self.records.len() + self.properties.len()) as u64
    }

    /// Returns the share of [`Self::stored_bytes`] of the records at `offsets`. All records count equally, and the shares
    /// of adjacent ranges add up exactly.
    pub fn stored_bytes_of(&self, offsets: Range<u32>) -> u64 {
        let below = |offset: u32| self.stored_bytes() * u64::from(offset) / u64::from(self.count.max(1));
        below(offsets.end).saturating_sub(below(offsets.start))
    }
}

/// A verified and decompressed batch. A method that takes an offset panics unless it is below the batch's count.
#[derive(Clone, Debug)]
pub struct OpenedBatch {
    records: Records,
    properties: Runs<RecordProperties>,
    producers: Runs<Option<ProducerSeq>>,
}

impl OpenedBatch {
    /// Returns the content of the messages.
    pub fn records(&self) -> &Records {
        &self.records
    }

    /// Returns the properties of the run with the record at `offset`. Only [`Self::message`] gives a restored record its
    /// own sequence number.
    pub fn properties(&self, offset: u32) -> &RecordProperties {
        &run_at(&self.properties, offset).1
    }

    /// Returns the properties if all records are in one run.
    pub fn shared_properties(&self) -> Option<&RecordProperties> {
        (self.properties.len() == 1).then(|| &self.properties[0].1)
    }

    /// Decodes the record at `offset`. Its bytes share the batch's buffer.
    pub fn message(&self, offset: u32) -> StoredMessage {
        let (offsets, first) = run_at(&self.producers, offset);
        let (run, properties) = run_at(&self.properties, offset);
        StoredMessage {
            content: self.records.message(offset),
            properties: properties_in_run(properties, offset - run.start),
            producer_seq: first.map(|first| first.plus(u64::from(offset - offsets.start))),
        }
    }
}

impl SelectedBatch {
    /// Selects all records of `batch`.
    pub fn whole(batch: StoredBatch) -> Self {
        Self { ranges: vec![0, batch.count], batch: Some(batch) }
    }

    /// Returns the selected ranges of offsets. They are cut off at the end of the batch, even if a peer has sent others.
    pub fn selected(&self) -> impl Iterator<Item = Range<u32>> + '_ {
        let count = self.batch.as_ref().map_or(0, |batch| batch.count);
        self.ranges.as_chunks::<2>().0.iter().map(move |&[start, end]| start.min(count)..end.min(count))
    }

    /// Returns the number of selected records.
    pub fn count(&self) -> u64 {
        self.selected().map(|offsets| offsets.len() as u64).sum()
    }

    /// Verifies the batch, and decodes the selected records.
    ///
    /// # Errors
    /// [`Malformed`] if the batch is missing or corrupt.
    pub fn messages(&self) -> Result<Vec<StoredMessage>, Malformed> {
        let opened = self.batch.as_ref().ok_or(Malformed("batch"))?.open()?;
        Ok(self.selected().flatten().map(|offset| opened.message(offset)).collect())
    }
}

impl ReadResponse {
    /// Returns the number of messages.
    pub fn count(&self) -> u64 {
        self.batches.iter().map(SelectedBatch::count).sum()
    }

    /// Returns the ID of the last message. The response must have one.
    pub fn last_id(&self) -> u64 {
        self.first_id.saturating_add(self.count()).max(self.next_id).saturating_sub(1)
    }
}

/// Returns the properties of the record at `index` of a [`PropertyRun`] that starts with `first`.
fn properties_in_run(first: &RecordProperties, index: u32) -> RecordProperties {
    let mut properties = first.clone();
    if let Some(restored) = properties.restored.as_mut().filter(|restored| !restored.producer_id.is_empty()) {
        restored.producer_sequence = restored.producer_sequence.wrapping_add(index.into());
    }
    properties
}

/// Returns whether two adjacent records belong to one [`PropertyRun`].
fn continues_run(one: &RecordProperties, next: &RecordProperties) -> bool {
    if one.restored.is_some() { properties_in_run(one, 1) == *next } else { one == next }
}

/// Appends a run of `count` records. Returns `None` if it is empty, or its offsets overflow.
fn push_run<T>(runs: &mut Runs<T>, count: u32, value: T) -> Option<()> {
    let start = runs.last().map_or(0, |(offsets, _)| offsets.end);
    let end = start.checked_add(count).filter(|end| *end > start)?;
    runs.push((start..end, value));
    Some(())
}

fn run_at<T>(runs: &[(Range<u32>, T)], offset: u32) -> &(Range<u32>, T) {
    &runs[runs.partition_point(|(offsets, _)| offsets.end <= offset)]
}

fn narrow(number: usize) -> u32 {
    u32::try_from(number).expect("a batch is smaller than 4 GiB")
}

#[cfg(test)]
mod tests {
    use trunkline_types::ProducerId;

    use super::*;
    use crate::internal::RestoredRecord;

    fn message(push_time_ms: u64, sequence: Option<u64>) -> StoredMessage {
        StoredMessage {
            content: v1::Message { payload: vec![7; 100].into(), ..v1::Message::default() },
            properties: RecordProperties { push_time_ms, ..RecordProperties::default() },
            producer_seq: sequence.map(|sequence| ProducerSeq { producer: ProducerId([1; 16]), sequence }),
        }
    }

    fn sample() -> (Vec<StoredMessage>, StoredBatch) {
        let messages = vec![
            message(1, Some(5)),
            message(2, Some(6)),
            message(2, Some(8)),
            message(2, None),
            message(2, None),
        ];
        let batch = StoredBatch::encode(TopicId(1), &messages, v1::Compression::Zstd);
        (messages, batch)
    }

    #[test]
    fn properties_and_producers_are_stored_in_runs() {
        let (messages, batch) = sample();
        assert_eq!((batch.property_runs().unwrap().len(), batch.producers.len()), (2, 3));
        assert_eq!(batch.uncompressed_bytes as usize, batch.open().unwrap().records().uncompressed_bytes());
        assert_eq!(batch.stored_bytes_of(0..2) + batch.stored_bytes_of(2..5), batch.stored_bytes());
        assert_eq!(SelectedBatch::whole(batch).messages().unwrap(), messages);
    }

    #[test]
    fn restored_records_with_consecutive_sequence_numbers_share_a_run() {
        let keys = [(16, 5), (16, 6), (16, 7), (16, 7), (16, 8), (0, 0), (0, 0)];
        let messages = keys.map(|(id_bytes, producer_sequence)| {
            let (mut message, producer_id) = (message(1, None), vec![1_u8; id_bytes].into());
            message.properties.restored = Some(RestoredRecord {
                commit_time_ms: 2,
                producer_id,
                producer_sequence,
                ..Default::default()
            });
            message
        });
        let batch = StoredBatch::encode(TopicId(1), &messages, v1::Compression::Zstd);
        let runs = batch.property_runs().unwrap().into_iter().map(|(offsets, _)| offsets);
        assert_eq!(Vec::from_iter(runs), [0..3, 3..5, 5..7]);
        assert_eq!(SelectedBatch::whole(batch).messages().unwrap(), messages);
    }

    #[test]
    fn restored_record_without_a_timestamp_shows_none() {
        let mut restored = message(9, None);
        restored.properties.original_timestamp = Some(OriginalTimestamp::NONE);
        let batch =
            StoredBatch::encode(TopicId(1), &[restored.clone(), restored.clone()], v1::Compression::Zstd);
        let opened = batch.open().unwrap();
        let shown = opened.records().shown_timestamp(1);
        assert_eq!((shown.ms, shown.is_append_time, opened.message(1)), (-1, false, restored));
    }

    #[test]
    fn wrapped_batch_equals_encoded_batch() {
        for keys in [[None, None], [Some(3), Some(4)]] {
            let messages = keys.map(|key| message(9, key));
            let records = RecordBatch::encode(messages.iter().map(|message| &message.content), 9);
            let (bytes, first) = (records.as_bytes().len(), messages[0].clone());
            assert_eq!(
                StoredBatch::wrap(TopicId(1), records, bytes, first.properties, first.producer_seq),
                StoredBatch::encode(TopicId(1), &messages, v1::Compression::Unspecified)
            );
        }
    }

    #[test]
    fn selection_stays_within_the_batch() {
        let (messages, batch) = sample();
        let selected = SelectedBatch { batch: Some(batch), ranges: vec![1, 2, 4, 99, 7] };
        assert_eq!(selected.messages().unwrap(), [messages[1].clone(), messages[4].clone()]);
        assert_eq!(
            ReadResponse { first_id: 10, batches: vec![selected], ..ReadResponse::default() }.last_id(),
            11
        );
    }

    #[test]
    fn damage_is_detected() {
        let flip_last = |bytes: &Bytes| {
            let mut bytes = bytes.to_vec();
            *bytes.last_mut().unwrap() ^= 1;
            Bytes::from(bytes)
        };
        let batch = sample().1;
        for damaged in [
            StoredBatch { records: flip_last(&batch.records), ..batch.clone() },
            StoredBatch { properties: flip_last(&batch.properties), ..batch.clone() },
            StoredBatch { count: 4, ..batch.clone() },
            StoredBatch { producers: batch.producers[1..].to_vec(), ..batch.clone() },
            StoredBatch::default(),
        ] {
            assert!(damaged.open().is_err(), "{damaged:?}");
        }
    }
}
