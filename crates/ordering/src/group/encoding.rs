//! The stored forms of field types for which the default encoding is missing or wasteful.

/// Stores each `Vec<u8>` of a list as a byte string, and not as a list of numbers.
pub(super) mod byte_strings {
    use minicbor::bytes::{ByteSlice, ByteVec};
    use minicbor::decode::Error;
    use minicbor::encode::Write;
    use minicbor::{Decoder, Encoder};
    use trunkline_types::stored::Encoded;

    pub(crate) fn encode<C, W: Write>(list: &[Vec<u8>], to: &mut Encoder<W>, _: &mut C) -> Encoded<W> {
        to.encode(Vec::from_iter(list.iter().map(|bytes| <&ByteSlice>::from(&bytes[..]))))?.ok()
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<Vec<Vec<u8>>, Error> {
        Ok(from.decode::<Vec<ByteVec>>()?.into_iter().map(Vec::from).collect())
    }
}

/// Like [`byte_strings`], for the options and the first ID of each restored partition.
pub(super) mod restored_partitions {
    use minicbor::bytes::{ByteSlice, ByteVec};
    use minicbor::decode::Error;
    use minicbor::encode::Write;
    use minicbor::{Decoder, Encoder};
    use trunkline_types::MessageId;
    use trunkline_types::stored::Encoded;

    type Restored = (Vec<u8>, MessageId);

    pub(crate) fn encode<C, W: Write>(list: &[Restored], to: &mut Encoder<W>, _: &mut C) -> Encoded<W> {
        to.encode(Vec::from_iter(list.iter().map(|(bytes, id)| (<&ByteSlice>::from(&bytes[..]), id))))?.ok()
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<Vec<Restored>, Error> {
        let list: Vec<(ByteVec, MessageId)> = from.decode()?;
        Ok(list.into_iter().map(|(bytes, id)| (bytes.into(), id)).collect())
    }
}

/// Stores the content of an `Arc<str>`.
pub(super) mod shared_text {
    use std::sync::Arc;

    use minicbor::decode::Error;
    use minicbor::encode::Write;
    use minicbor::{Decoder, Encoder};
    use trunkline_types::stored::Encoded;

    pub(crate) fn encode<C, W: Write>(text: &str, to: &mut Encoder<W>, _: &mut C) -> Encoded<W> {
        to.str(text)?.ok()
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<Arc<str>, Error> {
        from.str().map(Arc::from)
    }
}

/// Stores the content of an `Arc<[u8]>`.
pub(super) mod shared_bytes {
    use std::sync::Arc;

    use minicbor::decode::Error;
    use minicbor::encode::Write;
    use minicbor::{Decoder, Encoder};
    use trunkline_types::stored::Encoded;

    pub(crate) fn encode<C, W: Write>(bytes: &[u8], to: &mut Encoder<W>, _: &mut C) -> Encoded<W> {
        to.bytes(bytes)?.ok()
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<Arc<[u8]>, Error> {
        from.bytes().map(Arc::from)
    }
}
