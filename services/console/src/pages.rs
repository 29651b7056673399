//! The pages that need a session. Only POST requests change anything.

mod dead_letters;
mod delayed;
mod messages;
mod overview;
mod push;
mod seek;
mod slos;
mod subscription;
mod subscriptions;
mod topics;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::{get, post};

use crate::layout::Page;

pub(crate) fn router() -> Router {
    Router::new()
        .route("/", get(overview::show))
        .route("/topics", get(topics::list))
        .route("/topic", get(messages::browse))
        .route("/topic/delayed", get(delayed::list))
        .route("/message", get(messages::show))
        .route("/push", get(push::form).post(push::submit))
        .route("/subscriptions", get(subscriptions::list))
        .route("/subscription", get(subscription::show))
        .route("/subscription/dead-letters", get(dead_letters::show))
        .route("/seek", get(seek::confirm).post(seek::submit))
        .route("/dead-letters", get(dead_letters::list))
        .route("/redrive", post(dead_letters::redrive))
        .route("/slos", get(slos::show))
        .route("/start-probes", post(slos::start_probes))
        .fallback(|| async { Page::error(StatusCode::NOT_FOUND, "the console has no such page") })
}
