//! The form that pushes a test message.

use axum::Form;
use axum::extract::Query;
use axum::response::Redirect;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_api::status::not_stored;
use trunkline_client::PushError;
use trunkline_client::api::{AckLevel, Message};
use trunkline_client::status::is_not_stored;
use trunkline_types::{Partition, PartitionedId};

use super::topic::partition;
use crate::layout::{Page, Section, failure, heading, http_status};
use crate::session::Session;
use crate::urls;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Draft {
    topic: String,
    key: String,
    partition: String,
    /// One `name=value` per line.
    attributes: String,
    payload: String,
}

/// Only the topic can be preset, so that a link from another site cannot prepare a message.
pub(super) async fn form(Query(draft): Query<Draft>) -> Page {
    page(&Draft { topic: draft.topic, ..Draft::default() }, None)
}

pub(super) async fn submit(session: Session, Form(draft): Form<Draft>) -> Result<Redirect, Page> {
    match push(&session, &draft).await {
        Ok(id) => Ok(Redirect::to(&urls::with_message("/topic", draft.topic.trim(), "pushed", id))),
        Err(PushError { status, receipt, .. }) => {
            let title = match receipt {
                Some(_) => "The message is stored, but has no ID yet. Do not push it again",
                None if is_not_stored(&status) => "The message was not pushed",
                None => "The push failed, but the message may have been stored",
            };
            Err(page(&draft, Some(failure(title, &status))).with_status(http_status(&status)))
        }
    }
}

/// Returns the ID of the message.
async fn push(session: &Session, draft: &Draft) -> Result<PartitionedId, PushError> {
    // Browsers send each line break as CRLF.
    let payload = draft.payload.replace("\r\n", "\n").into();
    let partition = partition(&draft.partition).map_err(|error| not_stored(&error))?.map(Partition::get);
    let mut message = Message { payload, key: draft.key.clone(), partition, ..Message::default() };
    for line in draft.attributes.lines().filter(|line| !line.trim().is_empty()) {
        let malformed =
            || not_stored(&Status::invalid_argument("Attributes: each line must be `name=value`"));
        let (name, value) = line.split_once('=').ok_or_else(malformed)?;
        message.attributes.insert(name.trim().to_owned(), value.trim().to_owned());
    }
    let client = session.client().map_err(|error| not_stored(&error))?;
    let pushed = client.push_one(draft.topic.trim(), message, AckLevel::Ordered).await?;
    Ok(pushed.partitioned_id().unwrap_or_default())
}

fn page(draft: &Draft, problem: Option<Markup>) -> Page {
    let body = html! {
        div.narrow.stack {
            (heading("Push a message", "Every subscription of the topic will receive it", ""))
            @if let Some(problem) = problem { (problem) }
            form.card.fields method="post" action="/push" {
                label { "Topic" input name="topic" value=(draft.topic) required; }
                // Browsers drop a line break that directly follows the tag.
                label { "Payload" textarea name="payload" rows="7" autofocus { "\n" (draft.payload) } }
                label { span { "Key " small { "optional" } } input name="key" value=(draft.key); }
                label {
                    span { "Partition " small { "optional; by default, the key chooses it" } }
                    input name="partition" value=(draft.partition);
                }
                label {
                    span { "Attributes " small { "optional, one name=value per line" } }
                    textarea name="attributes" rows="2" { (draft.attributes) }
                }
                div.row { button.primary { "Push" } a.button href="/topics" { "Cancel" } }
            }
        }
    };
    Page::new(Section::Topics, "Push a message", body)
}
