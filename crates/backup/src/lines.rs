//! Exports a topic as JSON Lines, and imports it.

mod json;

use std::fmt::Display;
use std::io::{BufRead, Read as _, Write};

use trunkline_api::status::{failed_precondition, reason};
use trunkline_api::v1;
use trunkline_types::limits::PAYLOAD_BYTES_MAX;

use self::json::{Header, Line, MessageLine};
use crate::cluster::Cluster;
use crate::error::Error;
use crate::format::{FORMAT, id_count, id_of, placeholder};
use crate::manifest::SavedTopic;
use crate::producers::Producers;
use crate::reader::{Item, Reader, reference_to, topic_range};
use crate::transfer::{OnProgress, Stage, Transfer};
use crate::writer::{RestoredTopic, Writer};

/// The size limit of a line: the largest payload in base64, and room for the other fields.
const LINE_BYTES_MAX: u64 = PAYLOAD_BYTES_MAX / 3 * 4 + (1 << 20);

/// The result of [`export`].
#[derive(Clone, Debug)]
pub struct ExportReport {
    /// The topic and the range of its lines.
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

/// Writes a header line for `topic` to `output`, and then one line per message, up to `last_id` or to the topic's
/// current end. A message that expires meanwhile or is declared lost gets a line with `"lost":true`. Delayed
/// messages that have no ID yet are omitted.
///
/// # Errors
/// [`Error::Cluster`], [`Error::Stalled`] and [`Error::Io`]. [`import`] rejects the incomplete output.
pub async fn export(
    cluster: &impl Cluster,
    topic: &str,
    last_id: Option<u64>,
    mut output: impl Write,
    progress: OnProgress<'_>,
) -> Result<ExportReport, Error> {
    let range = topic_range(cluster, &v1::TopicReference { name: topic.to_owned(), topic_id: 0 }).await?;
    let topic = range.topic.unwrap_or_default();
    if topic.is_restoring() {
        let problem =
            format!("topic {} is being restored; export it after the restore has finished", topic.name);
        return Err(failed_precondition(reason::TOPIC_RESTORING, problem).into());
    }
    let first_id = range.first_id;
    let last_id = last_id.unwrap_or(u64::MAX).max(first_id.saturating_sub(1)).min(range.last_id);
    write_line(&mut output, &Line::Topic(Header::new(range.cluster_id, &topic, first_id, last_id)))?;

    let transfer = Transfer::start(Stage::Copy, 0, None, progress);
    let mut reader = Reader::new(cluster, &transfer, reference_to(&topic), first_id, last_id);
    // An expired message gets the time of its predecessor, so that commit times never decrease.
    let (mut commit_time, mut expired) = (None, 0);
    while let Some(item) = reader.next().await? {
        match item {
            Item::Message(message, payload) => {
                commit_time = message.commit_time;
                let payload = payload.as_ref().map(|payload| &payload.content[..]);
                write_line(&mut output, &Line::Message(MessageLine::new(*message, payload)))?;
            }
            Item::Expired(ids) => {
                expired += ids.end - ids.start;
                for id in ids {
                    write_line(
                        &mut output,
                        &Line::Message(MessageLine::new(placeholder(id, commit_time), None)),
                    )?;
                }
            }
        }
    }
    output.flush()?;
    Ok(ExportReport {
        topic: SavedTopic { name: topic.name, topic_id: topic.topic_id, first_id, last_id },
        expired,
    })
}

fn write_line(output: &mut impl Write, line: &Line) -> std::io::Result<()> {
    serde_json::to_writer(&mut *output, line)?;
    output.write_all(b"\n")
}

/// Creates `topic` from the output of [`export`], with the same message IDs and timestamps. The producer state is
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
    let Some(Line::Topic(header)) = lines.next()? else {
        return Err(lines.invalid("expected the header that `trunkline export` writes"));
    };
    if header.format > FORMAT {
        return Err(Error::UnknownFormat(header.format));
    }
    let (options, restore) = header.into_parts().map_err(|problem| lines.invalid(problem))?;
    let transfer =
        Transfer::start(Stage::Restore, id_count(restore.first_id, restore.last_id), None, progress);
    let mut writer = Writer::begin(cluster, &transfer, topic, options, restore).await?;
    // The header does not cover the messages, so a topic that is complete already must be compared with them.
    let mut stored = writer
        .completed()
        .map(|existing| Reader::new(cluster, &transfer, existing.clone(), restore.first_id, restore.last_id));
    let (mut producers, mut lost) = (Producers::default(), 0);
    for id in restore.first_id..=restore.last_id {
        let Some(Line::Message(line)) = lines.next()? else {
            return Err(lines
                .invalid(format!("message {id} is missing; import the complete file, or delete the topic")));
        };
        let (message, payload) = line.into_parts().map_err(|problem| lines.invalid(problem))?;
        if id_of(&message) != id {
            return Err(lines.invalid(format!("message_id must be {id}, because IDs are consecutive")));
        }
        if let Some(reader) = &mut stored
            && !matches!(reader.next().await?, Some(Item::Message(found, _)) if has_same_content(&found, &message))
        {
            return Err(Error::TopicChanged(topic.to_owned()));
        }
        lost += u64::from(message.lost);
        producers.add_message(&message);
        writer.append(message, payload).await?;
    }
    if lines.next()?.is_some() {
        return Err(
            lines.invalid(format!("the file continues after the header's last_id, {}", restore.last_id))
        );
    }
    producers.forget_idle();
    writer.add_producers(&producers.into_saved()).await?;
    let (topic_id, already_restored) = (writer.finish().await?, stored.is_some());
    Ok(ImportReport {
        topic: RestoredTopic { topic_id, already_restored, ..RestoredTopic::new(topic, &restore, 0) },
        lost,
    })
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
    fn next(&mut self) -> Result<Option<Line>, Error> {
        loop {
            self.number += 1;
            let mut text = Vec::new();
            match self.input.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut text)? as u64 {
                0 => return Ok(None),
                LINE_BYTES_MAX => {
                    return Err(self.invalid(format!("the line exceeds {LINE_BYTES_MAX} bytes")));
                }
                _ if text.trim_ascii().is_empty() => {}
                _ => return serde_json::from_slice(&text).map(Some).map_err(|problem| self.invalid(problem)),
            }
        }
    }

    fn invalid(&self, problem: impl Display) -> Error {
        Error::InvalidLine { line: self.number, problem: problem.to_string() }
    }
}
