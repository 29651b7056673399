//! Observes the reads of a connection, to detect a silent server, a rejection, and a certificate that is no longer valid.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_tls::{RELOAD_INTERVAL, explain};

use crate::security::ServerNode;
use crate::socket::Socket;

/// The first bytes of a TLS alert record (RFC 8446, section 5.1). No valid HTTP/2 frame starts with them.
const TLS_ALERT: [u8; 2] = [21, 3];

/// The result of the first read from a connection.
#[derive(Debug)]
pub(crate) enum FirstRead {
    /// The server has sent bytes of HTTP/2.
    Data,
    /// The connection ended without any bytes.
    Closed,
    /// TLS has failed, or the server has answered plaintext with a TLS alert. Contains the explanation.
    TlsFailure(String),
}

/// A socket wrapper that reports its reads.
pub(crate) struct MonitoredSocket {
    pub(crate) socket: Box<dyn Socket>,
    pub(crate) first_read: Arc<OnceLock<FirstRead>>,
    /// The time of the last read. Receivers are woken only by the first read.
    pub(crate) last_read: watch::Sender<Option<Instant>>,
    /// The server's certificate and the time of its next check. Every read and write makes a check that is due, so
    /// the check needs no timer.
    pub(crate) server: Option<(Arc<ServerNode>, Instant)>,
}

impl MonitoredSocket {
    /// Fails if a check of the server's certificate is due, and the certificate is no longer valid.
    fn check_certificate(&mut self, now: Instant) -> io::Result<()> {
        if let Some((server, next_check)) = &mut self.server
            && now >= *next_check
        {
            server.check_certificate().inspect_err(|error| {
                tracing::info!(reason = explain(error), "closing a connection to a node");
            })?;
            *next_check = now + RELOAD_INTERVAL;
        }
        Ok(())
    }
}

impl AsyncRead for MonitoredSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.socket).poll_read(context, buffer));
        self.first_read.get_or_init(|| match (&result, &buffer.filled()[start..]) {
            (Err(error), _) => explain(error).map_or(FirstRead::Closed, FirstRead::TlsFailure),
            (Ok(()), []) => FirstRead::Closed,
            (Ok(()), bytes) if bytes.starts_with(&TLS_ALERT) => FirstRead::TlsFailure(
                "the server requires TLS; pass its CA with --ca or TRUNKLINE_CA".to_owned(),
            ),
            (Ok(()), _) => FirstRead::Data,
        });
        result?;
        let now = Instant::now();
        self.last_read.send_if_modified(|last| last.replace(now).is_none());
        self.check_certificate(now).inspect_err(|_| buffer.set_filled(start))?;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MonitoredSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_certificate(Instant::now())?;
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_certificate(Instant::now())?;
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
