//! Collects the lines of a compacted topic in a temporary file, because the header of an export must state their ranges, and
//! a compaction can change those.
//!
//! A compacted message names no transaction, so a [boundary](crate::boundary) can exclude only later ones. The spool therefore copies
//! each partition up to its oldest open transaction, takes the boundary, and copies the short rest. If a compaction reaches that
//! rest, it repeats these steps for the new messages.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write};
use std::ops::Range;

use trunkline_api::v1;

use super::json::write_message;
use crate::boundary::{Boundary, last_stable_id};
use crate::cluster::Cluster;
use crate::error::Error;
use crate::format::{IdRange, id_of};
use crate::gaps::GapFinder;
use crate::reader::{COPY_ATTEMPTS, CopyAttempts, Item, Reader, reference_to, topic_range};
use crate::transfer::Transfer;

/// The lines of one topic. The file is deleted when this is dropped.
pub(super) struct Spool<'a, C> {
    cluster: &'a C,
    transfer: &'a Transfer<'a>,
    file: BufWriter<File>,
    partitions: Vec<Partition>,
}

/// The progress of one partition.
#[derive(Clone)]
struct Partition {
    topic: v1::TopicReference,
    first_id: u64,
    /// The ID at which the current read ends.
    last_id: u64,
    /// The user's limit on `last_id`.
    id_limit: u64,
    /// The ID after the last line.
    next_id: u64,
    finder: GapFinder,
    /// See [`Reader::compacted_below`].
    compacted_below: u64,
    /// The parts of the file that have its lines.
    parts: Vec<Range<u64>>,
}

impl<'a, C: Cluster> Spool<'a, C> {
    /// Creates the file. `ranges` and `id_limits` have one entry per partition.
    pub(super) fn create(
        cluster: &'a C,
        transfer: &'a Transfer<'a>,
        topic: &v1::Topic,
        ranges: &[IdRange],
        id_limits: &[u64],
    ) -> io::Result<Self> {
        let partitions = (0_u32..).zip(ranges).zip(id_limits).map(|((number, range), &id_limit)| Partition {
            topic: reference_to(topic, number),
            first_id: range.first_id,
            last_id: range.last_id,
            id_limit,
            next_id: range.first_id,
            finder: GapFinder::new(range.first_id),
            compacted_below: 0,
            parts: Vec::new(),
        });
        let file = BufWriter::new(tempfile::tempfile()?);
        Ok(Self { cluster, transfer, file, partitions: partitions.collect() })
    }

    /// Copies all partitions, and returns their ranges. `has_boundaries` is whether the cluster provides a [`Boundary`].
    pub(super) async fn fill(&mut self, has_boundaries: bool) -> Result<Vec<IdRange>, Error> {
        for _ in 0..COPY_ATTEMPTS {
            let mut partitions = std::mem::take(&mut self.partitions);
            for partition in &mut partitions {
                self.copy_until_current(partition, has_boundaries).await?;
            }
            self.partitions = partitions.clone();
            if !has_boundaries || self.copy_rest(&mut partitions).await? {
                self.partitions = partitions;
                let range = |one: &Partition| IdRange {
                    first_id: one.first_id,
                    last_id: one.last_id,
                    compacted: one.finder.compacted(),
                };
                return Ok(self.partitions.iter().map(range).collect());
            }
        }
        Err(Error::Compacted(self.partitions[0].topic.name.clone()))
    }

    /// Copies a partition, with `is_stable_only` up to its oldest open transaction. After a compaction it continues to the new
    /// end, because a message there may have replaced an earlier one.
    async fn copy_until_current(
        &mut self,
        partition: &mut Partition,
        is_stable_only: bool,
    ) -> Result<(), Error> {
        let end = |found: &v1::GetTopicRangeResponse| {
            if is_stable_only { last_stable_id(found) } else { found.last_id }
        };
        if is_stable_only {
            partition.end_at(end(&topic_range(self.cluster, &partition.topic).await?));
        }
        let mut attempts = CopyAttempts::new();
        while !self.copy(partition, None).await? {
            let found = topic_range(self.cluster, &partition.topic).await?;
            if !attempts.try_again(partition.next_id, partition.last_id)
                || found.compacted_below > partition.id_limit.saturating_add(1)
            {
                return Err(Error::Compacted(partition.topic.name.clone()));
            }
            partition.end_at(end(&found));
        }
        Ok(())
    }

    /// Takes a boundary, and copies all partitions to their ends. Returns `false` if a compaction has reached those messages.
    async fn copy_rest(&mut self, partitions: &mut [Partition]) -> Result<bool, Error> {
        let Some(boundary) = Boundary::read(self.cluster).await? else { return Ok(false) };
        for partition in partitions {
            partition.end_at(topic_range(self.cluster, &partition.topic).await?.last_id);
            if !self.copy(partition, Some(&boundary)).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Appends the lines up to the partition's `last_id`. Returns `false` if a compaction has overtaken the read.
    async fn copy(&mut self, partition: &mut Partition, boundary: Option<&Boundary>) -> Result<bool, Error> {
        let Partition { next_id, last_id, .. } = *partition;
        let mut reader = Reader::new(self.cluster, self.transfer, partition.topic.clone(), next_id, last_id)
            .continuing((next_id > partition.first_id).then_some(partition.compacted_below))
            .with_uncompacted_id(if boundary.is_some() { next_id } else { u64::MAX })
            .within(boundary);
        let (start, mut is_complete) = (self.file.stream_position()?, true);
        while let Some(item) = reader.next().await? {
            let discards_lines = match item {
                Item::Message(message, payload) => {
                    partition.finder.add(id_of(&message));
                    partition.next_id = id_of(&message) + 1;
                    let payload = payload.map(|payload| payload.content);
                    write_message(&mut self.file, partition.topic.partition, *message, payload)?;
                    false
                }
                // The expired IDs may include a tombstone for an earlier line.
                Item::Expired(ids) => {
                    partition.first_id = ids.end;
                    true
                }
                Item::Overtaken { missed_tombstones } => {
                    is_complete = false;
                    missed_tombstones
                }
            };
            if discards_lines {
                self.file.seek(SeekFrom::Start(start))?;
                self.file.get_ref().set_len(start)?;
                partition.parts.clear();
                (partition.next_id, partition.finder) =
                    (partition.first_id, GapFinder::new(partition.first_id));
            }
        }
        partition.compacted_below = reader.compacted_below();
        partition.parts.push(start..self.file.stream_position()?);
        Ok(is_complete)
    }

    /// Writes all lines to `output`.
    pub(super) fn copy_to(mut self, output: &mut impl Write) -> io::Result<()> {
        for part in self.partitions.iter().flat_map(|partition| &partition.parts) {
            // A seek flushes the buffer.
            self.file.seek(SeekFrom::Start(part.start))?;
            io::copy(&mut self.file.get_ref().take(part.end - part.start), output)?;
        }
        Ok(())
    }
}

impl Partition {
    /// Makes the next read end at `last_id`, or at the user's limit.
    fn end_at(&mut self, last_id: u64) {
        self.last_id = last_id.min(self.id_limit).max(self.next_id.saturating_sub(1));
    }
}
