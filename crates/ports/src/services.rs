//! A server trait for each gRPC service, generated from proto/.
//!
//! A trait has one handler per method. A unary handler takes the request and returns the response. The handler
//! of a method that streams in either direction takes a [`Receiver`] and a [`Responder`], and its result
//! becomes the final status of the stream. `into_router` returns the [`Router`] that a listener or the
//! simulator serves.
//!
//! ```
//! use std::sync::Arc;
//!
//! use trunkline_ports::services::{PushService, TopicService};
//! use trunkline_ports::Router;
//!
//! fn router(server: Arc<impl PushService + TopicService>) -> Router {
//!     PushService::into_router(server.clone()).merge(TopicService::into_router(server))
//! }
//! ```

#![allow(missing_docs, reason = "some methods have no comment in proto/")]

use std::sync::Arc;

use trunkline_rpc::{CallContext, Receiver, Responder, Router};

trunkline_wire::define_service_traits!();
