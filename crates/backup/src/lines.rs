//! Exports a topic as JSON Lines, and imports it.

mod json;
mod spool;

use std::fmt::Display;
use std::io::{BufRead, Read as _, Write};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;
use trunkline_api::partitions::named;
use trunkline_api::status::{failed_precondition, reason};
use trunkline_api::v1;
use trunkline_text::NOT_TEXT;
use trunkline_types::PartitionedId;
use trunkline_types::limits::PAYLOAD_BYTES_MAX;
use trunkline_types::recovery::is_skipped_range;

use self::json::{parse_header, parse_message, write_header, write_message};
use self::spool::Spool;
use crate::boundary::Boundary;
use crate::cluster::Cluster;
use crate::error::Error;
use crate::format::{FORMAT, FORMAT_OF_FIRST_VERSION, IdRange, id_of, partitioned, placeholder};
use crate::gaps::GapFinder;
use crate::manifest::SavedTopic;
use crate::producers::Producers;
use crate::reader::{Item, Reader, reference_to, topic_range};
use crate::transfer::{CONCURRENT_TOPICS, OnProgress, Stage, Transfer};
use crate::writer::{RestoredTopic, TopicWriter};

/// The size limit of a line: the largest payload as text in which every character is escaped, and room for the other fields.
const LINE_BYTES_MAX: u64 = PAYLOAD_BYTES_MAX * 2 + (1 << 20);

/// The result of [`export`].
#[derive(Clone, Debug)]
pub struct ExportReport {
    /// The topic and the ranges of its lines.
    pub topic: SavedTopic,
    /// The number of messages that expired before they were read. The export is complete only if this is 0.
    pub expired: u64,
}

/// The result of [`import`].
#[derive(Clone, Debug)]
pub struct ImportReport {
    /// The new topic.
    pub topic: RestoredTopic,
    /// The number of messages of which the input has only the ID.
    pub lost: u64,
}

/// Writes a header line for `topic` to `output`, and then one line per message, partition by partition. Each partition
/// ends at its entry in `last_ids`, or else at its current end. A message that expires meanwhile or is declared lost gets
/// a line with `"lost":true`. Delayed messages that have no ID yet are omitted, as are the IDs that compaction has
/// removed. The export waits for open transactions, and an aborted or redriven ID gets `"aborted":true` in addition to `lost`.
/// So do the IDs of a transaction that ends after the export has begun, because its later messages are beyond the ends.
///
/// A compacted topic is first copied to a temporary file. If a compaction overtakes that copy, the partition's range grows
/// to its new end. If messages expire before they are read, the range starts after them.
///
/// # Errors
/// [`Error::Compacted`], [`Error::Cluster`], [`Error::Stalled`] and [`Error::Io`]. [`import`] rejects the incomplete output.
pub async fn export(
    cluster: &impl Cluster,
    topic: &str,
    last_ids: &[PartitionedId],
    mut output: impl Write,
    progress: OnProgress<'_>,
) -> Result<ExportReport, Error> {
    let boundary = Boundary::read(cluster).await?;
    let format = if boundary.is_some() { FORMAT } else { FORMAT_OF_FIRST_VERSION };
    let found =
        topic_range(cluster, &v1::TopicReference { name: topic.to_owned(), ..Default::default() }).await?;
    let first = range_of(&found);
    let topic = found.topic.unwrap_or_default();
    if topic.is_restoring() {
        let problem =
            format!("topic {} is being restored; export it after the restore has finished", topic.name);
        return Err(failed_precondition(reason::TOPIC_RESTORING, problem).into());
    }
    let further = further_ranges(cluster, &topic).await?;
    let (mut partitions, compacted_below): (Vec<IdRange>, Vec<u64>) =
        [first].into_iter().chain(further).unzip();
    let mut id_limits = vec![u64::MAX; partitions.len()];
    for last in last_ids {
        let partition =
            named("the partition of a last ID", Some(last.partition.get()), topic.partition_count())?;
        let (range, limit) = (&mut partitions[partition.index()], &mut id_limits[partition.index()]);
        *limit = last.id.0.max(range.first_id.saturating_sub(1)).min(*limit);
        range.last_id = range.last_id.min(*limit);
    }
    let (transfer, mut expired) = (Transfer::start(Stage::Copy, 0, None, progress), 0);
    let is_compacted = topic.options.as_ref().is_some_and(v1::TopicOptions::is_compacted);
    let may_have_skipped_ids =
        partitions.iter().any(|range| is_skipped_range(range.last_id.saturating_sub(range.first_id)));
    if is_compacted || may_have_skipped_ids || compacted_below.iter().any(|&below| below > 0) {
        let mut spool = Spool::create(cluster, &transfer, &topic, &partitions, &id_limits)?;
        partitions = spool.fill(boundary.is_some()).await?;
        write_header(&mut output, format, found.cluster_id, &topic, &partitions)?;
        spool.copy_to(&mut output)?;
    } else {
        write_header(&mut output, format, found.cluster_id, &topic, &partitions)?;
        let readers = (0_u32..).zip(&partitions).map(|(partition, range)| {
            let reference = reference_to(&topic, partition);
            let reader = Reader::new(cluster, &transfer, reference, range.first_id, range.last_id);
            (partition, reader.with_uncompacted_id(0).within(boundary.as_ref()))
        });
        // Each new reader reports its messages, so the progress starts with their total.
        for (partition, reader) in Vec::from_iter(readers) {
            let count = export_partition(partition, reader, &mut output).await?;
            expired += count.ok_or_else(|| Error::Compacted(topic.name.clone()))?;
        }
    }
    output.flush()?;
    Ok(ExportReport { topic: SavedTopic { name: topic.name, topic_id: topic.topic_id, partitions }, expired })
}

