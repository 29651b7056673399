//! Moves an accepted socket to the thread that serves its connection.
//!
//! Tokio registers a socket with the runtime that has accepted it. That thread would then receive the events of all
//! connections, and would have to wake another thread for each.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// A socket that registers with the runtime of the task that first uses it.
pub(super) struct UnregisteredSocket {
    unused: Option<std::net::TcpStream>,
    registered: Option<TcpStream>,
}

impl UnregisteredSocket {
    pub(super) fn new(stream: TcpStream) -> io::Result<Self> {
        Ok(Self { unused: Some(stream.into_std()?), registered: None })
    }

    fn stream(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        if let Some(unused) = self.unused.take() {
            self.registered = Some(TcpStream::from_std(unused)?);
        }
        self.registered.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl AsyncRead for UnregisteredSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().stream()?.poll_read(context, buffer)
    }
}

impl AsyncWrite for UnregisteredSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().stream()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().stream()?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream()?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream()?.poll_shutdown(context)
    }
}
