//! The body of a request, which can outlive its call.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Frame, Incoming};
use tokio::sync::oneshot;
use tokio::time::sleep;
use trunkline_rpc::Budget;

use crate::admission::Connection;

/// How long the request side of a finished call stays open.
const LINGER: Duration = Duration::from_secs(5);
/// Calls of one listener that linger at once. Further calls are reset immediately.
const LINGERING_MAX: usize = 16_384;

/// Dropping it reports that a call's response has ended.
pub(super) type Responding = oneshot::Sender<()>;

/// Discards the rest of the requests that the handlers of a client or admin listener no longer read.
///
/// Dropping an unfinished body makes h2 send `RST_STREAM(NO_ERROR)` right after the trailers. HAProxy 2.6 then
/// discards the response that it has not forwarded yet, and the client sees `CANCELLED` instead of the status. curl
/// loses the response too. So the body is kept until the client ends it, or for [`LINGER`] after the call has finished.
#[derive(Clone)]
pub(super) struct Lingering(Budget);

impl Lingering {
    pub(super) fn new() -> Self {
        Self(Budget::new(LINGERING_MAX))
    }
}

/// The frames of one request. If it is dropped before their end, they go to [`Lingering`].
pub(super) struct RequestBody {
    /// The frames, and the signal that the response has ended. `None` after the last frame.
    open: Option<(Incoming, oneshot::Receiver<()>)>,
    lingering: Option<(Lingering, Arc<Connection>)>,
    has_end_stream: bool,
}

impl RequestBody {
    pub(super) fn new(body: Incoming, lingering: Option<(Lingering, Arc<Connection>)>) -> (Self, Responding) {
        let (responding, finished) = oneshot::channel();
        (Self { open: Some((body, finished)), lingering, has_end_stream: false }, responding)
    }

    /// Returns whether the listener is for other nodes.
    pub(super) fn is_from_node(&self) -> bool {
        self.lingering.is_none()
    }

    /// Returns the next frame. Cancel safe.
    pub(super) async fn frame(&mut self) -> Option<hyper::Result<Frame<Bytes>>> {
        let frame = self.open.as_mut()?.0.frame().await;
        if !matches!(frame, Some(Ok(_))) {
            self.has_end_stream = self.open.take().is_some_and(|(body, _)| body.is_end_stream());
        }
        frame
    }

    /// Returns whether an HTTP/2 body has been read up to its `END_STREAM` flag. hyper also reports
    /// `RST_STREAM(NO_ERROR)` as the end of the frames.
    pub(super) fn has_end_stream(&self) -> bool {
        self.has_end_stream
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let unfinished = self.open.take().filter(|(body, _)| !body.is_end_stream());
        let Some((mut body, finished)) = unfinished else { return };
        let Some((Lingering(slots), connection)) = &self.lingering else { return };
        let Some(slot) = slots.try_reserve(connection.owner(), 1) else { return };
        connection.process().spawn("linger", async move {
            let _slot = slot;
            let discard = async { while let Some(Ok(_)) = body.frame().await {} };
            let expired = async {
                let _ = finished.await;
                sleep(LINGER).await;
            };
            tokio::select! {
                biased;
                () = expired => {}
                () = discard => {}
            }
        });
    }
}
