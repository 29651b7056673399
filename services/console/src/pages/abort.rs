//! Aborts the open transaction that delays a topic's readers, after a confirmation.

use axum::extract::Query;
use axum::response::Redirect;
use maud::html;
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_client::api::{HeldPartition, TransactionSummary};
use trunkline_health::ABORT_WARNING;

use crate::layout::{Page, Section, Tone, heading, notice};
use crate::session::Session;
use crate::{format, urls};

/// The transaction that the user has seen. Its first message in a partition identifies it, so an old page cannot affect a later one.
#[derive(Deserialize)]
pub(super) struct Abort {
    topic: String,
    id: String,
    partition: u32,
    first: u64,
}

impl Abort {
    /// Fails if the transaction has ended.
    async fn find(&self, session: &Session) -> Result<TransactionSummary, Status> {
        let client = session.client()?;
        let found = client.transaction(&self.id).await?;
        // If the transaction is still open afterward, `found` is not a later one.
        let held = client.held_partitions(&self.topic).await?;
        let seen = (&self.id, self.partition, self.first);
        if !held.iter().any(|one| (&one.transactional_id, one.partition, one.first_id) == seen) {
            return Err(Status::failed_precondition("this transaction has already ended"));
        }
        Ok(found)
    }
}

/// Returns the address of the confirmation.
pub(super) fn url(held: &HeldPartition) -> String {
    let url = urls::with_query("/topic/abort", &[("topic", &held.topic), ("id", &held.transactional_id)]);
    format!("{url}&partition={}&first={}", held.partition, held.first_id)
}

pub(super) async fn confirm(session: Session, Query(abort): Query<Abort>) -> Result<Page, Page> {
    let found = abort.find(&session).await?;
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
    let seen = abort.find(&session).await?;
    session.client()?.abort_transaction(&seen).await?;
    Ok(Redirect::to(&urls::topic(&abort.topic)))
}
