//! Coalesces everything that a connection writes during one poll into one socket write.
//!
//! h2 flushes after every DATA frame above 256 bytes. The trailers of a response, or the end of a request,
//! would then be a separate TCP segment, which costs another system call here and another wake-up at the
//! peer. A flush therefore does nothing, and the buffered bytes are sent at the end of the poll.

use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use trunkline_types::MutexExt as _;

use crate::socket::Socket;

/// Maximum size of the buffer. A larger write is not copied, but sent at once, in one system call with the buffered bytes.
const BUFFER_BYTES_MAX: usize = 16 * 1024;

/// A socket wrapper that buffers small writes and ignores flushes. Its [`WriteCoalescer`] later sends the buffered
/// bytes together, which saves system calls and TCP segments.
#[derive(Debug)]
pub struct CoalescingSocket<S>(Arc<Mutex<WriteBuffer<S>>>);

/// Polls an HTTP/2 connection that writes to a [`CoalescingSocket`], and sends the socket's buffered bytes after
/// each poll. Many small writes thus become one system call.
#[derive(Debug)]
pub struct WriteCoalescer<S>(Arc<Mutex<WriteBuffer<S>>>);

#[derive(Debug)]
struct WriteBuffer<S> {
    socket: S,
    /// The unsent bytes. The buffer is empty and unallocated between polls, unless the peer reads slowly.
    bytes: BytesMut,
    /// An error from sending after a poll. The connection's next read or write returns it.
    failed: Option<io::Error>,
}

/// Wraps `socket` so that everything that an HTTP/2 connection writes during one poll is sent together.
///
/// Build the connection on the returned [`CoalescingSocket`]. Then run the connection's future with the returned
/// [`WriteCoalescer`], which sends the buffered bytes.
pub fn coalesce_writes<S: Socket>(socket: S) -> (CoalescingSocket<S>, WriteCoalescer<S>) {
    let shared = WriteBuffer { socket, bytes: BytesMut::new(), failed: None };
    let shared = Arc::new(Mutex::new(shared));
    (CoalescingSocket(shared.clone()), WriteCoalescer(shared))
}

impl<S: Socket> WriteCoalescer<S> {
    /// Runs the future `connection` to completion. After each poll of the future, sends the bytes that the future
    /// wrote to the [`CoalescingSocket`] during that poll.
    pub async fn run<F: Future>(&self, connection: Pin<&mut F>) -> F::Output {
        self.run_expecting(connection, || false).await
    }

    /// Like [`Self::run`], but if `expects_more` returns true, yields to other ready tasks and polls once
    /// more before sending.
    pub(crate) async fn run_expecting<F: Future>(
        &self,
        mut connection: Pin<&mut F>,
        expects_more: impl Fn() -> bool,
    ) -> F::Output {
        let mut is_deferred = false;
        poll_fn(|context| {
            let polled = connection.as_mut().poll(context);
            is_deferred = expects_more() && !is_deferred && polled.is_pending();
            if is_deferred {
                context.waker().wake_by_ref();
                return polled;
            }
            let mut shared = self.0.locked();
            if let Poll::Ready(Err(error)) = shared.poll_send(context) {
                shared.failed = Some(error);
                context.waker().wake_by_ref();
            }
            polled
        })
        .await
    }
}

impl<S: Socket> WriteBuffer<S> {
    /// Sends the buffer. On an error the unsent bytes are dropped, because the connection is broken.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.bytes.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(context, &self.bytes)) {
                Ok(sent) if sent > 0 => self.bytes.advance(sent),
                failed => {
                    self.bytes = BytesMut::new();
                    return Poll::Ready(failed.and(Err(io::ErrorKind::WriteZero.into())));
                }
            }
        }
        self.bytes = BytesMut::new();
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_write(&mut self, context: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if let Some(error) = self.failed.take() {
            return Poll::Ready(Err(error));
        }
        let count = slices.iter().map(|slice| slice.len()).sum::<usize>();
        while self.bytes.len() + count > BUFFER_BYTES_MAX {
            let buffered = self.bytes.len();
            let all = [&[IoSlice::new(&self.bytes)], slices].concat();
            let sent = ready!(Pin::new(&mut self.socket).poll_write_vectored(context, &all))?;
            self.bytes.advance(sent.min(buffered));
            if sent == 0 || sent > buffered {
                return Poll::Ready(Ok(sent.saturating_sub(buffered)));
            }
        }
        // Growing the buffer would copy it again.
        if self.bytes.capacity() == 0 {
            self.bytes.reserve(BUFFER_BYTES_MAX);
        }
        slices.iter().for_each(|slice| self.bytes.extend_from_slice(slice));
        Poll::Ready(Ok(count))
    }
}

