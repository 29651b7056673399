//! The pages that need a session. Only POST requests change anything.

mod abort;
mod access;
mod consumer_groups;
mod dead_letters;
mod delayed;
mod deletion;
mod message;
mod overview;
mod push;
mod redrive;
mod reset;
mod search;
mod seek;
mod settings;
mod slos;
mod subscription;
mod subscriptions;
mod topic;
mod topics;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::{get, post};

use crate::layout::Page;

pub(crate) fn router() -> Router {
    Router::new()
        .route("/", get(overview::show))
        .route("/topics", get(topics::list))
        .route("/topic", get(topic::show))
        .route("/topic/new", get(settings::new_topic).post(settings::create_topic))
        .route("/topic/edit", get(settings::edit_topic).post(settings::update_topic))
        .route("/topic/delete", get(deletion::confirm_topic).post(deletion::delete_topic))
        .route("/topic/abort", get(abort::confirm).post(abort::submit))
        .route("/topic/delayed", get(delayed::list))
        .route("/topic/key", get(message::find_key))
        .route("/message", get(message::show))
        .route("/message/payload", get(message::download))
        .route("/push", get(push::form).post(push::submit))
        .route("/subscriptions", get(subscriptions::list))
        .route("/subscription", get(subscription::show))
        .route("/subscription/new", get(settings::new_subscription).post(settings::create_subscription))
        .route("/subscription/edit", get(settings::edit_subscription).post(settings::update_subscription))
        .route(
            "/subscription/delete",
            get(deletion::confirm_subscription).post(deletion::delete_subscription),
        )
        .route("/subscription/dead-letters", get(dead_letters::show))
        .route("/seek", get(seek::confirm).post(seek::submit))
        .route("/consumer-groups", get(consumer_groups::list))
        .route("/consumer-group", get(consumer_groups::show))
        .route("/consumer-group/review-reset", post(reset::review))
        .route("/consumer-group/reset", post(reset::submit))
        .route(
            "/consumer-group/delete",
            get(deletion::confirm_consumer_group).post(deletion::delete_consumer_group),
        )
        .route("/dead-letters", get(dead_letters::list))
        .route("/redrive", post(redrive::submit))
        .route("/access", get(access::show))
        .route("/slos", get(slos::show))
        .route("/start-probes", post(slos::start_probes))
        .fallback(|| async { Page::error(StatusCode::NOT_FOUND, "the console has no such page") })
}
