//! Resets the offsets of a consumer group, after a confirmation that lists the new ones.

use axum::Form;
use axum::extract::Query;
use axum::response::Redirect;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_api::status::invalid;
use trunkline_client::StartAt;
use trunkline_client::api::{CommittedOffset, ResetOffsetsRequest};
use trunkline_types::{Partition, PartitionedId};

use crate::form::{self, Input, POSITION_EXAMPLES};
use crate::format::{NONE, untrusted};
use crate::layout::{Page, Section, Tone, failure, heading, http_status, notice, table};
use crate::session::Session;
use crate::urls;

/// The name is in the address of each form and not in a field, because browsers change the line breaks in fields.
#[derive(Deserialize)]
pub(super) struct Name {
    pub(super) name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Reset {
    topic: String,
    /// Empty for all partitions.
    partition: String,
    to: String,
    /// The confirmed message IDs as `PARTITION:ID`, with spaces between them. They replace `to` if that would otherwise
    /// pass messages that arrive before the confirmation.
    ids: String,
}

impl Reset {
    /// Returns the request that moves the selected partitions to the position `to`.
    fn request(&self, name: &str, now_ms: u64) -> Result<(ResetOffsetsRequest, StartAt), Status> {
        let (partition, to) = form::position("Position", &self.to, form::partition(&self.partition)?)?;
        let request = ResetOffsetsRequest {
            consumer_group: name.to_owned(),
            topic: self.topic.trim().to_owned(),
            to: Some(to.start(now_ms)),
            partition: partition.map(Partition::get),
            ..ResetOffsetsRequest::default()
        };
        Ok((request, to))
    }

    /// Returns the form. `error` is the reason why it was rejected.
    pub(super) fn card(&self, name: &str, error: Option<&Status>) -> Markup {
        let partition = Input {
            placeholder: "all",
            is_required: false,
            ..Input::required("Partition", "partition", &self.partition)
        };
        html! {
            section.card {
                header { h2 { "Reset offsets" } }
                form.fields method="post" action=(urls::consumer_group("/review-reset", name)) {
                    (Input::required("Topic", "topic", &self.topic).render(error))
                    (partition.render(error))
                    (Input { placeholder: POSITION_EXAMPLES, ..Input::required("Position", "to", &self.to) }.render(error))
                    p.muted {
                        "Stop all members first. A number is a message ID, which is Kafka's offset plus 1. "
                        "The next page shows the new offsets and asks you to confirm."
                    }
                    div { button { "Review reset" } }
                }
            }
        }
    }

    /// Returns the form again, below `title` and the error.
    fn rejected(&self, name: &str, title: &str, error: &Status) -> Page {
        let error = form::relabel_position(error);
        let group = html! { "Consumer group " a href=(urls::consumer_group("", name)) { (untrusted(name)) } };
        let body = html! {
            div.narrow.stack { (heading("Reset offsets", group, "")) (failure(title, &error)) (self.card(name, Some(&error))) }
        };
        Page::new(Section::ConsumerGroups, "Reset offsets", body).with_status(http_status(&error))
    }
}

pub(super) async fn review(
    session: Session,
    Query(Name { name }): Query<Name>,
    Form(reset): Form<Reset>,
) -> Page {
    let page = confirmation(&session, &name, &reset).await;
    page.unwrap_or_else(|error| reset.rejected(&name, "The offsets cannot be reset", &error))
}

async fn confirmation(session: &Session, name: &str, reset: &Reset) -> Result<Page, Status> {
    let (mut request, to) = reset.request(name, session.now_ms())?;
    request.dry_run = true;
    let client = session.client()?;
    let planned = client.reset_offsets(&request).await?;
    let current = client.offsets(name, &request.topic).await?;
    let rows = planned.iter().map(|new| {
        let old = current.iter().find(|old| old.partition == new.partition);
        html! {
            td { (new.partition) }
            td.number { @if let Some(old) = old { (old.offset) } @else { (NONE) } }
            td.number { (new.offset) }
        }
    });
    let is_fixed = matches!(to, StartAt::Earliest | StartAt::MessageId(_));
    let id = |new: &CommittedOffset| format!("{}:{}", new.partition, new.offset + 1);
    let ids = if is_fixed { String::new() } else { Vec::from_iter(planned.iter().map(id)).join(" ") };
    let subtitle = format!("Consumer group {} in {}", untrusted(name), request.topic);
    let effect = "A higher offset skips messages, and a lower one replays them.";
    let body = html! {
        div.narrow.stack {
            (heading("Confirm the reset", subtitle, ""))
            (notice(Tone::Warning, "Reset", "The next members continue at the new offsets", effect, None))
            section.card.compact { (table(&["Partition", ">Current offset", ">New offset"], rows)) }
            form.card.fields method="post" action=(urls::consumer_group("/reset", name)) {
                input type="hidden" name="topic" value=(reset.topic);
                input type="hidden" name="partition" value=(reset.partition);
                input type="hidden" name="to" value=(reset.to);
                input type="hidden" name="ids" value=(ids);
                div.row { button.danger { "Reset" } a.button href=(urls::consumer_group("", name)) { "Cancel" } }
            }
        }
    };
    Ok(Page::new(Section::ConsumerGroups, "Confirm the reset", body))
}

pub(super) async fn submit(
    session: Session,
    Query(Name { name }): Query<Name>,
    Form(reset): Form<Reset>,
) -> Result<Redirect, Page> {
    let (mut request, _) = reset.request(&name, session.now_ms())?;
    for text in reset.ids.split_whitespace() {
        let id = text.parse::<PartitionedId>().map_err(|_| invalid("ids", "must be message IDs"))?;
        request.message_ids.insert(id.partition.get(), id.id.0);
    }
    let result = session.waiting_client()?.reset_offsets(&request).await;
    result.map_err(|error| reset.rejected(&name, "The reset has failed", &error))?;
    Ok(Redirect::to(&format!("{}&reset=true", urls::consumer_group("", &name))))
}
