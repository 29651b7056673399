//! The compression of a batch's records, in the forms that Kafka's clients read.

use std::io::{Read, Write as _};

use bytes::Bytes;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use trunkline_types::limits::DECOMPRESSED_BYTES_MAX;

use super::BatchError;
use crate::v1::Compression;

/// The default of both Zstandard and Kafka.
const ZSTD_LEVEL: i32 = 3;
/// The highest level of gzip. Zstandard's higher ones would occupy a thread for seconds.
const LEVEL_MAX: i32 = 9;
/// The decoder allocates the window that a frame declares. No batch can use a larger one than its own size.
const ZSTD_WINDOW_LOG_MAX: u32 = DECOMPRESSED_BYTES_MAX.ilog2();
/// The start of snappy-java's framing: its magic number and two versions. Each block then follows its length.
const SNAPPY_HEADER: &[u8] = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
const SNAPPY_MAGIC: &[u8] = b"\x82SNAPPY\0";
/// The default of snappy-java.
const SNAPPY_BLOCK_BYTES: usize = 32 << 10;
/// The flag of an LZ4 frame whose blocks do not refer to each other. Kafka's Java client reads no other frames.
const LZ4_INDEPENDENT_BLOCKS: u8 = 0b10_0000;
const MALFORMED: BatchError = BatchError::Malformed("compressed data");

pub(super) fn to_bits(compression: Compression) -> u16 {
    match compression {
        Compression::Unspecified => 0,
        Compression::Gzip => 1,
        Compression::Snappy => 2,
        Compression::Lz4 => 3,
        Compression::Zstd => 4,
    }
}

pub(super) fn from_bits(bits: u16) -> Result<Compression, BatchError> {
    [Compression::Unspecified, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd]
        .into_iter()
        .find(|compression| to_bits(*compression) == bits)
        .ok_or(BatchError::Unsupported("an unknown compression"))
}

/// For `level`, see `BatchRules.compression_level`.
pub(super) fn compress(compression: Compression, level: Option<i32>, data: &[u8]) -> Vec<u8> {
    match compression {
        Compression::Unspecified => data.to_vec(),
        Compression::Gzip => {
            let level = level.map(|level| flate2::Compression::new(level.clamp(0, LEVEL_MAX).unsigned_abs()));
            let mut encoder = GzEncoder::new(Vec::new(), level.unwrap_or_default());
            encoder.write_all(data).expect("writing to memory cannot fail");
            encoder.finish().expect("writing to memory cannot fail")
        }
        Compression::Snappy => {
            let (mut encoder, mut framed) = (snap::raw::Encoder::new(), SNAPPY_HEADER.to_vec());
            for block in data.chunks(SNAPPY_BLOCK_BYTES) {
                let block = encoder.compress_vec(block).expect("a block is small");
                framed.extend(u32::try_from(block.len()).expect("a block is small").to_be_bytes());
                framed.extend(block);
            }
            framed
        }
        Compression::Lz4 => {
            let info = FrameInfo::new().block_mode(BlockMode::Independent).block_size(BlockSize::Max64KB);
            let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
            encoder.write_all(data).expect("writing to memory cannot fail");
            encoder.finish().expect("writing to memory cannot fail")
        }
        Compression::Zstd => {
            let level = level.unwrap_or(ZSTD_LEVEL).min(LEVEL_MAX);
            zstd::bulk::compress(data, level).expect("writing to memory cannot fail")
        }
    }
}

pub(super) fn decompress(compression: Compression, data: Bytes) -> Result<Bytes, BatchError> {
    match compression {
        Compression::Unspecified => Ok(data),
        Compression::Gzip => {
            // Not every client reads a second member.
            let mut rest = &data[..];
            let records = read_bounded(GzDecoder::new(&mut rest))?;
            if rest.is_empty() { Ok(records) } else { Err(MALFORMED) }
        }
        Compression::Snappy => read_snappy(&data),
        Compression::Lz4 => {
            let [0x04, 0x22, 0x4d, 0x18, flags, ..] = data[..] else { return Err(MALFORMED) };
            if flags & LZ4_INDEPENDENT_BLOCKS == 0 {
                return Err(BatchError::Unsupported("LZ4 with linked blocks"));
            }
            // The decoder also accepts a frame without its end mark, but Kafka's clients do not.
            if lz4_frame_bytes(&data, flags) != Some(data.len()) {
                return Err(MALFORMED);
            }
            let mut rest = &data[..];
            let records = read_bounded(FrameDecoder::new(&mut rest))?;
            if rest.is_empty() { Ok(records) } else { Err(MALFORMED) }
        }
        Compression::Zstd => {
            let mut decoder = zstd::stream::read::Decoder::with_buffer(&data[..]).map_err(|_| MALFORMED)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(|_| MALFORMED)?;
            read_bounded(decoder)
        }
    }
}

/// Returns the size of the [LZ4 frame](https://github.com/lz4/lz4/blob/dev/doc/lz4_Frame_format.md) at the start of
/// `data`, or `None` if it has no end mark.
fn lz4_frame_bytes(data: &[u8], flags: u8) -> Option<usize> {
    let optional = |flag: u8, bytes: usize| if flags & flag == 0 { 0 } else { bytes };
    let (content_size, dictionary) = (optional(0b1000, 8), optional(0b1, 4));
    let (block_checksum, content_checksum) = (optional(0b1_0000, 4), optional(0b100, 4));
    let mut at = 7 + content_size + dictionary;
    loop {
        match u32::from_le_bytes(*data.get(at..)?.first_chunk()?) {
            0 => return Some(at + 4 + content_checksum),
            // The highest bit marks an uncompressed block.
            size => at += 4 + (size & 0x7fff_ffff) as usize + block_checksum,
        }
    }
}

fn read_snappy(data: &[u8]) -> Result<Bytes, BatchError> {
    let mut records = Vec::<u8>::new();
    let mut read_block = |block: &[u8]| -> Result<(), BatchError> {
        let (start, bytes) = (records.len(), snap::raw::decompress_len(block).map_err(|_| MALFORMED)?);
        if bytes > DECOMPRESSED_BYTES_MAX - start {
            return Err(BatchError::TooLarge);
        }
        records.resize(start + bytes, 0);
        snap::raw::Decoder::new().decompress(block, &mut records[start..]).map(drop).map_err(|_| MALFORMED)
    };
    if let Some(mut rest) = data.strip_prefix(SNAPPY_HEADER) {
        while !rest.is_empty() {
            let (length, after) = rest.split_first_chunk::<4>().ok_or(MALFORMED)?;
            let (block, after) =
                after.split_at_checked(u32::from_be_bytes(*length) as usize).ok_or(MALFORMED)?;
            read_block(block)?;
            rest = after;
        }
    } else {
        read_block(data)?;
    }
    records.shrink_to_fit();
    Ok(records.into())
}

/// Joins streams of snappy-java with any versions into one with [`SNAPPY_HEADER`]. Returns `None` for other data.
pub(super) fn join_snappy_streams(data: &[u8]) -> Option<Vec<u8>> {
    if !data.starts_with(SNAPPY_MAGIC) {
        return None;
    }
    let (mut joined, mut rest) = (SNAPPY_HEADER.to_vec(), data);
    while !rest.is_empty() {
        if rest.starts_with(SNAPPY_MAGIC) {
            rest = rest.get(SNAPPY_HEADER.len()..)?;
        } else {
            let length = u32::from_be_bytes(*rest.first_chunk()?) as usize;
            let (block, after) = rest.split_at_checked(4 + length)?;
            joined.extend_from_slice(block);
            rest = after;
        }
    }
    Some(joined)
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
