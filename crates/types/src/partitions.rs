//! The partitions of a topic: their numbers, their topic IDs, and the choice of one for a message (ADR 38).

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ids::{Bucket, MessageId, TopicId};
use crate::limits::{KEYLESS_PARTITION_PERIOD_MS, PARTITIONS_MAX, PEER_NUMBER_MAX};

const _: () = assert!(PARTITIONS_MAX == 1 << 10, "topic IDs have 10 bits for the partition");

/// The number of a partition within its topic: from 0, and below [`PARTITIONS_MAX`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "u32", try_from = "u32")]
pub struct Partition(u32);

impl Partition {
    /// Partition 0, which every topic has.
    pub const FIRST: Self = Self(0);

    /// Returns the partition with this number, or `None` if no topic can have it.
    pub fn new(number: u32) -> Option<Self> {
        (number < PARTITIONS_MAX).then_some(Self(number))
    }

    #[allow(clippy::cast_possible_truncation, reason = "below PARTITIONS_MAX")]
    fn from_low_bits(bits: u64) -> Self {
        Self((bits % u64::from(PARTITIONS_MAX)) as u32)
    }

    /// Returns the number.
    pub fn get(self) -> u32 {
        self.0
    }

    /// Returns the number as an index into a list that has one entry per partition.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

impl From<Partition> for u32 {
    fn from(partition: Partition) -> Self {
        partition.0
    }
}

impl TryFrom<u32> for Partition {
    type Error = &'static str;

