//! Reads the requests of a PushStream.
//!
//! The chunks of a large payload are forwarded to the primary as they arrive, and the record is appended after the last
//! one. The record determines the message's position in the order.

mod requests;

use std::pin::pin;

use futures::future::OptionFuture;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use trunkline_api::Status;
use trunkline_api::status::invalid;
use trunkline_api::v1::{AckLevel, LargeMessage, Message, PayloadChunk, PushStreamRequest};
use trunkline_frontend::topics::TopicInfo;
use trunkline_rpc::Receiver;
use trunkline_types::TopicName;
use trunkline_types::limits::{PAYLOAD_IDLE_MAX, UPLOAD_CHUNKS_AHEAD};

use self::requests::Requests;
use super::access::StreamAccess;
use super::intake::Intake;
use super::pauses::Interruption;
use super::submitter::Submission;
use crate::admission::content::Content;
use crate::admission::destination::{Destination, Target};
use crate::admission::form::{Form, RequestStarts};
use crate::admission::payer::Payer;
use crate::context::PushContext;
use crate::error::PushError;
use crate::request::partitions::Chooser;
use crate::request::spans::SendSpans;
use crate::request::{tombstones, validate};
use crate::stores::primary::Primary;
use crate::stores::upload::ClientUpload;

/// Reads the requests of one PushStream. A method that returns an error ends the stream.
pub(super) struct Reader<'a> {
    ctx: &'a PushContext,
    access: &'a StreamAccess<'a>,
    spans: &'a SendSpans<'a>,
    intake: Intake<'a>,
    /// The topic and the ack level stay in effect until a request changes them.
    topic: Option<TopicName>,
    level: AckLevel,
    chunks: Chunks<'a>,
    /// The topic of the previous request.
    last_topic: Option<TopicInfo>,
    /// Whether a message in flight may be in another partition than its key would choose now.
    may_have_moved_keys: bool,
}

/// The destination of arriving chunks.
enum Chunks<'a> {
    /// No large message is open, so a chunk is a protocol error.
    Unexpected,
    /// The large message has been rejected, so its remaining chunks are dropped.
    Dropped,
    Uploading(Box<ActiveUpload<'a>>),
}

/// A large message whose chunks are being forwarded.
struct ActiveUpload<'a> {
    submission: Submission<'a>,
    primary: Primary,
    upload: ClientUpload,
    /// The upload is abandoned if no chunk arrives by this time.
    idle_deadline: Instant,
}

impl<'a> Reader<'a> {
    pub(super) fn new(
        ctx: &'a PushContext,
        access: &'a StreamAccess<'a>,
        spans: &'a SendSpans<'a>,
        intake: Intake<'a>,
    ) -> Self {
        let (level, chunks) = (AckLevel::Unspecified, Chunks::Unexpected);
        Self {
            ctx,
            access,
            spans,
            intake,
            topic: None,
            level,
            chunks,
            last_topic: None,
            may_have_moved_keys: false,
        }
    }

    pub(super) async fn run(mut self, requests: Receiver<PushStreamRequest>, broken: &CancellationToken) {
        let access = self.access;
        // A revocation interrupts every wait of the reader. Messages that it has not submitted yet are dropped.
        let ended = tokio::select! {
            biased;
            denied = access.revoked() => Err(PushError::from(denied)),
            ended = self.read_all(Requests::new(requests), broken) => ended,
        };
        // If the server ends the stream, the client is not to blame for the missing chunks.
        match &ended {
            Err(cause) if cause.stops_stream() => {}
            Err(PushError::OrderNotKept { .. }) => self.abandon_upload(&PushError::RejectedToKeepOrder).await,
            Err(PushError::StreamDrained { .. }) => self.abandon_upload(&PushError::Draining).await,
            _ => self.abandon_upload(&PushError::PayloadNotSent).await,
        }
        self.intake.end(ended).await;
    }

    async fn read_all(
        &mut self,
        mut requests: Requests,
        broken: &CancellationToken,
    ) -> Result<(), PushError> {
        let mut interrupted = pin!(Interruption::wait(self.ctx, broken));
        loop {
            let idle_timer = match &self.chunks {
                Chunks::Uploading(active) => Some(sleep_until(active.idle_deadline)),
                Chunks::Unexpected | Chunks::Dropped => None,
            };
            tokio::select! {
                biased;
                interruption = &mut interrupted => return Err(interruption.into_error(self.intake.next_index())),
                request = requests.next() => match request.map_err(PushError::ClientStream)? {
                    Some(request) => self.on_request(request, &mut requests).await?,
                    None => return Ok(()),
                },
                Some(()) = OptionFuture::from(idle_timer) => self.abandon_upload(&PushError::PayloadNotSent).await,
            }
        }
    }

