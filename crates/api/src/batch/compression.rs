//! The compression of a batch's records, in the forms that Kafka's clients read.

use std::io::{Read, Write as _};

use bytes::Bytes;
use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use trunkline_types::limits::DECOMPRESSED_BYTES_MAX;

use super::BatchError;
use crate::v1::Compression;

/// The default of both Zstandard and Kafka.
const ZSTD_LEVEL: i32 = 3;
/// The flag of an LZ4 frame whose blocks do not refer to each other. Kafka's Java client reads no other frames.
const LZ4_INDEPENDENT_BLOCKS: u8 = 0b10_0000;
const MALFORMED: BatchError = BatchError::Malformed("compressed data");

pub(super) fn to_bits(compression: Compression) -> u16 {
    match compression {
        Compression::Unspecified => 0,
        Compression::Lz4 => 3,
        Compression::Zstd => 4,
    }
}

pub(super) fn from_bits(bits: u16) -> Result<Compression, BatchError> {
    [Compression::Unspecified, Compression::Lz4, Compression::Zstd]
        .into_iter()
        .find(|compression| to_bits(*compression) == bits)
        .ok_or(BatchError::Unsupported("a compression other than LZ4 and Zstandard"))
}

pub(super) fn compress(compression: Compression, data: &[u8]) -> Vec<u8> {
    match compression {
        Compression::Unspecified => data.to_vec(),
        Compression::Lz4 => {
            let info = FrameInfo::new().block_mode(BlockMode::Independent).block_size(BlockSize::Max64KB);
            let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
            encoder.write_all(data).expect("writing to memory cannot fail");
            encoder.finish().expect("writing to memory cannot fail")
        }
        Compression::Zstd => zstd::bulk::compress(data, ZSTD_LEVEL).expect("writing to memory cannot fail"),
    }
}

pub(super) fn decompress(compression: Compression, data: Bytes) -> Result<Bytes, BatchError> {
    match compression {
        Compression::Unspecified => Ok(data),
        Compression::Lz4 => {
            let [0x04, 0x22, 0x4d, 0x18, flags, ..] = data[..] else { return Err(MALFORMED) };
            if flags & LZ4_INDEPENDENT_BLOCKS == 0 {
                return Err(BatchError::Unsupported("LZ4 with linked blocks"));
            }
            let mut rest = &data[..];
            let records = read_bounded(FrameDecoder::new(&mut rest))?;
            if rest.is_empty() { Ok(records) } else { Err(MALFORMED) }
        }
        Compression::Zstd => {
            read_bounded(zstd::stream::read::Decoder::with_buffer(&data[..]).map_err(|_| MALFORMED)?)
        }
    }
}

fn read_bounded(decoder: impl Read) -> Result<Bytes, BatchError> {
    let mut data = Vec::new();
    decoder.take(DECOMPRESSED_BYTES_MAX as u64 + 1).read_to_end(&mut data).map_err(|_| MALFORMED)?;
    if data.len() > DECOMPRESSED_BYTES_MAX {
        return Err(BatchError::TooLarge);
    }
    // Callers count the length toward their memory budgets.
    data.shrink_to_fit();
    Ok(data.into())
}
