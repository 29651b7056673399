//! Intercepts and modifies a node's requests and responses, to make a correct service behave like a buggy
//! one.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use trunkline_api::v1::{Compression, SubscriptionOptions};
use trunkline_api::{Message, Status};
use trunkline_rpc::{Handler, RawMessage, Router};
use trunkline_types::TopicId;
use trunkline_wire::convert::StoredMessage;
use trunkline_wire::internal::{
    AppendRequest, SelectedBatch, StoredBatch, StoredSubscription, store_service,
};

const QUEUE_MAX: usize = 64;

/// Locks an interceptor's state, even if a node panicked while holding the lock.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

type Frames = BoxStream<'static, Result<RawMessage, Status>>;

/// An interceptor for a node's incoming calls and streams. The default methods change nothing.
pub trait Tamper: Send + Sync + 'static {
    /// Modifies a unary request before the handler sees it.
    fn request(&self, _path: &'static str, request: Bytes) -> Bytes {
        request
    }

    /// Modifies the result of a unary call.
    fn response(
        &self,
        _path: &'static str,
        _request: &Bytes,
        result: Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        result
    }

    /// Returns the interceptor for a new stream, or `None` to leave the stream unchanged.
    fn stream(&self, _path: &'static str) -> Option<Box<dyn TamperStream>> {
        None
    }
}

/// An interceptor for the frames of one stream.
pub trait TamperStream: Send + 'static {
    /// Modifies a request before the handler sees it.
    fn request(&mut self, frame: Bytes) -> Bytes {
        frame
    }

    /// Modifies a response before it is sent.
    fn response(&mut self, frame: Bytes) -> Bytes {
        frame
    }

    /// Returns the delay added to each response.
    fn response_delay(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns the delay added to each request.
    fn request_delay(&self) -> Duration {
        Duration::ZERO
    }
}

/// Decodes a message, applies `change` and encodes it again. Returns `bytes` unchanged if decoding fails.
pub fn edit<M: Message + Default>(bytes: Bytes, change: impl FnOnce(&mut M)) -> Bytes {
    let Ok(mut message) = M::decode(bytes.clone()) else { return bytes };
    assert!(message.encoded_len() == bytes.len(), "the frame was decoded as the wrong message type");
    change(&mut message);
    message.encode_to_vec().into()
}

/// Returns an interceptor that applies `change` to each successful response of the unary method at `path`.
pub fn edits_responses<M: Message + Default + 'static>(
    path: &'static str,
    change: impl Fn(&mut M) + Send + Sync + 'static,
) -> Arc<dyn Tamper> {
    Arc::new(EditsResponses { path, change: move |body: Bytes| edit::<M>(body, &change) })
}

struct EditsResponses<F> {
    path: &'static str,
    change: F,
}

impl<F: Fn(Bytes) -> Bytes + Send + Sync + 'static> Tamper for EditsResponses<F> {
    fn response(
        &self,
        path: &'static str,
        _: &Bytes,
        result: Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        if path == self.path { result.map(&self.change) } else { result }
    }
}

/// Returns an interceptor that applies `change` to each request of the unary method at `path`.
pub fn edits_unary_requests<M: Message + Default + 'static>(
    path: &'static str,
    change: impl Fn(&mut M) + Send + Sync + 'static,
) -> Arc<dyn Tamper> {
    Arc::new(EditsUnaryRequests { path, change: move |body: Bytes| edit::<M>(body, &change) })
}

struct EditsUnaryRequests<F> {
    path: &'static str,
    change: F,
}

impl<F: Fn(Bytes) -> Bytes + Send + Sync + 'static> Tamper for EditsUnaryRequests<F> {
    fn request(&self, path: &'static str, request: Bytes) -> Bytes {
        if path == self.path { (self.change)(request) } else { request }
    }
}

/// Returns an interceptor that applies `change` to the messages of each batch on its way to a store.
pub fn edits_appended(
    change: impl Fn(&mut [StoredMessage]) + Copy + Send + Sync + 'static,
) -> Arc<dyn Tamper> {
    Arc::new(EditsAppended(change))
}

struct EditsAppended<F>(F);

impl<F: Fn(&mut [StoredMessage]) + Copy + Send + Sync + 'static> Tamper for EditsAppended<F> {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == store_service::APPEND.path()).then(|| Box::new(Self(self.0)) as Box<dyn TamperStream>)
    }
}

