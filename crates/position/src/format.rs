//! The stored forms that differ from the derived ones, mostly of the public API's types.

/// Stores the parts of a commit as a map. Decoding sorts them by partition, and keeps the last part of each.
pub(super) mod partition_commits {
    use std::collections::BTreeMap;

    use minicbor::decode::Error;
    use minicbor::encode::Write;
    use minicbor::{Decoder, Encoder};
    use trunkline_types::Partition;
    use trunkline_types::stored::Encoded;

    use crate::PartitionCommit;

    type Part = (Partition, PartitionCommit);

    pub(crate) fn encode<C, W: Write>(parts: &[Part], to: &mut Encoder<W>, _: &mut C) -> Encoded<W> {
        to.map(parts.len() as u64)?;
        for (partition, part) in parts {
            to.encode(partition)?.encode(part)?;
        }
        Ok(())
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<Vec<Part>, Error> {
        let mut parts: Vec<Part> = Vec::with_capacity(1);
        for part in from.map_iter()? {
            parts.push(part?);
        }
        if parts.is_sorted_by(|a, b| a.0 < b.0) {
            return Ok(parts);
        }
        Ok(BTreeMap::from_iter(parts).into_iter().collect())
    }
}

/// Stores a protobuf enum as its number.
pub(super) mod enumeration {
    use minicbor::decode::Error;
    use minicbor::encode::Write;
    use minicbor::{Decoder, Encoder};
    use trunkline_types::stored::Encoded;

    pub(crate) fn encode<C, T: Copy + Into<i32>, W: Write>(
        value: &T,
        to: &mut Encoder<W>,
        _: &mut C,
    ) -> Encoded<W> {
        to.i32((*value).into())?.ok()
    }

    pub(crate) fn decode<C, T: TryFrom<i32>>(from: &mut Decoder<'_>, _: &mut C) -> Result<T, Error> {
        T::try_from(from.i32()?).map_err(|_| Error::message("unknown enum value"))
    }
}

/// Stores a subscription's options as the protobuf bytes that their proposer wrote.
pub(super) mod options_bytes {
    use minicbor::decode::Error;
    use minicbor::encode::Write;
    use minicbor::{Decoder, Encoder};
    use trunkline_api::Message as _;
    use trunkline_api::subscription_options::StoredOptions;
    use trunkline_types::stored::Encoded;

    pub(crate) fn encode<C, W: Write>(options: &StoredOptions, to: &mut Encoder<W>, _: &mut C) -> Encoded<W> {
        to.bytes(options.as_bytes())?.ok()
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<StoredOptions, Error> {
        StoredOptions::decode(from.bytes()?).map_err(Error::message)
    }
}

/// Stores the identity of a consumer group's member.
pub(super) mod identity {
    use minicbor::decode::Error;
    use minicbor::encode::Write;
    use minicbor::{Decoder, Encoder};
    use trunkline_api::v1::MemberIdentity;
    use trunkline_types::stored::Encoded;

    pub(crate) fn encode<C, W: Write>(member: &MemberIdentity, to: &mut Encoder<W>, _: &mut C) -> Encoded<W> {
        let MemberIdentity { member_id, instance_id, generation } = member;
        to.encode((member_id, instance_id, generation))?.ok()
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<MemberIdentity, Error> {
        let (member_id, instance_id, generation) = from.decode()?;
        Ok(MemberIdentity { member_id, instance_id, generation })
    }
}

/// Stores an offset of a consumer group.
pub(super) mod committed_offset {
    use minicbor::decode::Error;
    use minicbor::encode::Write;
    use minicbor::{Decoder, Encoder};
    use trunkline_api::v1::CommittedOffset;
    use trunkline_types::stored::Encoded;

    pub(crate) fn encode<C, W: Write>(value: &CommittedOffset, to: &mut Encoder<W>, _: &mut C) -> Encoded<W> {
        let CommittedOffset { topic, partition, offset, metadata } = value;
        to.encode((topic, partition, offset, metadata))?.ok()
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<CommittedOffset, Error> {
        let (topic, partition, offset, metadata) = from.decode()?;
        Ok(CommittedOffset { topic, partition, offset, metadata })
    }
}