    async fn on_request(
        &mut self,
        mut request: PushStreamRequest,
        following: &mut Requests,
    ) -> Result<(), PushError> {
        let starts = match self.last_topic.map(|topic| topic.partitions).filter(|count| count.get() > 1) {
            Some(partitions) => {
                following.join_waiting(&mut request, partitions, self.intake.submitter().window()).await
            }
            None => RequestStarts::default(),
        };
        let has_messages = !request.messages.is_empty() || request.batch.is_some() || request.large.is_some();
        if let Some(chunk) = request.chunk {
            if has_messages {
                let problem = "cannot be in the same request as messages, batch or large";
                return Err(PushError::Invalid(invalid("chunk", problem)));
            }
            return self.on_chunk(chunk).await;
        }
        let target = self.apply_settings(&request).map_err(PushError::Invalid)?;
        self.access.caller().trace.set_names(target.name.as_str(), "");
        self.access.check(&target.name)?;
        if !has_messages {
            // A request without messages creates its topic too. It has no result that could report a failure.
            return self.find_destination(&target).await.map(drop);
        }
        self.abandon_upload(&PushError::PayloadNotSent).await;
        self.chunks = if request.large.is_some() { Chunks::Dropped } else { Chunks::Unexpected };
        validate::one_form(&request.messages, request.batch.as_ref()).map_err(PushError::Invalid)?;
        validate::batch(&request.messages).map_err(PushError::Invalid)?;
        self.spans.start(&target.name, self.intake.next_index(), &mut request.messages);
        if let Some(batch) = request.batch {
            self.on_small(&target, Form::Encoded(batch)).await?;
        } else if !request.messages.is_empty() {
            self.on_small(&target, Form::SeparateMessages(request.messages, starts)).await?;
        }
        match request.large {
            Some(large) => self.on_large(&target, large).await,
            None => Ok(()),
        }
    }

    /// Updates the stream's topic and ack level. Returns the topic of `request`.
    fn apply_settings(&mut self, request: &PushStreamRequest) -> Result<Target, Status> {
        let level = validate::ack_level(request.ack_level)?;
        if level != AckLevel::Unspecified {
            self.level = level;
        }
        if !request.topic.is_empty() {
            self.topic = Some(validate::topic(request.topic.clone())?);
        }
        let Some(name) = self.topic.clone() else {
            return Err(invalid("topic", "must not be empty in a stream's first request"));
        };
        Ok(Target {
            name,
            require_topic: request.require_topic,
            partition_max: partition_max(request),
            assumed_partitions: request.assumed_partitions,
            resend_of: validate::resend_of(&request.resend_of)?,
        })
    }

    /// See [`Intake::find_destination`].
    async fn find_destination(
        &mut self,
        target: &Target,
    ) -> Result<Result<Destination, PushError>, PushError> {
        let previous = self.last_topic.map(|topic| topic.id);
        let found = self.intake.find_destination(target, self.level, previous).await?;
        if let Ok(destination) = &found {
            let last = self.last_topic.replace(destination.topic);
            self.may_have_moved_keys |= last.is_some_and(|last| last != destination.topic);
        }
        Ok(found)
    }

