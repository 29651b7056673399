//! Makes the public API of a healthy cluster misbehave.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};
use trunkline_api::status::not_stored;
use trunkline_api::v1::pop_service::{ACK, READ};
use trunkline_api::v1::push_service::{GET_RECEIPT, PUSH};
use trunkline_api::{Status, v1};
use trunkline_rpc::{CallContext, Router};

use super::*;

/// The receipt of the lost message.
const LOST: &str = "lost";

/// See [`CASES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    SlowLink,
    SlowPushes,
    RejectsPushes,
    LosesMessage,
    DuplicatesMessage,
    SwapsMessages,
    CorruptsByte,
    ForgetsAck,
    StarvesProbe,
}

/// The fault of a cluster. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Faults {
    active: Arc<Mutex<Option<Fault>>>,
    /// The datacenter and the time of each push, by payload.
    pushes: Arc<Mutex<BTreeMap<Bytes, (&'static str, Instant)>>>,
}

impl Faults {
    pub(super) fn inject(&self, fault: Fault) {
        *self.active.lock().unwrap() = Some(fault);
    }

    /// Returns the public methods `real` of the datacenter `at`, with the faults.
    pub(super) fn wrap(&self, at: &'static str, real: Router) -> Router {
        let [push, receipt, read, ack] =
            std::array::from_fn(|_| Edge { at, real: real.clone(), faults: self.clone() });
        let faulty = Router::new()
            .unary(PUSH, move |context, request| push.clone().push(context, request))
            .unary(GET_RECEIPT, move |context, request| receipt.clone().receipt(context, request))
            .unary(READ, move |context, request| read.clone().read(context, request))
            .unary(ACK, move |context, request| ack.clone().ack(context, request));
        real.map(|path, handler| faulty.handler(path).cloned().unwrap_or(handler))
    }

    fn has(&self, fault: Fault) -> bool {
        *self.active.lock().unwrap() == Some(fault)
    }

    /// Like [`Self::has`], and ends the fault.
    fn take(&self, fault: Fault) -> bool {
        self.active.lock().unwrap().take_if(|active| *active == fault).is_some()
    }
}

/// The address of one datacenter.
#[derive(Clone)]
struct Edge {
    at: &'static str,
    real: Router,
    faults: Faults,
}

impl Edge {
    async fn push(self, context: CallContext, request: v1::PushRequest) -> Result<v1::PushResponse, Status> {
        let (payload, is_local) =
            (request.messages[0].payload.clone(), request.ack_level() == v1::AckLevel::Local);
        if is_local && self.at == "nyc" && self.faults.has(Fault::SlowPushes) {
            sleep(Duration::from_millis(600)).await;
        } else if is_local && self.at == "nyc" && self.faults.has(Fault::RejectsPushes) {
            return Err(not_stored(&Status::resource_exhausted("injected failure")));
        } else if is_local && self.faults.take(Fault::LosesMessage) {
            let result =
                v1::PushResult { receipt: LOST.to_owned(), reached: request.ack_level, ..Default::default() };
            return Ok(v1::PushResponse { results: vec![result] });
        } else if is_local && self.faults.take(Fault::DuplicatesMessage) {
            let messages = vec![v1::Message { payload: payload.clone(), ..Default::default() }];
            self.real.call(PUSH, &context, v1::PushRequest { messages, ..request.clone() }).await?;
        }
        self.faults.pushes.lock().unwrap().insert(payload, (self.at, Instant::now()));
        self.real.call(PUSH, &context, request).await
    }

    async fn receipt(
        self,
        context: CallContext,
        request: v1::GetReceiptRequest,
    ) -> Result<v1::GetReceiptResponse, Status> {
        if request.receipt == LOST {
            return Ok(v1::GetReceiptResponse {
                state: v1::ReceiptState::NeverStored.into(),
                ..Default::default()
            });
        }
        self.real.call(GET_RECEIPT, &context, request).await
    }

    async fn read(self, context: CallContext, request: v1::ReadRequest) -> Result<v1::ReadResponse, Status> {
        assert_eq!(request.partition, Some(0), "this read fails if the topic gets more partitions");
        let request = v1::ReadRequest { accept_batches: false, ..request };
        let mut response = self.real.call(READ, &context, request.clone()).await?;
        // Only the readers that follow a topic wait.
        let first = response.messages.first_mut().filter(|_| self.at == "sea" && request.wait.is_some());
        let Some(first) = first.and_then(|received| received.message.as_mut()) else { return Ok(response) };
        let (origin, pushed_at) = self.faults.pushes.lock().unwrap()[&first.payload];
        if origin != "sea" && self.faults.has(Fault::SlowLink) {
            sleep_until(pushed_at + Duration::from_millis(1_200)).await;
        } else if self.faults.take(Fault::CorruptsByte) {
            let mut payload = first.payload.to_vec();
            payload[30] ^= 1;
            first.payload = payload.into();
        } else if origin == "nyc" && self.faults.take(Fault::SwapsMessages) {
            // This is the first push of a round, so another one follows it soon.
            let mut next =
                self.real.call(READ, &context, v1::ReadRequest { from: response.next, ..request }).await?;
            std::mem::swap(first, next.messages[0].message.as_mut().unwrap());
            return Ok(v1::ReadResponse { messages: [response.messages, next.messages].concat(), ..next });
        }
        Ok(response)
    }

    async fn ack(self, context: CallContext, request: v1::AckRequest) -> Result<v1::AckResponse, Status> {
        // The fault applies only to a subscription that is popped again later.
        if !request.consumer.starts_with("moves-") && self.faults.take(Fault::ForgetsAck) {
            return Ok(v1::AckResponse {});
        }
        self.real.call(ACK, &context, request).await
    }
}
