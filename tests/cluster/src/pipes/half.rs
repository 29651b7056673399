//! One direction of a connection: the bytes that are written but not yet read.

use std::collections::VecDeque;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{LinkConfig, SEND_BUFFER_BYTES};

/// The bytes of one write. An empty chunk marks the end of the stream.
#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) written: Instant,
    pub(super) due: Instant,
    pub(super) bytes: Bytes,
}

#[derive(Debug, Default)]
pub(super) struct Half {
    pub(super) chunks: VecDeque<Chunk>,
    /// Byte counts that have been read, each with the time when its acknowledgement reaches the writer.
    freed: VecDeque<(Instant, usize)>,
    used: usize,
    sent_until: Option<Instant>,
    last_due: Option<Instant>,
    /// When the retransmission after a stall completes.
    pub(super) open_at: Option<Instant>,
    pub(super) ended: bool,
    pub(super) reader_is_gone: bool,
    /// When the writer's end sees a connection reset.
    pub(super) reset_at: Option<Instant>,
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
}

impl Half {
    pub(super) fn wake(&mut self) {
        self.reader.take().into_iter().chain(self.writer.take()).for_each(Waker::wake);
    }

    /// Marks the connection as unknown to the reader's host. The writer gets a reset at `retransmit_at` if
    /// bytes are in flight, and otherwise after its next write.
    pub(super) fn mark_reader_restarted(&mut self, retransmit_at: Instant) {
        self.reader_is_gone = true;
        if self.used > 0 {
            self.reset_at.get_or_insert(retransmit_at);
        }
    }

    pub(super) fn free_space(&self) -> usize {
        SEND_BUFFER_BYTES - self.used
    }

    /// Returns when more buffer space becomes free.
    pub(super) fn next_freed(&self) -> Option<Instant> {
        self.freed.front().map(|(at, _)| *at)
    }

    pub(super) fn release_acked(&mut self, now: Instant) {
        while let Some((at, bytes)) = self.freed.front().copied()
            && at <= now
        {
            self.freed.pop_front();
            self.used -= bytes;
        }
    }

    pub(super) fn send(&mut self, bytes: Bytes, link: LinkConfig, jitter: Duration, now: Instant) {
        self.used += bytes.len();
        let sent = self.sent_until.map_or(now, |until| until.max(now)) + transmission_time(bytes.len(), link);
        self.sent_until = Some(sent);
        let due = self.last_due.map_or(Instant::now(), |last| last).max(sent + link.delay + jitter);
        self.last_due = Some(due);
        self.ended = bytes.is_empty();
        self.chunks.push_back(Chunk { written: now, due, bytes });
        self.reader.take().into_iter().for_each(Waker::wake);
    }

    /// Takes up to `max_bytes` from the first chunk. The writer regains the space at `acked_at`.
    pub(super) fn take(&mut self, max_bytes: usize, acked_at: Instant) -> Bytes {
        let Some(chunk) = self.chunks.front_mut() else { return Bytes::new() };
        let taken = chunk.bytes.split_to(max_bytes.min(chunk.bytes.len()));
        if chunk.bytes.is_empty() {
            self.chunks.pop_front();
        }
        self.freed.push_back((acked_at, taken.len()));
        self.writer.take().into_iter().for_each(Waker::wake);
        taken
    }
}

fn transmission_time(bytes: usize, link: LinkConfig) -> Duration {
    link.bytes_per_second.map_or(Duration::ZERO, |rate| {
        Duration::from_nanos((bytes as u64).saturating_mul(1_000_000_000) / rate.max(1))
    })
}
