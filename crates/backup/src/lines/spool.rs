//! Collects the lines of a compacted topic in a temporary file, because the header of an export must state their ranges, and
//! a compaction can change those.

use std::fs::File;
use std::io::{self, BufWriter, Seek as _, SeekFrom, Write};

use trunkline_api::v1;

use super::json::write_message;
use crate::cluster::Cluster;
use crate::error::Error;
use crate::format::{IdRange, id_of};
use crate::gaps::GapFinder;
use crate::reader::{CopyAttempts, Item, Reader, topic_range};
use crate::transfer::Transfer;

/// The message lines of an export, in a file that is deleted when this is dropped.
pub(super) struct Spool(BufWriter<File>);

impl Spool {
    pub(super) fn create() -> io::Result<Self> {
        Ok(Self(BufWriter::new(tempfile::tempfile()?)))
    }

    /// Appends the lines of one partition, and returns their range. After a compaction it continues to the partition's new
    /// end, but not beyond `id_limit`, because a message there may have replaced one in `range`.
    pub(super) async fn add(
        &mut self,
        cluster: &impl Cluster,
        transfer: &Transfer<'_>,
        topic: &v1::TopicReference,
        range: IdRange,
        id_limit: u64,
    ) -> Result<IdRange, Error> {
        let IdRange { mut first_id, mut last_id, .. } = range;
        let start = self.0.stream_position()?;
        let (mut next_id, mut finder, mut compacted_below) = (first_id, GapFinder::new(first_id), 0);
        let mut attempts = CopyAttempts::new();
        loop {
            let mut reader = Reader::new(cluster, transfer, topic.clone(), next_id, last_id)
                .continuing((next_id > first_id).then_some(compacted_below));
            let mut is_complete = true;
            while let Some(item) = reader.next().await? {
                let discards_lines = match item {
                    Item::Message(message, payload) => {
                        finder.add(id_of(&message));
                        next_id = id_of(&message) + 1;
                        write_message(
                            &mut self.0,
                            topic.partition,
                            *message,
                            payload.map(|payload| payload.content),
                        )?;
                        false
                    }
                    // The expired IDs may include a tombstone for an earlier line.
                    Item::Expired(ids) => {
                        first_id = ids.end;
                        true
                    }
                    Item::Overtaken { missed_tombstones } => {
                        is_complete = false;
                        missed_tombstones
                    }
                };
                if discards_lines {
                    self.0.seek(SeekFrom::Start(start))?;
                    self.0.get_ref().set_len(start)?;
                    (next_id, finder) = (first_id, GapFinder::new(first_id));
                }
            }
            if is_complete {
                return Ok(IdRange { first_id, last_id, compacted: finder.compacted() });
            }
            let found = topic_range(cluster, topic).await?;
            if !attempts.try_again(next_id, last_id) || found.compacted_below > id_limit.saturating_add(1) {
                return Err(Error::Compacted(topic.name.clone()));
            }
            (last_id, compacted_below) = (found.last_id.min(id_limit), reader.compacted_below());
        }
    }

    /// Writes all lines to `output`.
    pub(super) fn copy_to(mut self, output: &mut impl Write) -> io::Result<()> {
        // A seek flushes the buffer.
        self.0.rewind()?;
        io::copy(self.0.get_mut(), output).map(drop)
    }
}
