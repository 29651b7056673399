//! Resets the offsets of a consumer group, or deletes it, after a confirmation.
//!
//! The name is in the address of each form and not in a field, because browsers change the line breaks in fields.

use axum::Form;
use axum::extract::Query;
use axum::response::Redirect;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_api::convert::timestamp;
use trunkline_client::StartAt;
use trunkline_client::api::ResetOffsetsRequest;
use trunkline_types::Partition;

use crate::format::{NONE, untrusted};
use crate::layout::{Page, Section, Tone, heading, notice, table};
use crate::pages::settings::{check_typed_name, deletion_page};
use crate::pages::topic::{partition, position};
use crate::session::Session;
use crate::urls;

#[derive(Deserialize)]
pub(crate) struct Name {
    name: String,
}

#[derive(Deserialize)]
pub(crate) struct Reset {
    topic: String,
    /// Empty for all partitions.
    #[serde(default)]
    partition: String,
    to: String,
}

impl Reset {
    fn request(&self, name: &str, now_ms: u64, dry_run: bool) -> Result<ResetOffsetsRequest, Status> {
        Ok(ResetOffsetsRequest {
            consumer_group: name.to_owned(),
            topic: self.topic.trim().to_owned(),
            to: Some(position("Position", &self.to)?.start(now_ms)),
            partition: partition(&self.partition)?.map(Partition::get),
            dry_run,
        })
    }
}

pub(super) fn reset_form(name: &str) -> Markup {
    html! {
        section.card {
            header { h2 { "Reset offsets" } }
            form.fields method="post" action=(urls::consumer_group("/review-reset", name)) {
                label { "Topic" input name="topic" required; }
                label { "Partition" input name="partition" placeholder="all"; }
                label { "Position" input name="to" required placeholder="earliest, latest, 1042, 2h ago or 2027-01-15T08:00:00Z"; }
                p.muted {
                    "Stop all members first. A number is a message ID, which is Kafka's offset plus 1. "
                    "The next page shows the new offsets and asks you to confirm."
                }
                div { button { "Review reset" } }
            }
        }
    }
}

pub(crate) async fn review_reset(
    session: Session,
    Query(Name { name }): Query<Name>,
    Form(mut form): Form<Reset>,
) -> Result<Page, Page> {
    let (to, now_ms) = (position("Position", &form.to)?, session.now_ms());
    // The time is fixed, so that messages which arrive before the confirmation are not skipped.
    if let Some(ms) = to.at_ms(now_ms).or((to == StartAt::Latest).then_some(now_ms)) {
        form.to = timestamp::from_ms(ms).to_string();
    }
    let (client, request) = (session.client()?, form.request(&name, now_ms, true)?);
    let planned = client.reset_offsets(&request).await?;
    let current = client.offsets(&name, &request.topic).await?;
    let rows = planned.iter().map(|new| {
        let old = current.iter().find(|old| old.partition == new.partition);
        html! {
            td { (new.partition) }
            td.number { @if let Some(old) = old { (old.offset) } @else { (NONE) } }
            td.number { (new.offset) }
        }
    });
    let subtitle = format!("Consumer group {} in {}", untrusted(&name), request.topic);
    let effect = "A higher offset skips messages, and a lower one replays them.";
    let body = html! {
        div.narrow.stack {
            (heading("Confirm the reset", subtitle, ""))
            (notice(Tone::Warning, "Reset", "The next members continue at the new offsets", effect, None))
            section.card.compact { (table(&["Partition", ">Current offset", ">New offset"], rows)) }
            form.card.fields method="post" action=(urls::consumer_group("/reset", &name)) {
                input type="hidden" name="topic" value=(form.topic);
                input type="hidden" name="partition" value=(form.partition);
                input type="hidden" name="to" value=(form.to);
                div.row { button.danger { "Reset" } a.button href=(urls::consumer_group("", &name)) { "Cancel" } }
            }
        }
    };
    Ok(Page::new(Section::ConsumerGroups, "Confirm the reset", body))
}

pub(crate) async fn reset(
    session: Session,
    Query(Name { name }): Query<Name>,
    Form(form): Form<Reset>,
) -> Result<Redirect, Page> {
    let request = form.request(&name, session.now_ms(), false)?;
    session.client()?.reset_offsets(&request).await?;
    Ok(Redirect::to(&format!("{}&reset=true", urls::consumer_group("", &name))))
}

pub(crate) async fn confirm_deletion(
    session: Session,
    Query(Name { name }): Query<Name>,
) -> Result<Page, Page> {
    session.client()?.consumer_group(&name).await?;
    let shown = untrusted(&name);
    let form = html! {
        form.card.fields method="post" action=(urls::consumer_group("/delete", &name)) {
            label { span { "To confirm, type " code { (shown) } } input name="name" required autocomplete="off"; }
            div.row { button.danger { "Delete" } a.button href=(urls::consumer_group("", &name)) { "Cancel" } }
        }
    };
    let loss = "This deletes its offsets in all topics";
    Ok(deletion_page(Section::ConsumerGroups, format!("Delete consumer group {shown}"), loss, &form))
}

pub(crate) async fn delete(
    session: Session,
    Query(Name { name }): Query<Name>,
    Form(typed): Form<Name>,
) -> Result<Redirect, Page> {
    check_typed_name(&typed.name, &untrusted(&name))?;
    session.client()?.delete_consumer_group(&name).await?;
    Ok(Redirect::to("/consumer-groups?deleted=true"))
}