/// Returns the IDs of a partition without their gaps, and the ID below which it has been compacted.
fn range_of(found: &v1::GetTopicRangeResponse) -> (IdRange, u64) {
    (IdRange { first_id: found.first_id, last_id: found.last_id, compacted: None }, found.compacted_below)
}

/// Returns the result of [`range_of`] for the partitions from 1 on.
async fn further_ranges(cluster: &impl Cluster, topic: &v1::Topic) -> Result<Vec<(IdRange, u64)>, Error> {
    let ranges = stream::iter(1..topic.partition_count().get()).map(|partition| async move {
        let range = topic_range(cluster, &reference_to(topic, partition)).await?;
        Ok::<_, Error>(range_of(&range))
    });
    ranges.buffered(CONCURRENT_TOPICS).try_collect().await
}

/// Writes the lines of one partition, and returns the number of its messages that have expired meanwhile. Returns `None`
/// if a compaction has overtaken the reader.
async fn export_partition<C: Cluster>(
    partition: u32,
    mut reader: Reader<'_, C>,
    output: &mut impl Write,
) -> Result<Option<u64>, Error> {
    // An expired message gets the time of its predecessor, so that commit times never decrease.
    let (mut commit_time, mut expired) = (None, 0);
    while let Some(item) = reader.next().await? {
        match item {
            // An export has no subscriptions, so the copy would have no recipient.
            Item::Message(message, _) if is_redriven(&message) => {
                commit_time = message.commit_time;
                let gap = v1::SavedMessage { aborted: true, ..placeholder(id_of(&message), commit_time) };
                write_message(output, partition, gap, None)?;
            }
            Item::Message(message, payload) => {
                commit_time = message.commit_time;
                write_message(output, partition, *message, payload.map(|payload| payload.content))?;
            }
            Item::Overtaken { .. } => return Ok(None),
            Item::Expired(ids) => {
                expired += ids.end - ids.start;
                for id in ids {
                    write_message(output, partition, placeholder(id, commit_time), None)?;
                }
            }
        }
    }
    Ok(Some(expired))
}