impl<S: Socket> AsyncRead for CoalescingSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut shared = self.0.locked();
        match shared.failed.take() {
            Some(error) => Poll::Ready(Err(error)),
            None => Pin::new(&mut shared.socket).poll_read(context, buffer),
        }
    }
}

impl<S: Socket> AsyncWrite for CoalescingSocket<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.locked().poll_write(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.locked().poll_write(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing, because the buffer is sent at the end of the poll.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.0.locked();
        ready!(shared.poll_send(context))?;
        Pin::new(&mut shared.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, join};
    use tokio_util::io::InspectWriter;

    use super::*;

    #[tokio::test]
    async fn writes_of_one_poll_are_coalesced() {
        let (near, mut far) = duplex(1_000);
        let written = Arc::new(Mutex::new(Vec::new()));
        let pieces = written.clone();
        let near = InspectWriter::new(near, move |piece| pieces.lock().unwrap().push(piece.to_vec()));
        let (mut socket, coalescer) = coalesce_writes(near);
        let connection = pin!(async move {
            for part in ["data ", "and ", "trailers"] {
                socket.write_all(part.as_bytes()).await.expect("room");
                socket.flush().await.expect("room");
            }
            socket.read_u8().await.expect("an answer")
        });
        let caller = async {
            let mut piece = [0; 17];
            far.read_exact(&mut piece).await.expect("it is sent while the connection waits");
            far.write_u8(7).await.expect("room");
        };
        let (response, ()) = tokio::join!(coalescer.run(connection), caller);
        assert_eq!((response, &written.lock().unwrap()[..]), (7, &[b"data and trailers".to_vec()][..]));
    }

    #[tokio::test]
    async fn buffered_bytes_and_a_large_write_share_one_call() {
        let (near, mut far) = duplex(4 * BUFFER_BYTES_MAX);
        let (sizes, written) = std::sync::mpsc::channel();
        // The callback runs for each slice, but only after the call, so its first read returns all slices.
        let near = InspectWriter::new(near, move |_| {
            let mut buffer = vec![0; 4 * BUFFER_BYTES_MAX];
            if let Some(size) = far.read(&mut buffer).now_or_never() {
                sizes.send(size.unwrap()).unwrap();
            }
        });
        let (mut socket, _coalescer) = coalesce_writes(near);
        socket.write_all(b"head").await.expect("room");
        socket.write_all(&vec![7; 2 * BUFFER_BYTES_MAX]).await.expect("room");
        assert_eq!(Vec::from_iter(written.try_iter()), [4 + 2 * BUFFER_BYTES_MAX]);
    }

    #[tokio::test]
    async fn send_is_deferred_only_once() {
        let (near, mut far) = duplex(1_000);
        let (mut socket, coalescer) = coalesce_writes(near);
        let connection = pin!(async move {
            socket.write_u8(7).await.expect("room");
            std::future::pending::<()>().await;
        });
        let mut running = pin!(coalescer.run_expecting(connection, || true));
        for arrived in [None, Some(7)] {
            assert_eq!(running.as_mut().now_or_never(), None);
            assert_eq!(far.read_u8().now_or_never().map(Result::unwrap), arrived);
        }
    }

    #[tokio::test]
    async fn mixed_sizes_keep_their_order() {
        let (near, mut far) = duplex(1_000);
        let (mut socket, coalescer) = coalesce_writes(near);
        let parts = [10, BUFFER_BYTES_MAX, 7, 3 * BUFFER_BYTES_MAX, 1, BUFFER_BYTES_MAX - 1, 2];
        let parts: Vec<Vec<u8>> = (0_u8..).zip(parts).map(|(byte, length)| vec![byte; length]).collect();
        let sent = parts.concat();
        let connection = pin!(async move {
            for part in parts {
                socket.write_all(&part).await.expect("the peer reads");
                socket.flush().await.expect("the peer reads");
            }
            socket.shutdown().await.expect("the peer reads");
        });
        let mut got = Vec::new();
        let ((), read) = tokio::join!(coalescer.run(connection), far.read_to_end(&mut got));
        assert_eq!((read.expect("it is whole"), got == sent), (sent.len(), true));
    }

    #[tokio::test]
    async fn send_error_reaches_the_connection() {
        let ((reader, _silent), (writer, closed)) = (duplex(1_000), duplex(1_000));
        drop(closed);
        let (mut socket, coalescer) = coalesce_writes(join(reader, writer));
        let connection = pin!(async move {
            socket.write_all(b"lost").await.expect("the write is only buffered");
            socket.read_u8().await.map_err(|error| error.kind())
        });
        assert_eq!(coalescer.run(connection).await, Err(io::ErrorKind::BrokenPipe));
    }
}
