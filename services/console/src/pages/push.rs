//! The form that pushes a test message.

use axum::body::Body;
use axum::extract::Query;
use axum::http::StatusCode;
use axum::response::Redirect;
use futures::StreamExt as _;
use maud::html;
use trunkline_api::status::not_stored;
use trunkline_api::{Code, Status};
use trunkline_client::PushError;
use trunkline_client::api::{AckLevel, Message};
use trunkline_client::status::is_not_stored;
use trunkline_types::Partition;

use super::settings::Names;
use crate::form::{self, Input, Mark};
use crate::layout::{Page, Section, failure, heading, http_status};
use crate::session::Session;
use crate::{format, urls};

const PAYLOAD_BYTES_MAX: usize = 256 << 10;
/// A payload is up to six times as long in a form, where a line break is `%0D%0A`. A longer one is not shown again.
const FORM_BYTES_MAX: usize = 8 * PAYLOAD_BYTES_MAX;
const NOT_PUSHED: &str = "The message was not pushed";

#[derive(Default)]
struct Draft {
    topic: String,
    key: String,
    partition: String,
    /// One `name=value` per line.
    attributes: String,
    payload: String,
    /// Whether the form has exceeded [`FORM_BYTES_MAX`]. The fields after that limit are then empty.
    is_truncated: bool,
}

impl Draft {
    /// Reads a form. Unlike axum's `Form`, it keeps the first fields of one that is too large.
    async fn read(body: Body) -> Result<Self, Status> {
        let (mut chunks, mut bytes, mut draft) = (body.into_data_stream(), Vec::new(), Self::default());
        while let Some(chunk) = chunks.next().await {
            bytes.extend(chunk.map_err(|_| Status::invalid_argument("the form has not arrived completely"))?);
            if bytes.len() > FORM_BYTES_MAX {
                bytes.truncate(bytes.iter().rposition(|byte| *byte == b'&').unwrap_or(0));
                draft.is_truncated = true;
                break;
            }
        }
        for (name, value) in form_urlencoded::parse(&bytes) {
            let field = match &*name {
                "topic" => &mut draft.topic,
                "key" => &mut draft.key,
                "partition" => &mut draft.partition,
                "attributes" => &mut draft.attributes,
                "payload" => &mut draft.payload,
                _ => continue,
            };
            // Browsers send each line break as CRLF.
            *field = value.replace("\r\n", "\n");
        }
        Ok(draft)
    }

    fn message(&self) -> Result<Message, Status> {
        let (payload, key) = (self.payload.clone().into(), self.key.clone());
        let partition = form::partition(&self.partition)?.map(Partition::get);
        if self.partition.trim() == "all" {
            return Err(form::invalid("Partition", "a message goes to only one"));
        }
        let mut message = Message { payload, key, partition, ..Message::default() };
        for line in self.attributes.lines().filter(|line| !line.trim().is_empty()) {
            let malformed = || form::invalid("Attributes", "each line must be `name=value`");
            let (name, value) = form::pair(line).ok_or_else(malformed)?;
            message.attributes.insert(name.to_owned(), value.to_owned());
        }
        Ok(message)
    }

    /// Returns the form. `problem` has a title and the error of the last attempt.
    fn page(&self, problem: Option<(&str, &Status)>) -> Page {
        let error = problem.map(|(_, error)| error);
        let [payload, attributes] = ["Payload", "Attributes"].map(|label| Mark::new(label, error));
        let optional = |label, name, value, placeholder| {
            Input { label, name, value, placeholder, is_required: false }.render(error)
        };
        let body = html! {
            div.narrow.stack {
                (heading("Push a message", "Every subscription of the topic will receive it", ""))
                @if let Some((title, error)) = problem { (failure(title, error)) }
                form.card.fields method="post" action="/push" {
                    (Input::required("Topic", "topic", &self.topic).render(error))
                    label {
                        "Payload"
                        // Browsers drop a line break that directly follows the tag.
                        textarea name="payload" rows="7" autofocus aria-invalid=[payload.invalid()] { "\n" (self.payload) }
                        (payload)
                    }
                    (optional("Key", "key", &self.key, "optional"))
                    (optional("Partition", "partition", &self.partition, "optional; by default, the key chooses it"))
                    label {
                        "Attributes"
                        textarea name="attributes" rows="2" placeholder="optional, one name=value per line"
                            aria-invalid=[attributes.invalid()] { (self.attributes) }
                        (attributes)
                    }
                    div.row { button.primary { "Push" } a.button href="/topics" { "Cancel" } }
                }
            }
        };
        Page::new(Section::Topics, "Push a message", body)
    }
}

/// Only the topic can be preset, so that a link from another site cannot prepare a message.
pub(super) async fn form(Query(Names { topic, .. }): Query<Names>) -> Page {
    Draft { topic, ..Draft::default() }.page(None)
}

pub(super) async fn submit(session: Session, body: Body) -> Result<Redirect, Page> {
    let draft = Draft::read(body).await?;
    if draft.is_truncated || draft.payload.len() > PAYLOAD_BYTES_MAX {
        let limit = format::bytes(PAYLOAD_BYTES_MAX as u64);
        let problem = format!("too large; this form takes at most {limit}, and `trunkline push` takes more");
        let page = draft.page(Some((NOT_PUSHED, &form::invalid("Payload", problem))));
        return Err(page.with_status(StatusCode::PAYLOAD_TOO_LARGE));
    }
    push(&session, &draft).await.map_err(|PushError { status, receipt, .. }| {
        let title = match receipt {
            Some(_) => "The message is stored, but has no ID yet. Do not push it again",
            None if is_not_stored(&status) => NOT_PUSHED,
            None => "The push failed, but the message may have been stored",
        };
        draft.page(Some((title, &form::relabel(&status, label_of)))).with_status(http_status(&status))
    })
}

/// Returns the label of the field that has this name in the API, such as `messages[0].key`.
fn label_of(name: &str) -> Option<String> {
    let field = name.strip_prefix("messages[0].").unwrap_or(name);
    ["topic", "payload", "key", "partition", "attributes"]
        .contains(&field)
        .then(|| format::capitalized(field))
}

/// Returns a redirect to the page that shows the message.
async fn push(session: &Session, draft: &Draft) -> Result<Redirect, PushError> {
    let message = draft.message().map_err(|error| not_stored(&error))?;
    let (client, topic) = (session.client().map_err(|error| not_stored(&error))?, draft.topic.trim());
    // The user must notice a misspelled name.
    let is_new = client.topic(topic).await.is_err_and(|error| error.code() == Code::NotFound);
    let id = client.push_one(topic, message, AckLevel::Ordered).await?.partitioned_id().unwrap_or_default();
    let url = urls::with_message("/topic", topic, "pushed", id);
    Ok(Redirect::to(&if is_new { format!("{url}&created=true") } else { url }))
}