/// Creates `topic` from the output of [`export`], with the same partitions, message IDs and timestamps. The producer state is
/// rebuilt from the messages. Repeating the call resumes an interrupted import.
///
/// # Errors
/// - [`Error::TopicExists`] if the name is taken.
/// - [`Error::TopicChanged`] if an earlier import has completed the topic, and its messages differ from the input.
/// - [`Error::InvalidLine`], [`Error::UnknownFormat`], [`Error::Io`], [`Error::Cluster`] and [`Error::Stalled`]. If
///   the topic has been created, it stays hidden from clients until the import is repeated or the topic is deleted.
pub async fn import(
    cluster: &impl Cluster,
    topic: &str,
    input: impl BufRead,
    progress: OnProgress<'_>,
) -> Result<ImportReport, Error> {
    let mut lines = Lines { input, number: 0 };
    let Some(header) = lines.next()?.filter(|line| line["kind"] == "topic") else {
        return Err(lines.invalid("expected the header that `trunkline export` writes"));
    };
    if let Some(newer) = header["format"].as_u64().filter(|format| *format > u64::from(FORMAT)) {
        return Err(Error::UnknownFormat(u32::try_from(newer).unwrap_or(u32::MAX)));
    }
    let (options, source) = parse_header(&header).map_err(|error| lines.invalid(error.message()))?;
    let messages = source.partitions.iter().map(|range| range.count()).fold(0, u64::saturating_add);
    let transfer = Transfer::start(Stage::Restore, messages, None, progress);
    let writer = TopicWriter::begin(cluster, &transfer, topic, options, &source).await?;
    let mut lost = 0;
    for (partition, &range) in (0_u32..).zip(&source.partitions) {
        let mut writer = writer.partition(partition, range).await?;
        // The header does not cover the messages, so a topic that is complete already must be compared with them.
        let mut stored = writer
            .completed()
            .map(|existing| Reader::new(cluster, &transfer, existing.clone(), range.first_id, range.last_id));
        let mut producers = Producers::default();
        let (mut next_id, mut finder) = (range.first_id, GapFinder::new(range.first_id));
        while next_id <= range.last_id {
            let (mut message, payload) = lines.message(partition, next_id, range.consecutive_from())?;
            writer.omit_producer(&mut message);
            finder.add(id_of(&message));
            next_id = id_of(&message) + 1;
            if let Some(reader) = &mut stored
                && !matches!(reader.next().await?, Some(Item::Message(found, _)) if has_same_content(&found, &message))
            {
                return Err(Error::TopicChanged(topic.to_owned()));
            }
            lost += u64::from(message.lost && !message.aborted);
            producers.add_message(&message);
            writer.append(message, payload).await?;
        }
        if finder.compacted() != range.compacted {
            return Err(lines.invalid("the gaps between the messages do not match the header"));
        }
        writer.flush().await?;
        producers.forget_idle();
        writer.add_producers(&producers.into_saved()).await?;
    }
    if lines.next()?.is_some() {
        return Err(lines.invalid("the file continues after the last message that its header names"));
    }
    let (already_restored, topic_id) = (writer.is_complete(), writer.finish().await?);
    let topic = RestoredTopic::new(topic, source.topic_id, source.partitions);
    Ok(ImportReport { topic: RestoredTopic { topic_id, already_restored, ..topic }, lost })
}

fn is_redriven(message: &v1::SavedMessage) -> bool {
    let provenance = message.received.as_ref().and_then(|received| received.provenance.as_deref());
    provenance.is_some_and(|provenance| provenance.kind() == v1::ProvenanceKind::Redrive)
}

fn has_same_content(a: &v1::SavedMessage, b: &v1::SavedMessage) -> bool {
    a.received
        .as_ref()
        .zip(b.received.as_ref())
        .is_some_and(|(a, b)| a.message == b.message && a.large == b.large)
}

/// Parses the lines of an export.
struct Lines<R> {
    input: R,
    /// The number of the line that was read last.
    number: u64,
}

impl<R: BufRead> Lines<R> {
    /// Returns the next line that is not blank, or `None` at the end of the input.
    fn next(&mut self) -> Result<Option<Value>, Error> {
        loop {
            self.number += 1;
            let mut text = Vec::new();
            match self.input.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut text)? as u64 {
                0 => return Ok(None),
                LINE_BYTES_MAX => {
                    return Err(self.invalid(format!("the line exceeds {LINE_BYTES_MAX} bytes")));
                }
                _ if text.trim_ascii().is_empty() => {}
                _ if text.contains(&0) => return Err(self.invalid(format!("the input {NOT_TEXT}"))),
                _ => return serde_json::from_slice(&text).map(Some).map_err(|problem| self.invalid(problem)),
            }
        }
    }

    /// Reads the line of the message that must come next. Its ID is `id`, or a higher one up to `consecutive_from`. Also returns
    /// its payload if that is large.
    fn message(
        &mut self,
        partition: u32,
        id: u64,
        consecutive_from: u64,
    ) -> Result<(v1::SavedMessage, Option<Bytes>), Error> {
        let Some(line) = self.next()?.filter(|line| line["kind"] == "message") else {
            let id = partitioned(partition, id);
            return Err(self
                .invalid(format!("message {id} is missing; import the complete file, or delete the topic")));
        };
        let (found, message, payload) = parse_message(line).map_err(|error| self.invalid(error.message()))?;
        if found != partition {
            return Err(self.invalid(format!("partition must be {partition}, which lacks message {id}")));
        }
        if !(id..=id.max(consecutive_from)).contains(&id_of(&message)) {
            return Err(
                self.invalid(format!("messageId must be {id}, because IDs are consecutive unless compacted"))
            );
        }
        Ok((message, payload))
    }

    fn invalid(&self, problem: impl Display) -> Error {
        Error::InvalidLine { line: self.number, problem: problem.to_string() }
    }
}
