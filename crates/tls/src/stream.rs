//! The socket below rustls, and the accepting side of a connection.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, mem};

use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// Maximum size of one read from the socket.
const READ_BYTES: usize = 64 * 1024;

/// Maximum size of the encrypted bytes that wait for the socket. With the default of 64 KiB, the largest HTTP/2 frame
/// would need two writes.
pub(crate) const SEND_BUFFER_BYTES: usize = 80 * 1024;

/// Maximum time for which a connection stays open after a failed handshake.
const LINGER: Duration = Duration::from_secs(1);

thread_local! {
    /// The buffer for the thread's next read. A socket keeps it only while it contains unread bytes.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A socket wrapper that reads up to 64 KiB with one system call, because rustls requests only 4 KiB at a time.
///
/// An idle connection holds no buffer. Writes go directly to the socket.
pub struct ReadAhead<S> {
    socket: S,
    buffer: Vec<u8>,
    unread: Range<usize>,
}

impl<S: AsyncRead + Unpin> ReadAhead<S> {
    /// Wraps `socket`.
    pub fn new(socket: S) -> Self {
        Self { socket, buffer: Vec::new(), unread: 0..0 }
    }

    /// Waits for the next bytes, and returns them without consuming them. They are empty at the end of the stream.
    ///
    /// # Errors
    /// Returns the error of the socket.
    pub async fn peek(&mut self) -> io::Result<&[u8]> {
        poll_fn(|context| self.poll_fill(context)).await?;
        Ok(&self.buffer[self.unread.clone()])
    }

    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            return Poll::Ready(Ok(()));
        }
        self.buffer = SPARE.take();
        self.buffer.resize(READ_BYTES, 0);
        let mut target = ReadBuf::new(&mut self.buffer);
        let polled = Pin::new(&mut self.socket).poll_read(context, &mut target);
        self.unread = 0..target.filled().len();
        self.release_if_empty();
        polled
    }

    fn release_if_empty(&mut self) {
        if self.unread.is_empty() && !self.buffer.is_empty() {
            self.unread = 0..0;
            SPARE.set(mem::take(&mut self.buffer));
        }
    }
}

impl<S> fmt::Debug for ReadAhead<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadAhead").field("unread", &self.unread.len()).finish_non_exhaustive()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        target: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_fill(context))?;
        let count = self.unread.len().min(target.remaining());
        target.put_slice(&self.buffer[self.unread.start..][..count]);
        self.unread.start += count;
        self.release_if_empty();
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

/// Performs the server's side of the handshake. The caller must apply a timeout.
///
/// After a failure, waits up to one second for the client to close the connection. Closing a socket with unread bytes
/// would reset the connection, and the client could lose the alert that gives the reason.
///
/// # Errors
/// Returns the error of the socket or of the handshake. [`explain_accept`](crate::explain_accept) describes it.
pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    config: Arc<ServerConfig>,
    socket: ReadAhead<S>,
) -> io::Result<TlsStream<ReadAhead<S>>> {
    match TlsAcceptor::from(config).accept(socket).into_fallible().await {
        Ok(mut stream) => {
            stream.get_mut().1.set_buffer_limit(Some(SEND_BUFFER_BYTES));
            Ok(stream)
        }
        Err((error, ReadAhead { mut socket, .. })) => {
            let drain = async {
                socket.shutdown().await?;
                tokio::io::copy(&mut socket.take(READ_BYTES as u64), &mut tokio::io::sink()).await
            };
            let _ = tokio::time::timeout(LINGER, drain).await;
            Err(error)
        }
    }
}
