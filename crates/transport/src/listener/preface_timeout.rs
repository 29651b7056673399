//! Times out accepted connections that do not send their first bytes.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use trunkline_channel::Socket;
use trunkline_types::limits::LISTENER_FIRST_BYTES_TIMEOUT;

/// Length of the HTTP/2 preface. Keepalive pings cannot detect a dead client until it has arrived.
pub(super) const PREFACE_BYTES: usize = 24;

/// A socket whose reads fail if the first bytes do not arrive in time.
pub(super) struct PrefaceTimeout {
    socket: Box<dyn Socket>,
    missing_bytes: usize,
    deadline: Option<Pin<Box<Sleep>>>,
}

impl PrefaceTimeout {
    pub(super) fn new(socket: Box<dyn Socket>, missing_bytes: usize) -> Self {
        Self { socket, missing_bytes, deadline: Some(Box::pin(sleep(LISTENER_FIRST_BYTES_TIMEOUT))) }
    }
}

impl AsyncRead for PrefaceTimeout {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.socket).poll_read(context, buffer);
        let Some(deadline) = &mut self.deadline else { return polled };
        if polled.is_pending() && deadline.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        self.missing_bytes = self.missing_bytes.saturating_sub(buffer.filled().len() - before);
        if self.missing_bytes == 0 {
            self.deadline = None;
        }
        polled
    }
}

impl AsyncWrite for PrefaceTimeout {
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
        slices: &[io::IoSlice<'_>],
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
