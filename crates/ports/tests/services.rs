//! Tests of the generated service traits, with `PushService` as the example.

use std::sync::Arc;

use futures::StreamExt as _;
use tokio::sync::mpsc;
use tokio::time::Instant;
use trunkline_api::v1::{self, push_service};
use trunkline_api::{Code, Message as _, Status};
use trunkline_ports::services::PushService;
use trunkline_rpc::{
    Audit, CallContext, Caller, Declaration, Guard, Handler, Limits, Needs, RawMessage, Receiver, Responder,
    Router, trace,
};
use trunkline_types::TopicName;
use trunkline_types::access::Permission;

struct Server;

/// Grants all permissions or none.
#[derive(Debug)]
struct Grants {
    denies_all: bool,
}

impl Guard for Grants {
    fn check_available(&self) -> Result<(), Status> {
        Ok(())
    }

    fn allows(&self, _: &Caller, _: Permission, _: &str) -> bool {
        !self.denies_all
    }

    fn check_cluster(&self, _: &Caller, _: Permission) -> Result<(), Status> {
        if self.denies_all { Err(Status::permission_denied("admin")) } else { Ok(()) }
    }

    fn check_topic(&self, _: &Caller, permission: Permission, topic: &TopicName) -> Result<(), Status> {
        if self.denies_all { Err(Status::permission_denied(format!("{permission} {topic}"))) } else { Ok(()) }
    }
}

fn router(denies_all: bool) -> Router {
    Arc::new(Server).into_router(Arc::new(Grants { denies_all }))
}

/// A typed error that reports the trace context in which its handler ran.
struct Rejected(Option<String>);

impl From<Rejected> for Status {
    fn from(Rejected(traceparent): Rejected) -> Self {
        Self::aborted(traceparent.unwrap_or_default())
    }
}

impl PushService for Server {
    type Error = Rejected;

    const PUSH: Declaration<v1::PushRequest> = Declaration::new(
        Limits::SHORT,
        Needs::Topic(Permission::Push, |_| Ok(TopicName::new("t").expect("valid"))),
        Audit::Denials,
    );
    const PUSH_STREAM: Declaration<v1::PushStreamRequest> =
        Declaration::new(Limits::SHORT, Needs::Cluster(Permission::Admin), Audit::Denials);
    const GET_RECEIPT: Declaration<v1::GetReceiptRequest> =
        Declaration::new(Limits::SHORT, Needs::Handler, Audit::Denials);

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

async fn call(path: &str, request: Vec<u8>) -> Result<RawMessage, Status> {
    let router = router(false);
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
    let router = router(false);
    let Some(Handler::Streaming(handler)) = router.handler(push_service::PUSH_STREAM.path()) else {
        panic!("PushStream is not streaming");
    };
    let requests = futures::stream::iter([Ok(RawMessage::default()), Ok(RawMessage::default())]).boxed();
    let (responder, responses) = mpsc::channel(4);
    let error = handler(context(), requests, responder).await.unwrap_err();
    assert_eq!((error.code(), error.message(), responses.len()), (Code::Aborted, "parent", 2));
}

#[tokio::test]
async fn declared_permissions_apply_to_transports_and_gateways() {
    let (router, context) = (router(true), context());
    let Some(Handler::Unary(push)) = router.handler(push_service::PUSH.path()) else { panic!("not unary") };
    assert_eq!(push(context.clone(), RawMessage::default()).await.unwrap_err().message(), "push t");
    let typed = router.call(push_service::PUSH, &context, Default::default()).await;
    assert_eq!(typed.unwrap_err().message(), "push t");
    let Some(Handler::Streaming(stream)) = router.handler(push_service::PUSH_STREAM.path()) else {
        panic!("not streaming");
    };
    let denied = stream(context, futures::stream::empty().boxed(), mpsc::channel(1).0).await;
    assert_eq!(denied.unwrap_err().message(), "admin");
}

#[tokio::test]
async fn gateway_cannot_bypass_middleware() {
    let call = async |router: Router| router.call(push_service::PUSH, &context(), Default::default()).await;
    assert!(call(router(false)).await.is_ok());
    assert_eq!(call(router(false).map(|_, handler| handler)).await.unwrap_err().code(), Code::Unimplemented);
}
