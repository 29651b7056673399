//! Emulates WAN latency below HTTP/2 by delaying each chunk of bytes by half the round trip.
//!
//! Each direction is a queue of chunks that are stamped with their due time. The connection uses the near ends of both
//! queues directly, and one task per direction connects the far end to the socket. A network cut holds back all chunks,
//! even those that are due, and delivery resumes in order when it heals. The queues are bounded, so a slow reader
//! eventually slows the writer down, as in TCP.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use futures::stream::{BoxStream, StreamExt as _, unfold};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::{Instant, sleep_until};
use trunkline_rpc::Process;
use trunkline_types::MutexExt as _;

use crate::wan::WanLink;

/// Maximum bytes that the WAN emulation of `trunkline dev` holds back to add latency, per connection and direction.
const DELAY_LINE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a chunk.
const CHUNK_BYTES: usize = 64 * 1024;

/// A socket whose bytes are delayed in both directions.
pub(crate) struct DelayLine {
    outbound: Inlet,
    inbound: BoxStream<'static, Bytes>,
    /// The rest of the latest inbound chunk.
    unread: Bytes,
}

impl DelayLine {
    /// Puts a delay line in front of the socket halves `reader` and `writer`.
    pub(crate) fn over<R, W>(
        reader: R,
        writer: W,
        outbound: Arc<WanLink>,
        inbound: Arc<WanLink>,
        process: &Process,
    ) -> Self
    where
        R: AsyncRead + Send + Unpin + 'static,
        W: AsyncWrite + Send + Unpin + 'static,
    {
        let (from_near, to_socket) = direction(outbound);
        let (from_socket, to_near) = direction(inbound);
        process.spawn("wan there", write_socket(to_socket, writer));
        process.spawn("wan back", read_socket(reader, from_socket));
        let chunks = unfold(to_near, |outlet| async move {
            let chunk = outlet.next().await?;
            Some((chunk, outlet))
        });
        Self { outbound: from_near, inbound: chunks.fuse().boxed(), unread: Bytes::new() }
    }
}

impl AsyncRead for DelayLine {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            self.unread = ready!(self.inbound.poll_next_unpin(context)).unwrap_or_default();
        }
        let count = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread[..count]);
        self.unread.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for DelayLine {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    /// Never fails. The reading side reports a broken socket, after the bytes that are still in flight.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.outbound.poll_ready(context));
        let count = slices.iter().map(|slice| slice.len()).sum::<usize>().min(CHUNK_BYTES);
        let mut chunk = Vec::with_capacity(count);
        for slice in slices {
            chunk.extend_from_slice(&slice[..slice.len().min(count - chunk.len())]);
        }
        if count > 0 {
            self.outbound.push(chunk.into());
        }
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.outbound.push(Bytes::new());
        Poll::Ready(Ok(()))
    }
}

async fn write_socket(outlet: Outlet, mut socket: impl AsyncWrite + Unpin) {
    while let Some(chunk) = outlet.next().await {
        if socket.write_all(&chunk).await.is_err() || socket.flush().await.is_err() {
            return;
        }
    }
    let _ = socket.shutdown().await;
}

async fn read_socket(mut socket: impl AsyncRead + Unpin, inlet: Inlet) {
    let mut buffer = BytesMut::new();
    while poll_fn(|context| inlet.poll_ready(context)).await {
        // Most chunks are small, and share a buffer.
        if buffer.capacity() < CHUNK_BYTES / 4 {
            buffer.reserve(CHUNK_BYTES);
        }
        if !socket.read_buf(&mut buffer).await.is_ok_and(|count| count > 0) {
            return;
        }
        inlet.push(buffer.split().freeze());
    }
}

/// Returns both ends of one direction.
fn direction(link: Arc<WanLink>) -> (Inlet, Outlet) {
    let queue = Queue {
        chunks: VecDeque::new(),
        bytes: 0,
        last_due: Instant::now(),
        is_open: true,
        inlet_waker: None,
        outlet_waker: None,
    };
    let queue = Arc::new(Mutex::new(queue));
    (Inlet { link: link.clone(), queue: queue.clone() }, Outlet { link, queue })
}

