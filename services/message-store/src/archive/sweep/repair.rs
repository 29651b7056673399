//! Copies objects to this datacenter's location, verifies samples of them, and restores the location's marker.

use std::ops::Range;

use bytes::Bytes;
use trunkline_types::archive::{ArchivedObject, ObjectName};

use super::error::SweepError;
use super::peers;
use super::view;
use crate::archive::context::ArchiveContext;
use crate::objects::format::{BlockInfo, DecodeError, ObjectReader};
use crate::objects::locations::{Location, Locations, ReadError};
use crate::objects::marker;
use crate::rpc_context::RpcContext;

/// The size at which one read of a copy ends.
const READ_BYTES: u64 = 4 << 20;

/// Reads an object from the nearest locations that have its parts intact, verifies every block, and writes it to `own`.
pub(super) async fn copy(
    context: &ArchiveContext,
    own: &Location,
    name: ObjectName,
    object: ArchivedObject,
) -> Result<(), SweepError> {
    let locations = &context.rpc.locations;
    let _memory = context.limits.reserve(object.bytes).await;
    let decode_footer = |footer: Bytes| -> Result<_, DecodeError> {
        Ok((ObjectReader::decode(locations.keys()?, name.topic, &object, &footer)?, footer))
    };
    let (reader, footer) = locations.read(name, ObjectReader::footer_range(&object), decode_footer).await?;
    let mut parts = Vec::new();
    for numbers in reads(reader.blocks()) {
        let range = reader.range_of(numbers.clone());
        context.limits.pace(range.end - range.start).await;
        match read_blocks(locations, name, &reader, numbers.clone()).await {
            // Each location can have other blocks intact.
            Err(ReadError::Lost(..)) if numbers.len() > 1 => {
                for number in numbers {
                    parts.push(read_blocks(locations, name, &reader, number..number + 1).await?);
                }
            }
            read => parts.push(read?),
        }
    }
    parts.push(footer);
    marker::verify(locations, own).await?;
    Ok(own.put(name.path(locations.cluster()), parts).await?)
}

/// Reads the footer and one random block of an object. Like any read, it reports the damage that it finds in this datacenter.
pub(super) async fn sample(
    context: &ArchiveContext,
    name: ObjectName,
    object: ArchivedObject,
) -> Result<(), ReadError> {
    let rpc = &context.rpc;
    let reader = rpc.locations.read_footer(name.topic, &object).await?;
    let Some(number) = random_below(rpc, reader.blocks().len()) else { return Ok(()) };
    let stored = read_blocks(&rpc.locations, name, &reader, number..number + 1).await?;
    context.limits.pace(stored.len() as u64).await;
    Ok(())
}

/// Returns `None` if `end` is 0.
pub(super) fn random_below(rpc: &RpcContext, end: usize) -> Option<usize> {
    usize::try_from(rpc.ctx.process.random().checked_rem(end as u64)?).ok()
}

/// Returns the stored bytes of some blocks, after verifying them.
async fn read_blocks(
    locations: &Locations,
    name: ObjectName,
    reader: &ObjectReader,
    numbers: Range<usize>,
) -> Result<Bytes, ReadError> {
    let range = reader.range_of(numbers.clone());
    let bytes = range.end - range.start;
    let verify = |stored: Bytes| -> Result<_, DecodeError> {
        reader.decode_blocks(numbers.clone(), &stored)?;
        if stored.len() as u64 == bytes { Ok(stored) } else { Err(DecodeError::Damaged("block")) }
    };
    locations.read(name, range, verify).await
}

/// Divides the numbers of `blocks` into reads.
fn reads(blocks: &[BlockInfo]) -> Vec<Range<usize>> {
    let mut reads: Vec<Range<usize>> = Vec::new();
    for (number, block) in blocks.iter().enumerate() {
        match reads.last_mut() {
            Some(read) if block.bytes.end - blocks[read.start].bytes.start <= READ_BYTES => {
                read.end = number + 1
            }
            _ => reads.push(number..number + 1),
        }
    }
    reads
}

/// Writes the missing marker of `own` if the location has certainly been emptied, and returns whether it has done so.
///
/// The marker is also missing for a store that is wrongly configured, and that must not write objects. Therefore:
/// - The URL must not be a directory, which may only be unmounted.
/// - Objects must be committed, which shows that the cluster has been using its locations.
/// - The marker of another location must verify, which shows that this store has the cluster's key.
/// - A store in each other datacenter must miss the marker too, which shows that this store reaches the same server.
pub(super) async fn restore_marker(rpc: &RpcContext, own: &Location) -> Result<bool, SweepError> {
    if is_directory(&own.url) {
        return Ok(false);
    }
    let Some(archived) = view::archived_partitions(rpc).await?.pop() else { return Ok(false) };
    let mut has_key = false;
    for other in rpc.locations.for_writing(&rpc.ctx.map()) {
        has_key = has_key || (other.url != own.url && marker::verify(&rpc.locations, &other).await.is_ok());
    }
    if !has_key || !peers::confirm_missing_marker(rpc, archived.topic.bucket(), &own.url).await {
        return Ok(false);
    }
    marker::create(&rpc.locations, own).await?;
    tracing::warn!(location = %own, "the archive location has lost its marker; copying its objects from the others");
    Ok(true)
}

fn is_directory(url: &str) -> bool {
    url.split_once("://").is_none_or(|(scheme, _)| scheme.eq_ignore_ascii_case("file"))
}

#[cfg(test)]
mod tests {
    use trunkline_types::MessageId;

    use super::*;

    #[test]
    fn reads_cover_all_blocks_and_exceed_their_size_only_for_one_block() {
        let block = |pair: &[u64]| BlockInfo {
            bytes: (pair[0] << 20)..(pair[1] << 20),
            end: MessageId(1),
            is_chunk: false,
            commit_time_max_ms: 0,
            timestamp_max_ms: None,
        };
        let blocks = Vec::from_iter([0, 1, 4, 5, 11, 12, 13].windows(2).map(block));
        assert_eq!(reads(&blocks), [0..2, 2..3, 3..4, 4..6]);
        assert!(reads(&[]).is_empty());
    }

    #[test]
    fn paths_and_file_urls_are_directories() {
        assert_eq!(["archive", "/mnt/a", "file:///a", "s3://a"].map(is_directory), [true, true, true, false]);
    }
}