impl<F: Fn(&mut [StoredMessage]) + Send + 'static> TamperStream for EditsAppended<F> {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |request: &mut AppendRequest| {
            for batch in request.batches.iter_mut().filter_map(|tagged| tagged.batch.as_mut()) {
                let original = SelectedBatch::whole(batch.clone()).messages().expect("a server encoded it");
                let mut messages = original.clone();
                (self.0)(&mut messages);
                // Encoding can change the checksum, which the receipts contain.
                if messages != original {
                    *batch =
                        StoredBatch::encode(TopicId(batch.topic_id), &messages, Compression::Unspecified);
                }
            }
        })
    }
}

/// Applies `change` to the options of `stored`.
pub fn edit_options(stored: &mut StoredSubscription, change: impl FnOnce(&mut SubscriptionOptions)) {
    let mut options = stored.options.take().unwrap_or_default().into_known();
    change(&mut options);
    stored.options = Some(options.into());
}

type Shared = Arc<Mutex<Box<dyn TamperStream>>>;

#[derive(Clone, Copy, Debug)]
enum Direction {
    Requests,
    Responses,
}

struct InterceptedFrames {
    frames: Frames,
    tamper: Shared,
    direction: Direction,
    delay: Duration,
    waiting: VecDeque<(Instant, Result<RawMessage, Status>)>,
    ended: bool,
}

/// Modifies and delays the frames of one direction according to `tamper`.
fn intercept_frames(frames: Frames, tamper: &Shared, direction: Direction) -> Frames {
    let delay = {
        let tamper = lock(tamper);
        match direction {
            Direction::Requests => tamper.request_delay(),
            Direction::Responses => tamper.response_delay(),
        }
    };
    let waiting = VecDeque::new();
    let state = InterceptedFrames { frames, tamper: tamper.clone(), direction, delay, waiting, ended: false };
    stream::unfold(state, |mut state| async move { state.next().await.map(|frame| (frame, state)) }).boxed()
}

impl InterceptedFrames {
    async fn next(&mut self) -> Option<Result<RawMessage, Status>> {
        loop {
            let due = self.waiting.front().map(|(due, _)| *due);
            if due.is_none() && self.ended {
                return None;
            }
            if due.is_some_and(|due| due <= Instant::now()) {
                return self.waiting.pop_front().map(|(_, frame)| frame);
            }
            let timer = async move {
                match due {
                    Some(due) => sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                frame = self.frames.next(), if !self.ended => match frame {
                    Some(frame) => {
                        let frame = frame.map(|frame| RawMessage::from(self.modify(frame.into_bytes())));
                        self.waiting.push_back((Instant::now() + self.delay, frame));
                    }
                    None => self.ended = true,
                },
                () = timer => {}
            }
        }
    }

    fn modify(&self, frame: Bytes) -> Bytes {
        let mut tamper = lock(&self.tamper);
        match self.direction {
            Direction::Requests => tamper.request(frame),
            Direction::Responses => tamper.response(frame),
        }
    }
}

/// Returns the frames that arrive at `receiver`, as a stream.
pub fn received(receiver: mpsc::Receiver<RawMessage>) -> Frames {
    stream::unfold(receiver, |mut receiver| async move {
        receiver.recv().await.map(|frame| (Ok(frame), receiver))
    })
    .boxed()
}

/// Wraps every handler of `router` with `tamper`.
pub fn intercept(router: Router, tamper: &Arc<dyn Tamper>) -> Router {
    router.map(|path, handler| match handler {
        Handler::Unary(handler) => {
            let tamper = tamper.clone();
            Handler::Unary(Arc::new(move |context, request: RawMessage| {
                let (tamper, request) = (tamper.clone(), tamper.request(path, request.into_bytes()));
                let response = handler(context, request.clone().into());
                Box::pin(async move {
                    let response = response.await.map(RawMessage::into_bytes);
                    tamper.response(path, &request, response).map(RawMessage::from)
                })
            }))
        }
        Handler::Streaming(handler) => {
            let tamper = tamper.clone();
            Handler::Streaming(Arc::new(move |context, requests, responder| {
                let Some(tamper) = tamper.stream(path) else { return handler(context, requests, responder) };
                let tamper: Shared = Arc::new(Mutex::new(tamper));
                let (sender, responses) = mpsc::channel(QUEUE_MAX);
                let handled =
                    handler(context, intercept_frames(requests, &tamper, Direction::Requests), sender);
                let mut responses = intercept_frames(received(responses), &tamper, Direction::Responses);
                let pump = async move {
                    while let Some(Ok(frame)) = responses.next().await {
                        if responder.send(frame).await.is_err() {
                            return;
                        }
                    }
                };
                join(handled, pump).map(|(outcome, ())| outcome).boxed()
            }))
        }
    })
}
