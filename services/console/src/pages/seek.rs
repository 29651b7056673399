//! Moves a subscription, after a confirmation that names the affected messages.

use axum::Form;
use axum::extract::Query;
use axum::response::Redirect;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_api::convert::timestamp;
use trunkline_client::{Client, StartAt};
use trunkline_types::{Partition, PartitionCount};

use crate::form::{self, Input, POSITION_EXAMPLES};
use crate::layout::{Page, Section, Tone, failure, heading, http_status, notice};
use crate::session::Session;
use crate::{format, urls};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Seek {
    topic: String,
    consumer: String,
    /// Empty for all partitions.
    partition: String,
    to: String,
    /// Whether `to` is the time at which `latest` was reviewed.
    is_latest: bool,
}

impl Seek {
    /// Returns a client for which a time has the right meaning. A timestamp must not make a new message count as old.
    fn client(client: &Client, is_latest: bool) -> Client {
        if is_latest { client.clone() } else { client.by_timestamps() }
    }

    pub(super) fn new(topic: &str, consumer: &str) -> Self {
        Self { topic: topic.to_owned(), consumer: consumer.to_owned(), ..Self::default() }
    }

    fn target(&self) -> Result<(Option<Partition>, StartAt), Status> {
        form::position("Position", &self.to, form::partition(&self.partition)?)
    }

    /// Returns the form, for a topic with `partition_count` partitions. `error` is the reason why it was rejected.
    pub(super) fn card(&self, partition_count: u32, error: Option<&Status>) -> Markup {
        html! {
            section.card {
                header { h2 { "Seek" } }
                form.fields action="/seek" {
                    input type="hidden" name="topic" value=(self.topic);
                    input type="hidden" name="consumer" value=(self.consumer);
                    (Input { placeholder: POSITION_EXAMPLES, ..Input::required("Position", "to", &self.to) }.render(error))
                    @if partition_count > 1 { (form::partition_choice(partition_count, &self.partition, error)) }
                    p.muted { "Move back to replay messages, or forward to skip them. The next page shows the effect and asks you to confirm." }
                    div { button { "Review seek" } }
                }
            }
        }
    }

    /// Returns the form again, with the error.
    async fn rejected(&self, client: &Client, error: &Status) -> Page {
        let (Self { topic, consumer, .. }, error) = (self, form::relabel_position(error));
        let count = client.partition_count(topic).await.map_or(1, PartitionCount::get);
        let subtitle = html! { "Subscription " a href=(urls::subscription(topic, consumer)) { (consumer) } " of " (topic) };
        let body = html! {
            div.narrow.stack {
                (heading("Seek", subtitle, ""))
                (failure("The seek has failed", &error))
                (self.card(count, Some(&error)))
            }
        };
        Page::new(Section::Subscriptions, "Seek", body).with_status(http_status(&error))
    }
}

/// The content of the confirmation.
struct Preview {
    skips: bool,
    summary: String,
    /// The value of the field `partition`.
    partition: String,
    /// The position in the form of the field `to`. It is fixed, so that messages which arrive in the meantime are not skipped.
    to: String,
    /// The same position for people.
    place: String,
}

async fn preview(client: &Client, seek: &Seek, now_ms: u64) -> Result<Preview, Status> {
    let (Seek { topic, consumer, .. }, (selected, to)) = (seek, seek.target()?);
    let is_latest = to == StartAt::Latest;
    let client = &Seek::client(client, is_latest);
    let is_partitioned = client.current_topic(topic).await?.partitions.len() > 1;
    // The pages show the IDs of partition 0 without its number.
    if selected.is_some() || !is_partitioned || matches!(to, StartAt::MessageId(_)) {
        let partition = selected.unwrap_or_default();
        let one = client.in_partition(partition).preview_seek(topic, consumer, to.start(now_ms)).await?;
        let scope = if is_partitioned { format!(", only in partition {partition}") } else { String::new() };
        return Ok(Preview {
            skips: one.to > one.from,
            summary: one.to_string(),
            partition: if is_partitioned { partition.to_string() } else { String::new() },
            to: one.to.to_string(),
            place: format!("message {}{scope}", format::id(partition.get(), one.to)),
        });
    }
    // One seek can move all partitions to a time, but not to their own IDs.
    let to = if is_latest { StartAt::Time(now_ms) } else { to };
    let all = client.preview_seek_partitions(topic, consumer, to.start(now_ms)).await?;
    let (to, place) = match to.at_ms(now_ms).map(timestamp::from_ms) {
        Some(time) => (time.to_string(), format!("{} UTC in each partition", format::time(Some(time)))),
        None => ("earliest".to_owned(), "the oldest message of each partition".to_owned()),
    };
    Ok(Preview { skips: all.skipped > 0, summary: all.to_string(), partition: String::new(), to, place })
}

pub(super) async fn confirm(session: Session, Query(seek): Query<Seek>) -> Result<Page, Page> {
    let client = session.client()?;
    let Preview { skips, summary, partition, to, place } =
        match preview(&client, &seek, session.now_ms()).await {
            Ok(preview) => preview,
            Err(error) => return Err(seek.rejected(&client, &error).await),
        };
    let (label, effect) = match skips {
        true => ("Skip", "It will not deliver these messages, unless you seek back before they expire."),
        false => {
            ("Replay", "Its clients will also receive the messages that they have already acknowledged.")
        }
    };
    let Seek { topic, consumer, .. } = &seek;
    let is_latest = seek.target().is_ok_and(|(_, to)| to == StartAt::Latest);
    let body = html! {
        div.narrow.stack {
            (heading("Confirm the seek", format!("Subscription {consumer} of {topic}"), ""))
            (notice(Tone::Warning, label, &summary, effect, None))
            form.card.fields method="post" action="/seek" {
                input type="hidden" name="topic" value=(topic);
                input type="hidden" name="consumer" value=(consumer);
                input type="hidden" name="partition" value=(partition);
                input type="hidden" name="to" value=(to);
                input type="hidden" name="is_latest" value=(is_latest);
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
    let client = session.client()?;
    match move_subscription(&client, &seek, session.now_ms()).await {
        Ok(redirect) => Ok(redirect),
        Err(error) => Err(seek.rejected(&client, &error).await),
    }
}

async fn move_subscription(client: &Client, seek: &Seek, now_ms: u64) -> Result<Redirect, Status> {
    let (selected, to) = seek.target()?;
    let client = Seek::client(client, seek.is_latest);
    client.in_partition(selected).seek(&seek.topic, &seek.consumer, to.start(now_ms)).await?;
    let moved = if let StartAt::MessageId(id) = to { id } else { 0 };
    let url = urls::subscription(&seek.topic, &seek.consumer);
    Ok(Redirect::to(&format!("{url}&partition={}&moved={moved}", selected.unwrap_or_default())))
}
