//! Aborts the open transaction that delays a topic's readers, after a confirmation.

use axum::extract::Query;
use axum::response::Redirect;
use maud::html;
use serde::Deserialize;
use trunkline_client::api::{HeldPartition, ProducerEpoch, TransactionSummary};
use trunkline_health::ABORT_WARNING;

use crate::layout::{Page, Section, Tone, heading, notice};
use crate::session::Session;
use crate::{format, urls};

/// The transaction that the user has seen. With its epoch, an old page cannot affect a producer that has restarted.
#[derive(Deserialize)]
pub(super) struct Abort {
    topic: String,
    id: String,
    producer: i64,
    epoch: i32,
}

/// Returns the address of the confirmation.
pub(super) fn url(held: &HeldPartition) -> String {
    let ProducerEpoch { id, epoch } = held.producer.unwrap_or_default();
    let url = urls::with_query("/topic/abort", &[("topic", &held.topic), ("id", &held.transactional_id)]);
    format!("{url}&producer={id}&epoch={epoch}")
}

pub(super) async fn confirm(session: Session, Query(abort): Query<Abort>) -> Result<Page, Page> {
    let found = session.client()?.transaction(&abort.id).await?;
    let topics = Vec::from_iter(found.topics.iter().map(|one| one.topic.as_str())).join(", ");
    let summary = format!("Topics of the open transaction: {}", format::or_none(&topics));
    let title = format!("Abort the transaction of {}", format::untrusted(&abort.id));
    let body = html! {
        div.narrow.stack {
            (heading(&title, "This cannot be undone", ""))
            (notice(Tone::Warning, "Abort", &summary, ABORT_WARNING, None))
            // Without an action, the form is posted to this page's address, with its parameters.
            form.card.fields method="post" {
                div.row { button.danger { "Abort" } a.button href=(urls::topic(&abort.topic)) { "Cancel" } }
            }
        }
    };
    Ok(Page::new(Section::Topics, title, body))
}

pub(super) async fn submit(session: Session, Query(abort): Query<Abort>) -> Result<Redirect, Page> {
    let producer = Some(ProducerEpoch { id: abort.producer, epoch: abort.epoch });
    let seen = TransactionSummary { transactional_id: abort.id, producer, ..Default::default() };
    session.client()?.abort_transaction(&seen).await?;
    Ok(Redirect::to(&urls::topic(&abort.topic)))
}
