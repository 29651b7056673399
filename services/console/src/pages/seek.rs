//! Moves a subscription, after a confirmation that names the affected messages.

use axum::extract::Query;
use axum::response::Redirect;
use axum::{Extension, Form};
use maud::html;
use serde::Deserialize;
use trunkline_client::StartAt;

use super::topic::position;
use crate::layout::{Page, Section, Tone, heading, notice};
use crate::session::Session;
use crate::urls;

#[derive(Deserialize)]
pub(super) struct Seek<To> {
    topic: String,
    consumer: String,
    to: To,
}

pub(super) async fn confirm(
    Extension(session): Extension<Session>,
    Query(Seek { topic, consumer, to }): Query<Seek<String>>,
) -> Result<Page, Page> {
    let to = position("Position", &to)?.start(session.now_ms());
    let preview = session.client()?.preview_seek(&topic, &consumer, to).await?;
    let (label, effect) = match preview.to > preview.from {
        true => ("Skip", "It will not deliver these messages, unless you seek back before they expire."),
        false => {
            ("Replay", "Its clients will also receive the messages that they have already acknowledged.")
        }
    };
    let body = html! {
        div.narrow.stack {
            (heading("Confirm the seek", format!("Subscription {consumer} of {topic}"), ""))
            (notice(Tone::Warning, label, &preview.to_string(), effect, None))
            // The form has the resolved ID, so that messages which arrive in the meantime are not skipped.
            form.card.fields method="post" action="/seek" {
                input type="hidden" name="topic" value=(topic);
                input type="hidden" name="consumer" value=(consumer);
                input type="hidden" name="to" value=(preview.to);
                p {
                    "Delivery continues at message " (preview.to) ". Clients can no longer acknowledge the messages "
                    "that they hold now. Other subscriptions are not affected."
                }
                div.row { button.danger { "Seek" } a.button href=(urls::subscription(&topic, &consumer)) { "Cancel" } }
            }
        }
    };
    Ok(Page::new(Section::Subscriptions, "Confirm the seek", body))
}

pub(super) async fn submit(
    Extension(session): Extension<Session>,
    Form(Seek { topic, consumer, to }): Form<Seek<u64>>,
) -> Result<Redirect, Page> {
    let start = StartAt::MessageId(to).start(session.now_ms());
    let moved = session.client()?.seek(&topic, &consumer, start).await?.position + 1;
    Ok(Redirect::to(&format!("{}&moved={moved}", urls::subscription(&topic, &consumer))))
}
