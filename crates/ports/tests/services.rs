//! Tests of the generated service traits, with `PushService` as the example.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use tokio::sync::mpsc;
use tokio::time::Instant;
use trunkline_ports::services::PushService;
use trunkline_ports::{CallContext, Caller, Handler, Receiver, Responder, trace};
use trunkline_wire::v1::{self, push_service};
use trunkline_wire::{Code, Message as _, Status};

struct Server;

/// A typed error that reports the trace context in which its handler ran.
struct Rejected(Option<String>);

impl From<Rejected> for Status {
    fn from(Rejected(traceparent): Rejected) -> Self {
        Self::aborted(traceparent.unwrap_or_default())
    }
}

impl PushService for Server {
    type Error = Rejected;

    async fn push(&self, _: CallContext, request: v1::PushRequest) -> Result<v1::PushResponse, Rejected> {
        Ok(v1::PushResponse { results: vec![Default::default(); request.messages.len()] })
    }

    async fn push_stream(
        &self,
        _: CallContext,
        mut requests: Receiver<v1::PushStreamRequest>,
        responses: Responder<v1::PushStreamResponse>,
    ) -> Result<(), Rejected> {
        while let Ok(Some(_)) = requests.next().await {
            let _ = responses.send(&Default::default()).await;
        }
        Err(Rejected(trace::current()))
    }

    async fn get_receipt(
        &self,
        _: CallContext,
        _: v1::GetReceiptRequest,
    ) -> Result<v1::GetReceiptResponse, Rejected> {
        Err(Rejected(trace::current()))
    }
}

fn context() -> CallContext {
    CallContext {
        deadline: Instant::now(),
        trace: Some("parent".to_owned()),
        meter: None,
        caller: Caller::UNRESTRICTED,
    }
}

async fn call(path: &str, request: Vec<u8>) -> Result<Bytes, Status> {
    let router = Arc::new(Server).into_router();
    let Some(Handler::Unary(handler)) = router.handler(path) else { panic!("{path} is not unary") };
    handler(context(), request.into()).await
}

#[tokio::test]
async fn unary_handler_returns_its_response() {
    let request = v1::PushRequest { messages: vec![Default::default(); 3], ..Default::default() };
    let response = call(push_service::PUSH.path(), request.encode_to_vec()).await.unwrap();
    assert_eq!(v1::PushResponse::decode(response).unwrap().results.len(), 3);
}

#[tokio::test]
async fn unary_handler_has_trace_context_and_typed_error() {
    let error = call(push_service::GET_RECEIPT.path(), Vec::new()).await.unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::Aborted, "parent"));
}

#[tokio::test]
async fn streaming_handler_has_trace_context_and_typed_error() {
    let router = Arc::new(Server).into_router();
    let Some(Handler::Streaming(handler)) = router.handler(push_service::PUSH_STREAM.path()) else {
        panic!("PushStream is not streaming");
    };
    let requests = futures::stream::iter([Ok(Bytes::new()), Ok(Bytes::new())]).boxed();
    let (responder, responses) = mpsc::channel(4);
    let error = handler(context(), requests, responder).await.unwrap_err();
    assert_eq!((error.code(), error.message(), responses.len()), (Code::Aborted, "parent", 2));
}
