//! The worker's side of `Reads` streams. Each pop server multiplexes all its reads over one stream.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_ordering::store::Topic;
use trunkline_ports::Span;
use trunkline_types::TopicId;
use trunkline_types::limits::{READ_ANSWER_BYTES_MAX, READ_WAITERS_MAX, READS_UNDER_WAY_BYTES_MAX};
use trunkline_wire::Status;
use trunkline_wire::internal::{ReadAsked, ReadRequest};
use trunkline_wire::status::{self, reason};

use super::queue::ReadQueue;
use super::turns::Turns;
use super::waiting::Waiting;
use super::{Worker, bounds};
use crate::handle::{ReadAnswer, ReadReady};
use crate::outlet::Outlet;

/// The retry delay suggested to a read that was rejected because too many reads are queued.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Disk reads start only while fewer bytes than this are in flight. The rest of the window is reserved for
/// reads from memory.
const FROM_DISK_BYTES_MAX: u64 = READS_UNDER_WAY_BYTES_MAX / 2;

/// A read that has no result yet.
#[derive(Debug)]
pub(super) struct Asked {
    pub(super) tag: u64,
    pub(super) request: ReadRequest,
    /// The error to return instead of a result.
    refused: Option<Status>,
    /// The read's tracing span, if its call is traced.
    span: Option<Span>,
}

#[derive(Debug)]
struct ReadStream {
    outlet: Outlet<Vec<ReadReady>>,
    /// Reads that are ready to be looked up.
    ready: ReadQueue,
    /// Ready reads that are waiting for a disk permit. They are queued separately so that they do not block
    /// reads from memory.
    behind: ReadQueue,
    turns: Turns,
    /// The topic and the message ID of each waiting read, by tag.
    waits: BTreeMap<u64, (TopicId, u64)>,
    /// The total counted bytes of the results sent.
    given_bytes: u64,
    /// The total counted bytes that the pop server has confirmed.
    taken_bytes: u64,
}

impl ReadStream {
    fn under_way_bytes(&self) -> u64 {
        self.given_bytes.saturating_sub(self.taken_bytes)
    }

    fn may_answer(&self) -> bool {
        (!self.ready.is_empty() || self.has_turn())
            && self.under_way_bytes() < READS_UNDER_WAY_BYTES_MAX
            && self.outlet.has_room()
    }

    /// Returns whether a read in the disk queue can start.
    fn has_turn(&self) -> bool {
        !self.behind.is_empty() && self.turns.is_free() && self.under_way_bytes() < FROM_DISK_BYTES_MAX
    }

    fn is_ready(&mut self, asked: Asked) {
        self.waits.remove(&asked.tag);
        self.ready.push_back(asked);
    }
}

/// All `Reads` streams and their waiting reads.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    streams: BTreeMap<u64, ReadStream>,
    waiting: Waiting,
}

impl Readers {
    /// Returns the number of reads that are ready and still queued.
    fn queued(&self) -> usize {
        self.streams.values().map(|stream| stream.ready.len() + stream.behind.len()).sum()
    }

    fn are_ready(&mut self, reads: Vec<(u64, Asked)>) {
        for (stream, asked) in reads {
            if let Some(stream) = self.streams.get_mut(&stream) {
                stream.is_ready(asked);
            }
        }
    }

    /// Returns when the next waiting read times out on a message that is ordered but not readable.
    pub(in crate::worker) fn due(&self) -> Option<Instant> {
        self.waiting.due()
    }
}

impl Worker {
    pub(in crate::worker) fn reads_up(&mut self, stream: u64, outlet: Outlet<Vec<ReadReady>>) {
        let reads = ReadStream {
            outlet,
            ready: ReadQueue::default(),
            behind: ReadQueue::default(),
            turns: Turns::new(self.wake.clone()),
            waits: BTreeMap::new(),
            given_bytes: 0,
            taken_bytes: 0,
        };
        self.readers.streams.insert(stream, reads);
    }