/// The chunks in flight in one direction. An empty chunk marks the end of the stream.
struct Queue {
    chunks: VecDeque<(Instant, Bytes)>,
    bytes: usize,
    last_due: Instant,
    /// False after the end of the stream, and if the outlet has been dropped.
    is_open: bool,
    /// Set while the inlet waits for room.
    inlet_waker: Option<Waker>,
    /// Set only while the queue is empty, because an outlet that waits for its timer has no use for later chunks.
    outlet_waker: Option<Waker>,
}

/// The sending end of a direction. Dropping it ends the stream.
struct Inlet {
    link: Arc<WanLink>,
    queue: Arc<Mutex<Queue>>,
}

impl Inlet {
    /// Waits for room. Returns false if further chunks would be discarded.
    fn poll_ready(&self, context: &Context<'_>) -> Poll<bool> {
        let mut queue = self.queue.locked();
        if queue.is_open && queue.bytes >= DELAY_LINE_BYTES_MAX {
            queue.inlet_waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(queue.is_open)
    }

    fn push(&self, chunk: Bytes) {
        let mut queue = self.queue.locked();
        if !queue.is_open {
            return;
        }
        let due = self.link.due(Instant::now(), queue.last_due, chunk.len());
        queue.last_due = due;
        queue.is_open = !chunk.is_empty();
        queue.bytes += chunk.len();
        queue.chunks.push_back((due, chunk));
        let waker = queue.outlet_waker.take();
        drop(queue);
        wake(waker);
    }
}

impl Drop for Inlet {
    fn drop(&mut self) {
        self.push(Bytes::new());
    }
}

/// The receiving end of a direction.
struct Outlet {
    link: Arc<WanLink>,
    queue: Arc<Mutex<Queue>>,
}

impl Outlet {
    /// Returns the next chunk when it is due and the link is not cut, or `None` at the end of the stream.
    async fn next(&self) -> Option<Bytes> {
        let (due, chunk) = poll_fn(|context| self.poll_pop(context)).await;
        if due > Instant::now() {
            sleep_until(due).await;
        }
        self.link.wait_until_up().await;
        self.link.record_bytes(chunk.len());
        (!chunk.is_empty()).then_some(chunk)
    }

    fn poll_pop(&self, context: &Context<'_>) -> Poll<(Instant, Bytes)> {
        let mut queue = self.queue.locked();
        let Some((due, chunk)) = queue.chunks.pop_front() else {
            queue.outlet_waker = Some(context.waker().clone());
            return Poll::Pending;
        };
        queue.bytes -= chunk.len();
        let waker = queue.inlet_waker.take();
        drop(queue);
        wake(waker);
        Poll::Ready((due, chunk))
    }
}

impl Drop for Outlet {
    fn drop(&mut self) {
        let mut queue = self.queue.locked();
        queue.is_open = false;
        queue.chunks.clear();
        let waker = queue.inlet_waker.take();
        drop(queue);
        wake(waker);
    }
}

/// Call it without the queue's lock, because waking a task of a stopped runtime drops that task.
fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{DuplexStream, duplex, split};
    use tokio::time::{advance, timeout};
    use trunkline_cluster::OsProcess;

    use super::*;

