//! The byte streams below HTTP/2: TCP sockets, or their replacement in a simulation.

use std::fmt;
use std::io;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

/// An ordered, bidirectional byte stream.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Socket for S {}

/// Opens outgoing connections.
pub trait Dial: fmt::Debug + Send + Sync + 'static {
    /// Connects to `address`. The future may never resolve, so the caller must apply a timeout.
    ///
    /// # Errors
    /// Returns the I/O error of a failed attempt.
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>>;
}

/// Accepts incoming connections.
pub trait Accept: Send + 'static {
    /// Waits for the next connection.
    ///
    /// # Errors
    /// Returns the I/O error of a failed accept. The listener pauses and tries again.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>>;

    /// Returns how many accepted connections the whole process may keep open; `None` if they need no file descriptors.
    fn connections_max(&self) -> Option<usize> {
        None
    }
}