    /// Waits for the rate quota, and admits a push. Returns `None` if its messages were rejected, and the stream continues.
    async fn admit(&mut self, target: &Target, form: Form) -> Result<Option<Submission<'a>>, PushError> {
        let (ctx, level, is_encoded) = (self.ctx, self.level, matches!(form, Form::Encoded(_)));
        let payer = Payer::of_stream(ctx, self.access.caller());
        let (destination, charge) = loop {
            self.intake.wait_for_rate().await?;
            let found = self.find_destination(target).await?;
            match found.and_then(|destination| Ok((destination, form.charge(payer, &ctx.options)?))) {
                Ok(charged) => break charged,
                // Another call has used the rate in the meantime.
                Err(PushError::OverQuota(_)) => {}
                Err(error) => {
                    self.intake.reject_next(form.count()?, is_encoded, level, &error).await;
                    return Ok(None);
                }
            }
        };
        form.check_batch_partition(Chooser::new(ctx, &destination.topic))?;
        self.await_moved_keys(&form, &destination.topic).await;
        let is_separate = matches!(form, Form::SeparateMessages(..));
        // An invalid batch ends the stream, because the number of its messages is unknown.
        let content = Content::new(form, charge, self.intake.next_index(), &ctx.options)?;
        let count = content.count() as u64;
        match self.intake.admit(destination, content, count).await {
            Ok(submission) => Ok(Some(submission)),
            Err(error @ PushError::Invalid(_)) if !is_separate => {
                self.intake.reject_next(count, is_encoded, level, &error).await;
                Ok(None)
            }
            Err(error @ (PushError::OrderNotKept { .. } | PushError::StreamDrained { .. })) => Err(error),
            Err(cause) => Err(self.intake.submitter().stopped_by(cause)),
        }
    }

    /// Before a tombstone, waits for the earlier messages that may be in another partition than their key would choose. The
    /// search for the key's values finds only messages that have IDs.
    async fn await_moved_keys(&mut self, form: &Form, topic: &TopicInfo) {
        match form {
            Form::SeparateMessages(messages, _) if topic.is_compacted && topic.partitions.get() > 1 => {
                if tombstones::need_search(topic, messages) && std::mem::take(&mut self.may_have_moved_keys) {
                    self.intake.submitter().wait_until_idle().await;
                }
                let chooser = Chooser::new(self.ctx, topic);
                self.may_have_moved_keys |= messages.iter().any(|message| chooser.is_overridden(message));
            }
            Form::Encoded(_) => self.may_have_moved_keys = true,
            _ => {}
        }
    }

    /// Sends messages or an encoded batch.
    async fn on_small(&mut self, target: &Target, form: Form) -> Result<(), PushError> {
        let Some(submission) = self.admit(target, form).await? else { return Ok(()) };
        self.intake.submitter().send_small(submission).await
    }

    /// Admits a large message before any of its chunks is read, and opens its upload.
    async fn on_large(&mut self, target: &Target, mut large: LargeMessage) -> Result<(), PushError> {
        if let Some(message) = &mut large.message {
            self.spans.start(&target.name, self.intake.next_index(), std::slice::from_mut(message));
        }
        let (payload_bytes, is_delayed) =
            (large.payload_bytes, large.message.as_ref().is_some_and(Message::is_delayed));
        let Some(mut submission) = self.admit(target, Form::Large(Box::new(large))).await? else {
            return Ok(());
        };
        // Only a few chunks are in memory at a time, so only their size is reserved.
        submission.admitted.size.bytes =
            self.ctx.options.chunk_bytes() as usize * UPLOAD_CHUNKS_AHEAD as usize;
        let opened = self.intake.submitter().open_upload(&mut submission, payload_bytes, is_delayed).await;
        match opened {
            Ok((primary, upload)) => {
                let idle_deadline = Instant::now() + PAYLOAD_IDLE_MAX;
                self.chunks =
                    Chunks::Uploading(Box::new(ActiveUpload { submission, primary, upload, idle_deadline }));
            }
            Err(error) if error.stops_stream() => return Err(error),
            Err(error) => self.intake.submitter().reject(submission, &error).await,
        }
        Ok(())
    }

    async fn on_chunk(&mut self, chunk: PayloadChunk) -> Result<(), PushError> {
        let mut active = match std::mem::replace(&mut self.chunks, Chunks::Dropped) {
            Chunks::Unexpected => return Err(PushError::Invalid(invalid("chunk", "belongs to no message"))),
            Chunks::Dropped => return Ok(()),
            Chunks::Uploading(active) => active,
        };
        self.access.check(active.submission.admitted.destination.name())?;
        let bytes = chunk.data.len() as u64;
        let sent = active.upload.send(chunk).await;
        if let Err(error) = sent {
            self.intake.submitter().reject(active.submission, &error).await;
            return Ok(());
        }
        active.submission.admitted.record_chunk(bytes);
        if active.upload.is_sent() {
            self.chunks = Chunks::Unexpected;
            let ActiveUpload { submission, primary, upload, .. } = *active;
            return self.intake.finish_upload(submission, primary, upload).await;
        }
        active.idle_deadline = Instant::now() + PAYLOAD_IDLE_MAX;
        self.chunks = Chunks::Uploading(active);
        Ok(())
    }

    /// Rejects the open large message, if any, with `error`. Its remaining chunks are dropped.
    async fn abandon_upload(&mut self, error: &PushError) {
        match std::mem::replace(&mut self.chunks, Chunks::Dropped) {
            Chunks::Uploading(active) => self.intake.submitter().reject(active.submission, error).await,
            other => self.chunks = other,
        }
    }
}

/// Returns the highest partition that a request names.
fn partition_max(request: &PushStreamRequest) -> Option<u32> {
    let large = request.large.as_ref().and_then(|large| large.message.as_ref());
    let of_messages = request.messages.iter().chain(large).filter_map(|message| message.partition);
    of_messages.chain(request.batch.as_ref().and_then(|batch| batch.partition)).max()
}
