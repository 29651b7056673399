//! Counts the data that a client sends on a stream while the handler is not reading.
//!
//! h2 buffers up to one receive window per stream, and hyper does not report how much of it is in use. So a task moves
//! the data into a short queue, where its exact size is counted. When that queue is full, the task reserves a whole
//! window and stops reading, which slows the client down. If a reservation fails, the stream ends with `OVERLOADED`.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::poll_immediate;
use tokio::sync::{Semaphore, mpsc};
use trunkline_api::Status;
use trunkline_channel::http2::FRAME_SIZE;
use trunkline_rpc::budget::counted;
use trunkline_types::limits::CLIENT_STREAM_WINDOW_BYTES;

use crate::admission::Call;
use crate::listener::request_body::RequestBody;

const QUEUE_BYTES: u32 = 4 * FRAME_SIZE;
/// The memory of a queued frame, apart from its data.
const FRAME_OVERHEAD_BYTES: u32 = 256;
/// A smaller frame is copied, because it would keep the connection's whole read buffer allocated. That buffer has about the size
/// of the largest frame.
const UNCOPIED_BYTES_MIN: usize = FRAME_SIZE as usize / 2;

type Frames = mpsc::Sender<Result<Bytes, Status>>;

/// Starts to read `body`, and returns its data.
pub(super) fn start(call: &Call, mut body: RequestBody) -> mpsc::Receiver<Result<Bytes, Status>> {
    // The limit in bytes is reached first, so sending never waits. One more slot is for the error.
    let (frames, receiver) = mpsc::channel((QUEUE_BYTES / FRAME_OVERHEAD_BYTES) as usize + 1);
    let (process, call) = (call.connection().process(), call.clone());
    process.spawn("read ahead", async move {
        let outcome = tokio::select! {
            biased;
            () = frames.closed() => Ok(()),
            outcome = forward(&call, &mut body, &frames) => outcome,
        };
        if let Err(overloaded) = outcome {
            let _ = frames.try_send(Err(overloaded));
        }
    });
    receiver
}

/// Moves data from `body` to `frames` until the body ends or the budget is used up.
async fn forward(call: &Call, body: &mut RequestBody, frames: &Frames) -> Result<(), Status> {
    let queue = Arc::new(Semaphore::new(QUEUE_BYTES as usize));
    let mut window = None;
    loop {
        let frame = match poll_immediate(body.frame()).await {
            Some(frame) => frame,
            None => {
                // h2 holds no more data of this stream.
                window = None;
                body.frame().await
            }
        };
        let Some(Ok(frame)) = frame else { return Ok(()) };
        let Ok(frame) = frame.into_data() else { continue };
        // A frame of HTTP/1.1 can be larger than the queue.
        for data in frame.chunks(FRAME_SIZE as usize) {
            let bytes = u32::try_from(data.len()).expect("at most FRAME_SIZE") + FRAME_OVERHEAD_BYTES;
            let reservation = call.reserve_unread(bytes as usize)?;
            if window.is_none() && queue.available_permits() < bytes as usize {
                window = Some(call.reserve_unread(CLIENT_STREAM_WINDOW_BYTES as usize)?);
            }
            let permit =
                queue.clone().acquire_many_owned(bytes).await.expect("the semaphore is never closed");
            let is_small = data.len() < UNCOPIED_BYTES_MIN;
            let data = if is_small { Bytes::copy_from_slice(data) } else { frame.slice_ref(data) };
            let _ = frames.try_send(Ok(counted(data, (reservation, permit))));
        }
    }
}