    pub(in crate::worker) fn reads(
        &mut self,
        number: u64,
        asked: Vec<ReadAsked>,
        abandoned: &[u64],
        taken_bytes: u64,
    ) {
        let Readers { streams, waiting } = &mut self.readers;
        let Some(stream) = streams.get_mut(&number) else { return };
        stream.taken_bytes = stream.taken_bytes.max(taken_bytes);
        for tag in abandoned {
            if let Some((topic, from)) = stream.waits.remove(tag) {
                waiting.abandon(topic, from, number, *tag);
            }
        }
        if !abandoned.is_empty() {
            let abandoned: BTreeSet<u64> = abandoned.iter().copied().collect();
            stream.ready.retain(|asked| !abandoned.contains(&asked.tag));
            stream.behind.retain(|asked| !abandoned.contains(&asked.tag));
        }
        for asked in asked {
            self.read_asked(number, asked);
        }
    }

    /// Validates a new read, and queues it as ready or waiting.
    fn read_asked(&mut self, number: u64, ReadAsked { tag, read, wait, traceparent }: ReadAsked) {
        let mut request = read.unwrap_or_default();
        let (_, bytes) = bounds(&request);
        request.max_bytes = (bytes as u64).min(READ_ANSWER_BYTES_MAX);
        let topic = TopicId(request.topic_id);
        let waits_for = |topic: &&Topic| {
            !topic.deleted && request.from > topic.watermark() && request.from >= topic.earliest()
        };
        let known = self.catalog.topic(topic).filter(waits_for);
        let (waits, indexed) =
            (wait && known.is_some(), known.is_some_and(|topic| request.from < topic.next()));
        let slot = waits.then(|| self.readers.waiting.reserve(topic)).flatten();
        let is_full = if waits { slot.is_none() } else { self.readers.queued() >= READ_WAITERS_MAX };
        let refused = if request.from == 0 {
            Some(status::invalid("from", "must be at least 1"))
        } else if let Err(refused) = self.check_readable(&request) {
            Some(refused)
        } else if is_full {
            Some(status::overloaded("too many reads are waiting", RETRY_AFTER))
        } else {
            None
        };
        let span = self.host.traces.under(Some(&traceparent), "read");
        let Readers { streams, waiting } = &mut self.readers;
        let Some(stream) = streams.get_mut(&number) else { return };
        let slot = slot.filter(|_| refused.is_none());
        let asked = Asked { tag, request, refused, span };
        if let Some(slot) = slot {
            stream.waits.insert(tag, (topic, asked.request.from));
            waiting.add(topic, number, asked, indexed, slot);
        } else {
            stream.is_ready(asked);
        }
    }

    /// Rejects a read that another store must serve, because the order here has diverged or its index is
    /// being copied.
    fn check_readable(&self, request: &ReadRequest) -> Result<(), Status> {
        let topic = TopicId(request.topic_id);
        self.diverged.check(topic.bucket())?;
        if self.copying.contains_key(&self.catalog.group_of(topic.bucket()))
            && self.catalog.topic(topic).is_none_or(|topic| request.from > topic.watermark())
        {
            return Err(status::unavailable(
                reason::UNREACHABLE,
                "this store is copying its index after falling behind; use another replica",
            ));
        }
        Ok(())
    }

    /// Ends the waiting reads of a group that currently applies no events, so that the pop server uses
    /// another store.
    pub(crate) fn release_readers(&mut self, group: u16) {
        let mut released =
            self.readers.waiting.all_where(|topic| self.catalog.group_of(topic.bucket()) == group);
        for (_, asked) in &mut released {
            asked.refused = self.check_readable(&asked.request).err();
        }
        self.readers.are_ready(released);
    }

    /// Wakes the reads that a topic's new watermark satisfies.
    pub(in crate::worker) fn readable(&mut self, topic: TopicId) {
        let Some(watermark) = self.catalog.topic(topic).map(Topic::watermark) else { return };
        let readable = self.readers.waiting.readable(topic, watermark);
        self.readers.are_ready(readable);
    }