    fn try_from(number: u32) -> Result<Self, Self::Error> {
        Self::new(number).ok_or("is not the number of a partition")
    }
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The number of partitions of a topic, from 1 to [`PARTITIONS_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionCount(u32);

impl PartitionCount {
    /// The default.
    pub const ONE: Self = Self(1);
    /// The limit.
    pub const MAX: Self = Self(PARTITIONS_MAX);

    /// Converts the value of a protobuf field, in which 0 stands for 1. Returns `None` above the limit.
    pub fn new(count: u32) -> Option<Self> {
        (count <= PARTITIONS_MAX).then_some(Self(count.max(1)))
    }

    /// Returns the number.
    pub fn get(self) -> u32 {
        self.0
    }

    /// Returns the partition with this number, or `None` if the topic does not have it.
    pub fn partition(self, number: u32) -> Option<Partition> {
        (number < self.0).then_some(Partition(number))
    }

    /// Returns all partitions in ascending order.
    pub fn partitions(self) -> impl ExactSizeIterator<Item = Partition> + Clone {
        (0..self.0).map(Partition)
    }
}

impl Default for PartitionCount {
    fn default() -> Self {
        Self::ONE
    }
}

impl fmt::Display for PartitionCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl TopicId {
    /// Returns the partition that has this ID, or whose delay log has it.
    pub fn partition(self) -> Partition {
        Partition::from_low_bits(self.0 >> Self::PARTITION_SHIFT)
    }

    /// Returns this ID with another partition and bucket.
    fn moved(self, partition: Partition, bucket: Bucket) -> Self {
        let bits = |partition: Partition, bucket: Bucket| {
            (u64::from(partition.0) << Self::PARTITION_SHIFT) | u64::from(bucket.0)
        };
        Self(self.0 - bits(self.partition(), self.bucket()) + bits(partition, bucket))
    }
}

/// Derives the topic IDs of partitions, and so their buckets.
///
/// Partition 0 is in the bucket of the topic's name. Each further partition is in the next bucket of the same ordering
/// group, wrapping around. One Raft entry can therefore create, grow or delete a topic, and the group's buckets get equal
/// numbers of its partitions, give or take one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionLayout {
    /// The number of buckets in the cluster.
    pub buckets: u32,
    /// The number of ordering groups in the cluster, at least 1.
    pub groups: u16,
}

impl PartitionLayout {
    /// Returns the topic ID of `partition` in the topic to which `id` belongs. `id` can be that of any of its partitions.
    /// For the ID of a delay log, it returns that of the partition's delay log.
    ///
    /// If the cluster does not have the bucket of `id`, the result keeps that bucket, so it is not a valid ID either.
    pub fn partition_id(self, id: TopicId, partition: Partition) -> TopicId {
        let (bucket, groups) = (u32::from(id.bucket().0), u32::from(self.groups));
        if bucket >= self.buckets {
            return id.moved(partition, id.bucket());
        }
        let group = bucket % groups;
        let own_buckets = (self.buckets - group).div_ceil(groups);
        let first = bucket / groups + own_buckets - id.partition().0 % own_buckets;
        let bucket = group + (first + partition.0) % own_buckets * groups;
        id.moved(partition, Bucket(u16::try_from(bucket).expect("a cluster has at most 2^16 buckets")))
    }

    /// Returns the topic IDs of the first `count` partitions of `topic`, in order.
    pub fn partition_ids(
        self,
        topic: TopicId,
        count: PartitionCount,
    ) -> impl Iterator<Item = TopicId> + Clone {
        count.partitions().map(move |partition| self.partition_id(topic, partition))
    }

    /// Returns the ID of the topic to which a partition, or its delay log, belongs.
    pub fn topic_of(self, id: TopicId) -> TopicId {
        self.partition_id(id.base(), Partition::FIRST)
    }
}

/// Chooses the partitions for the messages of one push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partitioner {
    count: PartitionCount,
    keyless: Partition,
}

impl Partitioner {
    /// Creates the partitioner for a push at `now_ms`, a time in milliseconds on any clock. `seed` distinguishes the
    /// senders, so that they use different partitions for messages without a key.
    pub fn new(count: PartitionCount, seed: u64, now_ms: u64) -> Self {
        // A hash instead of a rotation, in which a periodic sender could always meet the same partition.
        let period = (u128::from(seed) << 64) | u128::from(now_ms / KEYLESS_PARTITION_PERIOD_MS);
        let keyless = Partition::from_low_bits(crate::hash64(&period.to_le_bytes()) % u64::from(count.0));
        Self { count, keyless }
    }

    /// Returns the number of partitions among which it chooses.
    pub fn count(self) -> PartitionCount {
        self.count
    }

    /// Returns the partition of a message with this key. A key that is present, even an empty one, gets the partition that
    /// the default partitioner of Kafka's Java client chooses.
    pub fn choose(self, key: Option<&[u8]>) -> Partition {
        match key {
            Some(key) if self.count.0 > 1 => Partition((murmur2(key) & 0x7fff_ffff) % self.count.0),
            _ => self.keyless,
        }
    }
}

/// Returns Austin Appleby's 32-bit MurmurHash2 of `bytes`, with Kafka's seed.
#[allow(clippy::cast_possible_truncation, reason = "the hash uses the length modulo 2^32")]
fn murmur2(bytes: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const FACTOR: u32 = 0x5bd1_e995;
    let (words, rest) = bytes.as_chunks::<4>();
    let mut hash = words.iter().fold(SEED ^ bytes.len() as u32, |hash, word| {
        let word = u32::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash.wrapping_mul(FACTOR) ^ (word ^ (word >> 24)).wrapping_mul(FACTOR)
    });
    if !rest.is_empty() {
        let word = rest.iter().rfold(0_u32, |word, byte| (word << 8) | u32::from(*byte));
        hash = (hash ^ word).wrapping_mul(FACTOR);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(FACTOR);
    hash ^ (hash >> 15)
}

/// A message ID with its partition, which identifies a message within its topic.
///
/// Its text is `PARTITION:ID`. Both the text and the [packed](Self::pack) form are just the ID in partition 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionedId {
    /// The partition.
    pub partition: Partition,
    /// The ID within the partition.
    pub id: MessageId,
}

impl PartitionedId {
    /// The number of low bits that hold the ID in the packed form.
    const ID_BITS: u32 = 50;
    const ID_MAX: u64 = (1 << Self::ID_BITS) - 1;

    /// Returns one number that sorts like this value. An ID above all valid ones, such as [`MessageId::MAX`], stays in its
    /// partition.
    pub fn pack(self) -> u64 {
        (u64::from(self.partition.0) << Self::ID_BITS) | self.id.0.min(Self::ID_MAX)
    }

    /// Reverses [`Self::pack`]. Returns `None` if the partition is invalid or the ID exceeds [`PEER_NUMBER_MAX`].
    pub fn unpack(packed: u64) -> Option<Self> {
        let partition = Partition::new(u32::try_from(packed >> Self::ID_BITS).ok()?)?;
        let id = packed & Self::ID_MAX;
        (id <= PEER_NUMBER_MAX).then_some(Self { partition, id: MessageId(id) })
    }

    /// Packs both ends of a range of IDs in `partition`.
    pub fn pack_range(partition: Partition, ids: Range<MessageId>) -> Range<u64> {
        Self { partition, id: ids.start }.pack()..Self { partition, id: ids.end }.pack()
    }

    /// Reverses [`Self::pack_range`]. Returns `None` if an end is invalid, or the range is reversed or spans partitions.
    pub fn unpack_range(packed: Range<u64>) -> Option<(Partition, Range<MessageId>)> {
        let (start, end) = (Self::unpack(packed.start)?, Self::unpack(packed.end)?);
        (start.partition == end.partition && start <= end).then_some((start.partition, start.id..end.id))
    }
}

impl fmt::Display for PartitionedId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.partition {
            Partition::FIRST => self.id.fmt(f),
            partition => f.pad(&format!("{partition}:{}", self.id)),
        }
    }
}

impl FromStr for PartitionedId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (partition, id) = text.split_once(':').unwrap_or(("0", text));
        let partition = partition.parse::<u32>().ok().and_then(Partition::new);
        match (partition, id.parse::<u64>()) {
            (Some(partition), Ok(id)) if id <= PEER_NUMBER_MAX => Ok(Self { partition, id: MessageId(id) }),
            _ => Err("must be a message ID, or PARTITION:ID"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn count(count: u32) -> PartitionCount {
        PartitionCount::new(count).unwrap()
    }

    fn partitioned(partition: u32, id: u64) -> PartitionedId {
        PartitionedId { partition: Partition::new(partition).unwrap(), id: MessageId(id) }
    }

    #[test]
    fn counts_and_numbers_have_limits() {
        assert_eq!(
            [0, 1, 1_024, 1_025].map(PartitionCount::new),
            [Some(PartitionCount::ONE), Some(PartitionCount::ONE), Some(PartitionCount::MAX), None]
        );
        assert_eq!((count(3).partition(2), count(3).partition(3)), (Some(Partition(2)), None));
        assert!(serde_json::from_str::<Partition>("1023").is_ok());
        assert!(serde_json::from_str::<Partition>("1024").is_err());
    }

    #[test]
    fn keys_hash_as_in_kafka() {
        // The results of `org.apache.kafka.common.utils.Utils.murmur2`, for each remainder of the length.
        for (key, hash, of_50) in [
            ("21", -973_932_308, 40),
            ("abc", 479_470_107, 7),
            ("foobar", -790_332_482, 16),
            ("a-little-bit-long-string", -985_981_536, 12),
            ("order-12345-a", -247_641_997, 1),
        ] {
            assert_eq!(murmur2(key.as_bytes()).cast_signed(), hash, "{key}");
            assert_eq!(
                Partitioner::new(count(50), 1, 2).choose(Some(key.as_bytes())),
                Partition(of_50),
                "{key}"
            );
        }
        assert_eq!(Partitioner::new(PartitionCount::ONE, 1, 2).choose(Some(&b"21"[..])), Partition::FIRST);
    }

    #[test]
    fn keyless_messages_stay_for_a_period_and_spread_over_time() {
        let choose = |seed, now_ms| Partitioner::new(count(8), seed, now_ms).choose(None);
        assert!((0..KEYLESS_PARTITION_PERIOD_MS).all(|now_ms| choose(7, now_ms) == choose(7, 0)));
        let periodic =
            BTreeSet::from_iter((0..200).map(|turn| choose(7, turn * 8 * KEYLESS_PARTITION_PERIOD_MS)));
        let senders = BTreeSet::from_iter((0..200).map(|seed| choose(seed, 0)));
        let all = BTreeSet::from_iter(count(8).partitions());
        assert_eq!((&periodic, &senders), (&all, &all));
    }

    #[test]
    fn partitions_fill_the_buckets_of_one_group_evenly() {
        for (buckets, groups, home) in
            [(16, 1, 15), (16, 3, 14), (4_096, 2, 7), (65_536, 64, 65_535), (1, 2, 0)]
        {
            let (layout, topic) =
                (PartitionLayout { buckets, groups }, TopicId::new(TopicId::COUNTER_MAX, Bucket(home)));
            assert_eq!(layout.partition_id(topic, Partition::FIRST), topic);
            let own = (0..buckets).filter(|bucket| bucket % u32::from(groups) == u32::from(home % groups));
            let mut held = BTreeMap::from_iter(own.map(|bucket| (bucket, 0_u32)));
            for partition in PartitionCount::MAX.partitions() {
                let id = layout.partition_id(topic, partition);
                assert_eq!(
                    (id.partition(), id.is_delay_log(), layout.topic_of(id)),
                    (partition, false, topic)
                );
                assert_eq!((id.delay_log().partition(), layout.topic_of(id.delay_log())), (partition, topic));
                assert_eq!(layout.partition_id(topic.delay_log(), partition), id.delay_log());
                assert_eq!(TopicId::new(id.counter(), id.bucket()), id);
                *held.get_mut(&u32::from(id.bucket().0)).expect("a bucket of the same group") += 1;
            }
            assert!(held.values().max().unwrap() - held.values().min().unwrap() <= 1, "{buckets} {groups}");
        }
    }

    #[test]
    fn placement_is_stable_and_never_repairs_an_invalid_id() {
        let layout = PartitionLayout { buckets: 16, groups: 2 };
        let bucket =
            |home, number| layout.partition_id(TopicId::new(1, Bucket(home)), Partition(number)).bucket();
        assert_eq!([0, 1, 2].map(|number| bucket(13, number)), [13, 15, 1].map(Bucket));
        assert_eq!([0, 1].map(|number| bucket(17, number)), [Bucket(17); 2]);
    }

    #[test]
    fn packed_ids_round_trip_and_keep_their_order() {
        let ids =
            [partitioned(0, 7), partitioned(0, PEER_NUMBER_MAX), partitioned(1, 0), partitioned(1_023, 1)];
        assert_eq!(ids.map(|id| PartitionedId::unpack(id.pack())), ids.map(Some));
        assert!(ids.map(PartitionedId::pack).is_sorted() && ids[0].pack() == 7);
        assert!(partitioned(0, u64::MAX).pack() < partitioned(1, 0).pack());
        assert_eq!([PEER_NUMBER_MAX + 1, 1 << 60].map(PartitionedId::unpack), [None, None]);

        let packed = PartitionedId::pack_range(Partition(3), MessageId::range(5..9));
        assert_eq!(PartitionedId::unpack_range(packed.clone()), Some((Partition(3), MessageId::range(5..9))));
        assert_eq!(PartitionedId::unpack_range(packed.end..packed.start), None);
        assert_eq!(PartitionedId::unpack_range(1..packed.end), None);
    }

    #[test]
    fn text_omits_partition_0() {
        for (id, text) in [(partitioned(0, 17), "17"), (partitioned(3, 17), "3:17")] {
            assert_eq!((id.to_string().as_str(), text.parse::<PartitionedId>()), (text, Ok(id)));
        }
        for text in ["", "3:", ":17", "1024:1", "1:2:3", "281474976710657"] {
            assert!(text.parse::<PartitionedId>().is_err(), "{text}");
        }
    }
}
