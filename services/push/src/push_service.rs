//! Implements `PushService`, and the Kafka gateway's `BatchService`.

use std::sync::Arc;

use trunkline_api::gateway_v1::{PushBatchesRequest, PushBatchesResponse};
use trunkline_api::v1::{
    GetReceiptRequest, GetReceiptResponse, PushRequest, PushResponse, PushStreamRequest, PushStreamResponse,
};
use trunkline_api::{Code, Message as _, Status};
use trunkline_cluster::respond_by;
use trunkline_ports::services::{BatchService, PushService};
use trunkline_rpc::rejections::Fingerprint;
use trunkline_rpc::{
    Audit, Backpressure, CallClass, CallContext, Declaration, Limits, Needs, Receiver, Responder,
};

use crate::context::PushContext;
use crate::error::PushError;
use crate::request::spans::SendSpans;
use crate::{receipt, stream, unary};

/// The bytes at each end of a payload by which a repeated request is recognized.
const SAMPLE_BYTES: usize = 64;

fn fingerprint_of(request: &PushRequest) -> Fingerprint {
    let first = request.messages.first();
    let payload = first.map_or(&[][..], |message| &message.payload[..]);
    let sample = payload.len().min(SAMPLE_BYTES);
    let ends = (&payload[..sample], &payload[payload.len() - sample..]);
    let (sequence, bytes) = (first.map(|message| message.producer_sequence), request.encoded_len());
    Fingerprint::new((&request.topic, ends, sequence, bytes), bytes)
}

/// The handlers of both services. Errors become gRPC statuses here.
#[derive(Debug)]
pub(crate) struct PushHandlers(pub(crate) Arc<PushContext>);

impl PushHandlers {
    fn to_status(&self, error: PushError, spans: &SendSpans<'_>) -> Status {
        // `record_error` decodes the status, which would make each rejection of an overload more expensive.
        let (is_throttled, status) = (matches!(error, PushError::Throttled(_)), error.into());
        if !is_throttled {
            self.0.metrics.record_error(&status);
        }
        spans.fail_remaining(&status);
        status
    }

    /// Returns the error of a unary push. One that reports an overload or a quota can take a while.
    async fn hold_back(&self, status: Status, call: &CallContext, request: Fingerprint) -> Status {
        if status.code() == Code::ResourceExhausted {
            tokio::select! {
                biased;
                () = self.0.rejections.hold(&call.caller, request, call.deadline) => {}
                () = self.0.drain.begun() => {}
            }
        }
        status
    }
}

impl PushService for PushHandlers {
    type Error = Status;

    const PUSH: Declaration<PushRequest> =
        Declaration::new(Limits::new(CallClass::Push, Backpressure::None), Needs::PUSH, Audit::Denials);
    const PUSH_STREAM: Declaration<PushStreamRequest> =
        Declaration::new(Limits::new(CallClass::PushStream, Backpressure::None), Needs::PUSH, Audit::Denials);
    // Clients also use this method as their ping. It must work without the push permission, and during a debt.
    const GET_RECEIPT: Declaration<GetReceiptRequest> =
        Declaration::without_cost(Limits::SHORT, Needs::Handler, Audit::Denials);

    async fn push(&self, call: CallContext, request: PushRequest) -> Result<PushResponse, Status> {
        let _call = self.0.drain.enter()?;
        let spans = SendSpans::new(&self.0.node.traces, &call.caller);
        let fingerprint = fingerprint_of(&request);
        let results =
            match unary::push(&self.0, &call.caller, &spans, request, respond_by(call.deadline)).await {
                Ok(results) => results,
                Err(error) => {
                    return Err(self.hold_back(self.to_status(error, &spans), &call, fingerprint).await);
                }
            };
        spans.finish((0_u64..).zip(&results));
        Ok(PushResponse { results })
    }

    async fn push_stream(
        &self,
        call: CallContext,
        requests: Receiver<PushStreamRequest>,
        responses: Responder<PushStreamResponse>,
    ) -> Result<(), Status> {
        let _call = self.0.drain.enter()?;
        let spans = SendSpans::new(&self.0.node.traces, &call.caller);
        let served = stream::push_stream(&self.0, &call, &spans, requests, responses).await;
        served.map_err(|error| self.to_status(error, &spans))
    }

    async fn get_receipt(
        &self,
        call: CallContext,
        request: GetReceiptRequest,
    ) -> Result<GetReceiptResponse, Status> {
        let _call = self.0.drain.enter()?;
        Ok(receipt::get(&self.0, &call.caller, &request, respond_by(call.deadline)).await?)
    }
}

impl BatchService for PushHandlers {
    type Error = Status;

    const PUSH_BATCHES: Declaration<PushBatchesRequest> =
        Declaration::new(Limits::new(CallClass::PushStream, Backpressure::None), Needs::PUSH, Audit::Denials);

    async fn push_batches(
        &self,
        call: CallContext,
        requests: Receiver<PushBatchesRequest>,
        responses: Responder<PushBatchesResponse>,
    ) -> Result<(), Status> {
        let _call = self.0.drain.enter()?;
        let spans = SendSpans::new(&self.0.node.traces, &call.caller);
        let served = stream::push_batches(&self.0, &call, &spans, requests, responses).await;
        served.map_err(|error| self.to_status(error, &spans))
    }
}
