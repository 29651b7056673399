//! Moves a subscription, after a confirmation that names the affected messages.

use axum::Form;
use axum::extract::Query;
use axum::response::Redirect;
use maud::html;
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_api::cause::Cause;
use trunkline_api::convert::timestamp;
use trunkline_client::{Client, StartAt};
use trunkline_types::Partition;

use super::topic::{partition, position};
use crate::layout::{Page, Section, Tone, heading, notice};
use crate::session::Session;
use crate::{format, urls};

#[derive(Deserialize)]
pub(super) struct Seek {
    topic: String,
    consumer: String,
    /// Empty for all partitions.
    #[serde(default)]
    partition: String,
    to: String,
}

/// The content of the confirmation.
struct Preview {
    skips: bool,
    summary: String,
    /// The position in the form of the field `to`. It is fixed, so that messages which arrive in the meantime are not skipped.
    to: String,
    /// The same position for people.
    place: String,
}

async fn preview(
    client: &Client,
    Seek { topic, consumer, .. }: &Seek,
    partition: Option<Partition>,
    to: StartAt,
    now_ms: u64,
) -> Result<Preview, Status> {
    let client = client.in_partition(partition);
    match client.preview_seek(topic, consumer, to.start(now_ms)).await {
        Err(error) if partition.is_none() && matches!(Cause::of(&error), Cause::WrongPartition(_)) => {}
        result => {
            let one = result?;
            let place = format!("message {}", format::id(partition.map_or(0, Partition::get), one.to));
            return Ok(Preview {
                skips: one.to > one.from,
                summary: one.to_string(),
                to: one.to.to_string(),
                place,
            });
        }
    }
    // One seek can move all partitions to a time, but not to their own IDs.
    let to = if to == StartAt::Latest { StartAt::Time(now_ms) } else { to };
    let all = client.preview_seek_partitions(topic, consumer, to.start(now_ms)).await?;
    let (to, place) = match to.at_ms(now_ms).map(timestamp::from_ms) {
        Some(time) => (time.to_string(), format!("{} UTC in each partition", format::time(Some(time)))),
        None => ("earliest".to_owned(), "the oldest message of each partition".to_owned()),
    };
    Ok(Preview { skips: all.skipped > 0, summary: all.to_string(), to, place })
}

pub(super) async fn confirm(session: Session, Query(seek): Query<Seek>) -> Result<Page, Page> {
    let (selected, to) = (partition(&seek.partition)?, position("Position", &seek.to)?);
    let Preview { skips, summary, to, place } =
        preview(&session.client()?, &seek, selected, to, session.now_ms()).await?;
    let (label, effect) = match skips {
        true => ("Skip", "It will not deliver these messages, unless you seek back before they expire."),
        false => {
            ("Replay", "Its clients will also receive the messages that they have already acknowledged.")
        }
    };
    let Seek { topic, consumer, .. } = &seek;
    let body = html! {
        div.narrow.stack {
            (heading("Confirm the seek", format!("Subscription {consumer} of {topic}"), ""))
            (notice(Tone::Warning, label, &summary, effect, None))
            form.card.fields method="post" action="/seek" {
                input type="hidden" name="topic" value=(topic);
                input type="hidden" name="consumer" value=(consumer);
                input type="hidden" name="partition" value=(seek.partition);
                input type="hidden" name="to" value=(to);
                p {
                    "Delivery continues at " (place) ". Clients can no longer acknowledge the messages "
                    "that they hold now. Other subscriptions are not affected."
                }
                div.row { button.danger { "Seek" } a.button href=(urls::subscription(topic, consumer)) { "Cancel" } }
            }
        }
    };
    Ok(Page::new(Section::Subscriptions, "Confirm the seek", body))
}

pub(super) async fn submit(session: Session, Form(seek): Form<Seek>) -> Result<Redirect, Page> {
    let (selected, to) = (partition(&seek.partition)?, position("Position", &seek.to)?);
    let client = session.client()?.in_partition(selected);
    client.seek(&seek.topic, &seek.consumer, to.start(session.now_ms())).await?;
    let moved = if let StartAt::MessageId(id) = to { id } else { 0 };
    let url = urls::subscription(&seek.topic, &seek.consumer);
    Ok(Redirect::to(&format!("{url}&partition={}&moved={moved}", selected.unwrap_or_default())))
}
