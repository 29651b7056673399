//! Redrives one dead letter, or all of a subscription after a confirmation that counts them.

use std::time::Duration;

use axum::Form;
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::html;
use serde::Deserialize;
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_client::Client;
use trunkline_client::api::{ListDeadLettersRequest, RedriveDeadLettersRequest};

use crate::layout::{Page, Section, Tone, heading, notice};
use crate::session::Session;
use crate::{format, urls};

/// A confirmation stops counting when it has reached one of these limits, so that its redrive fits into one request.
const LETTERS_MAX: usize = 20_000;
const COUNT_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
pub(super) struct Redrive {
    topic: String,
    consumer: String,
    /// The topic that the IDs refer to, in case the subscription's policy has changed since the page was shown.
    #[serde(default)]
    dead_letter_topic: String,
    /// Selects one dead letter.
    id: Option<u64>,
    /// Selects the dead letters up to this ID, which the user has confirmed.
    last_id: Option<u64>,
}

/// The oldest dead letters that have not been redriven.
#[derive(Default)]
struct Waiting {
    /// In ascending order.
    ids: Vec<u64>,
    /// The number of them that a redrive leaves out.
    unverified: u64,
    /// Whether further ones may follow.
    is_partial: bool,
    dead_letter_topic: String,
}

impl Redrive {
    /// Lists the dead letters up to `last_id`, or else up to the limits of a confirmation.
    async fn waiting(&self, client: &Client) -> Result<Waiting, Status> {
        let mut request = ListDeadLettersRequest {
            topic: self.topic.clone(),
            consumer: self.consumer.clone(),
            dead_letter_topic: self.dead_letter_topic.clone(),
            ..ListDeadLettersRequest::default()
        };
        let (mut waiting, stop_at) = (Waiting::default(), Instant::now() + COUNT_TIME_MAX);
        loop {
            let page = client.list_dead_letters(&request).await?;
            let mut listed_id = 0;
            for letter in &page.dead_letters {
                listed_id = letter.message.as_ref().map_or(0, |message| message.message_id);
                if !letter.redriven && self.last_id.is_none_or(|last_id| listed_id <= last_id) {
                    waiting.ids.push(listed_id);
                    waiting.unverified += u64::from(letter.unverified);
                }
            }
            let count = waiting.ids.len();
            let has_enough = match self.last_id {
                Some(last_id) => listed_id >= last_id,
                None => count >= LETTERS_MAX || (count > 0 && Instant::now() >= stop_at),
            };
            waiting.is_partial = !page.next_page_token.is_empty();
            if has_enough || !waiting.is_partial {
                return Ok(Waiting { dead_letter_topic: page.dead_letter_topic, ..waiting });
            }
            (request.page_token, request.dead_letter_topic) = (page.next_page_token, page.dead_letter_topic);
        }
    }

    fn confirmation(&self, waiting: &Waiting) -> Page {
        let Self { topic, consumer, .. } = self;
        let count = format::plural(waiting.ids.len() as u64 - waiting.unverified, "dead letter");
        let mut text =
            "Only this subscription receives them again. Those that fail from now on are not included."
                .to_owned();
        if waiting.unverified > 0 {
            text +=
                &format!(" It leaves out {}.", format::plural(waiting.unverified, "unverified dead letter"));
        }
        if waiting.is_partial {
            text += " These are only the oldest ones, so repeat the redrive for the others.";
        }
        let body = html! {
            div.narrow.stack {
                (heading("Confirm the redrive", format!("Subscription {consumer} of {topic}"), ""))
                (notice(Tone::Warning, "Redrive", &format!("This redrives {count}"), &text, None))
                form.card.fields method="post" action="/redrive" {
                    input type="hidden" name="topic" value=(topic);
                    input type="hidden" name="consumer" value=(consumer);
                    input type="hidden" name="dead_letter_topic" value=(waiting.dead_letter_topic);
                    input type="hidden" name="last_id" value=(waiting.ids.last().copied().unwrap_or(0));
                    div.row { button.danger { "Redrive" } a.button href=(urls::dead_letters(topic, consumer)) { "Cancel" } }
                }
            }
        };
        Page::new(Section::DeadLetters, "Confirm the redrive", body)
    }
}

/// Without `id` and `last_id`, returns the confirmation and changes nothing.
pub(super) async fn submit(session: Session, Form(redrive): Form<Redrive>) -> Result<Response, Page> {
    let client = session.waiting_client()?;
    let ids = match (redrive.id, redrive.last_id) {
        (Some(id), _) => vec![id],
        (None, Some(_)) => redrive.waiting(&client).await?.ids,
        (None, None) => return Ok(redrive.confirmation(&redrive.waiting(&client).await?).into_response()),
    };
    let Redrive { topic, consumer, dead_letter_topic, id, .. } = redrive;
    let url = urls::dead_letters(&topic, &consumer);
    let request = RedriveDeadLettersRequest { topic, consumer, dead_letter_topic, ids, force: false };
    let response = client.redrive_dead_letters(&request).await?;
    if id.is_some() && !response.not_found.is_empty() {
        return Err(Status::not_found("this dead letter does not exist, or has expired").into());
    }
    let mut url = format!("{url}&redriven={}", response.redriven.len());
    if !response.unverified.is_empty() {
        url += &format!("&unverified={}", response.unverified.len());
    }
    Ok(Redirect::to(&url).into_response())
}
