//! Mutants in global consumer names and in the deliveries of streams.

use bytes::Bytes;
use trunkline_api::v1::{ConsumeRequest, SubscribeResponse, pop_service};
use trunkline_api::{Code, Message as _, Status};

use super::tamper::{Tamper, TamperStream, edit};

/// Treats a global name that another topic has like a repeated `Subscribe`.
pub(super) struct AcceptsTakenNames;

impl Tamper for AcceptsTakenNames {
    fn response(
        &self,
        path: &'static str,
        _: &Bytes,
        result: Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        match result {
            Err(error) if path == pop_service::SUBSCRIBE.path() && error.code() == Code::AlreadyExists => {
                Ok(SubscribeResponse::default().encode_to_vec().into())
            }
            other => other,
        }
    }
}

/// Modifies each request of a `Consume` stream.
#[derive(Clone, Copy)]
pub(super) struct EditsConsumeRequests(pub(super) fn(&mut ConsumeRequest));

impl Tamper for EditsConsumeRequests {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == pop_service::CONSUME.path()).then(|| Box::new(*self) as Box<dyn TamperStream>)
    }
}

impl TamperStream for EditsConsumeRequests {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit(frame, self.0)
    }
}