    fn millis(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    struct Line {
        near: DelayLine,
        far: DuplexStream,
        outbound: Arc<WanLink>,
        began: Instant,
    }

    fn line(outbound_ms: u64, inbound_ms: u64, rate: Option<u64>) -> Line {
        let outbound = Arc::new(WanLink::new(millis(outbound_ms), rate));
        let inbound = Arc::new(WanLink::new(millis(inbound_ms), rate));
        let (far, inner) = duplex(1024);
        let (reader, writer) = split(inner);
        let process = OsProcess::new(|_| ()).process();
        let near = DelayLine::over(reader, writer, outbound.clone(), inbound, &process);
        Line { near, far, outbound, began: Instant::now() }
    }

    async fn read(stream: &mut (impl AsyncRead + Unpin), bytes: usize) -> Vec<u8> {
        let mut buffer = vec![0; bytes];
        stream.read_exact(&mut buffer).await.expect("the line is whole");
        buffer
    }

    #[tokio::test(start_paused = true)]
    async fn directions_have_independent_delays() {
        for (outbound, inbound) in [(0, 0), (35, 35), (75, 10)] {
            let mut line = line(outbound, inbound, None);
            line.near.write_all(b"ping").await.expect("room");
            assert_eq!(read(&mut line.far, 4).await, b"ping");
            assert_eq!(line.began.elapsed(), millis(outbound), "there");
            line.far.write_all(b"pong").await.expect("room");
            assert_eq!(read(&mut line.near, 4).await, b"pong");
            assert_eq!(line.began.elapsed(), millis(outbound + inbound), "and back");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn chunks_keep_order_and_spacing() {
        let mut line = line(75, 75, None);
        line.near.write_all(b"one").await.expect("room");
        tokio::task::yield_now().await;
        advance(millis(20)).await;
        line.near.write_all(b"two").await.expect("room");
        assert_eq!(read(&mut line.far, 3).await, b"one");
        assert_eq!(line.began.elapsed(), millis(75));
        assert_eq!(read(&mut line.far, 3).await, b"two");
        assert_eq!(line.began.elapsed(), millis(95));
    }

    #[tokio::test(start_paused = true)]
    async fn cut_stalls_without_loss() {
        let mut line = line(10, 10, None);
        line.near.write_all(b"one").await.expect("room");
        tokio::task::yield_now().await;
        line.outbound.set_cut(true);
        line.near.write_all(b"two").await.expect("room");
        let mut first = [0; 1];
        assert!(
            timeout(millis(5_000), line.far.read_exact(&mut first)).await.is_err(),
            "nothing passes a cut"
        );
        line.outbound.set_cut(false);
        assert_eq!(read(&mut line.far, 6).await, b"onetwo");
        assert_eq!(line.began.elapsed(), millis(5_000));
    }

    #[tokio::test(start_paused = true)]
    async fn eof_follows_all_bytes() {
        let mut line = line(10, 10, None);
        line.near.write_all(b"last").await.expect("room");
        drop(line.near);
        let mut all = Vec::new();
        line.far.read_to_end(&mut all).await.expect("a clean end");
        assert_eq!(all, b"last");
        assert_eq!(line.began.elapsed(), millis(10));
    }

    #[tokio::test(start_paused = true)]
    async fn closed_socket_is_noticed_after_its_bytes() {
        let mut line = line(1, 10, None);
        line.far.write_all(b"last").await.expect("room");
        drop(line.far);
        for _ in 0..3 {
            line.near.write_all(b"lost").await.expect("the close has not arrived");
            sleep_until(Instant::now() + millis(2)).await;
        }
        let mut all = Vec::new();
        line.near.read_to_end(&mut all).await.expect("a clean end");
        assert_eq!((&all[..], line.began.elapsed()), (&b"last"[..], millis(10)));
    }

    #[tokio::test(start_paused = true)]
    async fn full_line_blocks_its_writer() {
        let mut line = line(10, 10, None);
        line.outbound.set_cut(true);
        let (chunk, mut written) = (vec![7; CHUNK_BYTES], 0);
        while timeout(millis(100), line.near.write_all(&chunk)).await.is_ok() {
            written += CHUNK_BYTES;
        }
        assert_eq!(written, DELAY_LINE_BYTES_MAX + CHUNK_BYTES, "the outlet holds one chunk");
        line.outbound.set_cut(false);
        let (sent, _) = tokio::join!(line.near.write_all(&chunk), read(&mut line.far, CHUNK_BYTES));
        sent.expect("room");
    }

    #[tokio::test(start_paused = true)]
    async fn rate_limit_delays_delivery() {
        let mut line = line(10, 10, Some(1_000_000));
        let sent = vec![7; 200_000];
        line.near.write_all(&sent).await.expect("room");
        assert_eq!(read(&mut line.far, 200_000).await, sent);
        assert_eq!(line.began.elapsed(), millis(210));
    }

    #[tokio::test(start_paused = true)]
    async fn handshake_needs_a_round_trip() {
        let (outbound, inbound) = (WanLink::new(millis(35), None), WanLink::new(millis(35), None));
        let began = Instant::now();
        outbound.handshake(&inbound).await;
        assert_eq!(began.elapsed(), millis(70));
        inbound.set_cut(true);
        assert!(timeout(millis(60_000), outbound.handshake(&inbound)).await.is_err());
    }
}