    /// Starts the timeout of reads whose message is now ordered but not yet readable here.
    pub(in crate::worker) fn indexed(&mut self, topic: TopicId) {
        if let Some(known) = self.catalog.topic(topic).filter(|known| known.watermark() + 1 < known.next()) {
            self.readers.waiting.indexed(topic, &(known.watermark() + 1..known.next()));
        }
    }

    /// Releases the reads whose message has been ordered but unreadable for too long.
    pub(in crate::worker) fn answer_late_reads(&mut self, now: Instant) {
        let late = self.readers.waiting.late(now);
        self.readers.are_ready(late);
    }

    /// Removes closed streams, and releases the waiting reads of deleted topics. Called once a second.
    pub(in crate::worker) fn sweep_readers(&mut self) {
        let Readers { streams, waiting } = &mut self.readers;
        streams.retain(|_, stream| !stream.outlet.is_closed());
        waiting.retain_streams(|stream| streams.contains_key(&stream));
        let over = |topic: TopicId| self.catalog.topic(topic).is_none_or(|topic| topic.deleted);
        let over = waiting.all_where(over);
        self.readers.are_ready(over);
    }

    /// Sends the results of ready reads on all streams that have capacity. This does not wait for a tick,
    /// because the order events that make messages readable are already batched.
    pub(in crate::worker) fn fill_readers(&mut self) {
        let due = self.readers.streams.iter().filter(|(_, stream)| stream.may_answer());
        let due: Vec<u64> = due.map(|(&number, _)| number).collect();
        for number in due {
            while self.fill_reader(number) {}
        }
    }

    fn fill_reader(&mut self, number: u64) -> bool {
        let Some(stream) = self.readers.streams.get_mut(&number).filter(|stream| stream.may_answer()) else {
            return false;
        };
        let (mut ready, mut behind) = (std::mem::take(&mut stream.ready), std::mem::take(&mut stream.behind));
        let (turns, under_way) = (stream.turns.clone(), stream.under_way_bytes());
        let (mut answers, mut bytes) = (Vec::new(), 0);
        while bytes < READ_ANSWER_BYTES_MAX {
            let turns =
                Some(&turns).filter(|turns| turns.is_free() && under_way + bytes < FROM_DISK_BYTES_MAX);
            let next = ready.pop_front().or_else(|| turns.and_then(|_| behind.pop_front()));
            let Some(asked) = next else { break };
            match self.answer_asked(asked, turns) {
                Ok(answer) => {
                    bytes += answer.counted_bytes;
                    answers.push(answer);
                }
                Err(asked) => behind.push_back(asked),
            }
        }
        if let Some(stream) = self.readers.streams.get_mut(&number) {
            (stream.ready, stream.behind) = (ready, behind);
            stream.given_bytes += bytes;
            if !answers.is_empty() {
                stream.outlet.send(answers);
            }
        }
        true
    }

    /// Looks up a read. Returns it as the error if it needs the disk and no permit is available.
    fn answer_asked(&self, asked: Asked, turns: Option<&Turns>) -> Result<ReadReady, Asked> {
        let Asked { tag, request, refused, span } = asked;
        let answer = refused.map_or_else(|| Ok(self.answer_read(&request)), Err);
        let (counted_bytes, turn) = match &answer {
            Ok(ReadAnswer::Ready(found)) => {
                (found.records.iter().map(|record| record.body.len() as u64).sum(), None)
            }
            Ok(ReadAnswer::Cold { .. }) => match turns.and_then(Turns::take) {
                // Count the maximum size, because the actual size is not known yet.
                Some(turn) => (request.max_bytes, Some(turn)),
                None => return Err(Asked { tag, request, refused: None, span }),
            },
            Err(_) => (0, None),
        };
        Ok(ReadReady { tag, request, answer, counted_bytes, turn, span })
    }
}
