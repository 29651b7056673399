//! A dispatcher's reply to a call, and its encoding for forwarded calls.

use trunkline_api::status::{from_message, to_message};
use trunkline_api::v1;
use trunkline_wire::internal::{forward_ack_response, forward_pop_response};

use crate::error::PopError;
use crate::shared::positions::route::Route;

/// A dispatcher's reply to a call.
#[derive(Debug)]
pub(crate) enum Reply<A> {
    Response(A),
    Rejected(PopError),
    /// This server is no longer the dispatcher. Holds the newer route, if it is known.
    NotDispatcher(Option<Route>),
}

/// Implements the conversions between [`Reply`] and the protobuf `Outcome` type of a forwarded call.
macro_rules! outcome {
    ($outcome:ty, $response:ty) => {
        impl From<Option<$outcome>> for Reply<$response> {
            fn from(outcome: Option<$outcome>) -> Self {
                type Outcome = $outcome;
                match outcome {
                    Some(Outcome::Response(response)) => Self::Response(response),
                    Some(Outcome::Rejected(status)) => Self::Rejected(from_message(&status).into()),
                    Some(Outcome::NotDispatcher(newer)) => Self::NotDispatcher(Route::from_message(newer)),
                    None => Self::NotDispatcher(None),
                }
            }
        }

        impl From<Reply<$response>> for $outcome {
            fn from(reply: Reply<$response>) -> Self {
                match reply {
                    Reply::Response(response) => Self::Response(response),
                    Reply::Rejected(error) => Self::Rejected(to_message(&error.to_status())),
                    Reply::NotDispatcher(newer) => {
                        Self::NotDispatcher(newer.map(|to| to.to_message()).unwrap_or_default())
                    }
                }
            }
        }
    };
}

outcome!(forward_pop_response::Outcome, v1::PopResponse);
outcome!(forward_ack_response::Outcome, v1::AckResponse);
