//! Deletes a topic, a subscription or a consumer group, after a confirmation that names the losses.

use std::collections::BTreeSet;

use axum::Form;
use axum::extract::Query;
use axum::response::Redirect;
use maud::html;
use serde::Deserialize;
use trunkline_api::{Message as _, Status};
use trunkline_client::Client;
use trunkline_client::api::{ListConsumerGroupsRequest, ListSubscriptionsRequest};
use trunkline_health::{at_most, retained_messages};
use trunkline_types::hash64;

use super::reset::Name;
use super::settings::Names;
use crate::form::{self, Mark};
use crate::format::{self, untrusted};
use crate::layout::{Page, Section, Tone, failure, heading, http_status, is_denied, notice};
use crate::session::Session;
use crate::urls;

/// The number of pages, of 1,000 subscriptions each, in which a confirmation looks for those that need a topic.
const PAGES_MAX: usize = 50;
/// The number of names in one list of a confirmation.
const NAMES_MAX: usize = 20;
/// The label of the field in which the user types the name.
const NAME: &str = "Name";

/// The thing to delete.
enum Target {
    Topic(String),
    Subscription(Names),
    ConsumerGroup(String),
}

/// The consequences of a deletion.
struct Review {
    summary: String,
    /// Sentences about others that are affected.
    details: Vec<String>,
    /// Changes if the deletion would affect something else. It leaves out the counts of messages, which change all the time.
    fingerprint: u64,
}

/// The fields of the confirmation. A consumer group's name is in the address instead.
#[derive(Deserialize)]
pub(super) struct Deletion {
    #[serde(default)]
    topic: String,
    #[serde(default)]
    consumer: String,
    /// The name that the user has typed.
    name: String,
    /// The [`Review::fingerprint`] of the confirmation.
    seen: Option<u64>,
}

impl Target {
    /// Returns the name that the user must type.
    fn name(&self) -> String {
        match self {
            Self::Topic(name) | Self::Subscription(Names { consumer: name, .. }) => name.clone(),
            Self::ConsumerGroup(name) => untrusted(name),
        }
    }

    async fn review(&self, session: &Session) -> Result<Review, Status> {
        let client = session.client()?;
        match self {
            Self::Topic(topic) => review_topic(&client, topic, session.principal().is_some()).await,
            Self::Subscription(names) => review_subscription(&client, names).await,
            Self::ConsumerGroup(name) => review_consumer_group(&client, name).await,
        }
    }

    /// Returns the confirmation. `rejected` has the name that the user has typed, and the reason why nothing was deleted.
    fn page(&self, review: &Review, rejected: Option<(&str, &Status)>) -> Page {
        let name = self.name();
        let (section, title, action, back) = match self {
            Self::Topic(topic) => (
                Section::Topics,
                format!("Delete topic {name}"),
                "/topic/delete".to_owned(),
                urls::topic(topic),
            ),
            Self::Subscription(Names { topic, consumer }) => (
                Section::Subscriptions,
                format!("Delete subscription {name} of {topic}"),
                "/subscription/delete".to_owned(),
                urls::subscription(topic, consumer),
            ),
            Self::ConsumerGroup(group) => (
                Section::ConsumerGroups,
                format!("Delete consumer group {name}"),
                urls::consumer_group("/delete", group),
                urls::consumer_group("", group),
            ),
        };
        let (typed, error) = rejected.unzip();
        let mark = Mark::new(NAME, error);
        let body = html! {
            div.narrow.stack {
                (heading(&title, "This cannot be undone", ""))
                @if let Some(error) = error { (failure("Nothing was deleted", error)) }
                (notice(Tone::Warning, "Delete", &review.summary, &review.details.join(" "), None))
                form.card.fields method="post" action=(action) {
                    @match self {
                        Self::Topic(topic) => { input type="hidden" name="topic" value=(topic); }
                        Self::Subscription(names) => {
                            input type="hidden" name="topic" value=(names.topic);
                            input type="hidden" name="consumer" value=(names.consumer);
                        }
                        Self::ConsumerGroup(_) => {}
                    }
                    input type="hidden" name="seen" value=(review.fingerprint);
                    label {
                        span { "To confirm, type " code { (name) } }
                        input name="name" value=[typed] required autocomplete="off" aria-invalid=[mark.invalid()];
                        (mark)
                    }
                    div.row { button.danger { "Delete" } a.button href=(back) { "Cancel" } }
                }
            }
        };
        let page = Page::new(section, title, body);
        match error {
            Some(error) => page.with_status(http_status(error)),
            None => page,
        }
    }

    async fn confirm(self, session: &Session) -> Result<Page, Page> {
        Ok(self.page(&self.review(session).await?, None))
    }

    /// Returns the confirmation again, unless the user has typed the name and has seen the current consequences.
    async fn check(
        &self,
        session: &Session,
        Deletion { name: typed, seen, .. }: &Deletion,
    ) -> Result<(), Page> {
        let (name, review) = (self.name(), self.review(session).await);
        let error = if typed.trim() != name.trim() {
            form::invalid(NAME, format!("nothing was deleted, because the typed name is not {name}"))
        } else if seen.is_some_and(|seen| !review.as_ref().is_ok_and(|now| now.fingerprint == seen)) {
            review.as_ref().map_err(Status::clone)?;
            Status::failed_precondition(
                "the consequences have changed since they were shown; check them again",
            )
        } else {
            return Ok(());
        };
        Err(match review {
            Ok(review) => self.page(&review, Some((typed, &error))),
            Err(_) => error.into(),
        })
    }
}

/// Returns a sentence that consists of `start` and the first of `names`, unless there are none.
fn naming(start: &str, names: &[String]) -> Option<String> {
    let (named, rest) = names.split_at(names.len().min(NAMES_MAX));
    let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
    (!named.is_empty()).then(|| format!("{start}: {}{more}.", named.join(", ")))
}

/// `has_grants` is false if the cluster has no authentication.
async fn review_topic(client: &Client, topic: &str, has_grants: bool) -> Result<Review, Status> {
    let found = client.topic(topic).await?;
    let request = ListSubscriptionsRequest { topic: topic.to_owned(), ..ListSubscriptionsRequest::default() };
    let own = client.list_subscriptions(&request).await?;
    let summary = format!(
        "This deletes {}{}, {} and {}{}",
        at_most(&found),
        format::plural(retained_messages(&found), "message"),
        format::plural(found.stats.map_or(0, |stats| stats.delayed_messages), "delayed message"),
        if own.next_page_token.is_empty() { "" } else { "more than " },
        format::plural(own.subscriptions.len() as u64, "subscription"),
    );
    let own = Vec::from_iter(own.subscriptions.into_iter().map(|subscription| subscription.consumer));
    let mut details = Vec::from_iter(naming("Its subscriptions", &own));
    details.extend(dead_letter_sources(client, topic).await?);
    details.extend(consumer_groups(client, topic).await?);
    if has_grants {
        details.push("Subscriptions and consumer groups that you may not see are not named.".to_owned());
    }
    let topic_id = found.topic.map_or(0, |topic| topic.topic_id);
    let fingerprint = hash64(format!("{topic_id} {own:?} {details:?}").as_bytes());
    Ok(Review { summary, details, fingerprint })
}

/// Returns sentences that name the subscriptions whose dead letters go to `topic`.
async fn dead_letter_sources(client: &Client, topic: &str) -> Result<Vec<String>, Status> {
    let (mut request, mut names) = (ListSubscriptionsRequest::default(), Vec::new());
    for _ in 0..PAGES_MAX {
        let page = client.list_subscriptions(&request).await?;
        for subscription in page.subscriptions {
            let policy = subscription.options.and_then(|options| options.dead_letter);
            if policy.is_some_and(|policy| policy.topic == topic) {
                names.push(format!("{} of {}", subscription.consumer, subscription.topic));
            }
        }
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    let mut sentences = Vec::from_iter(naming("These subscriptions lose their dead letters", &names));
    if !request.page_token.is_empty() {
        sentences.push(
            "There are too many subscriptions to check whether others keep dead letters in it.".to_owned(),
        );
    }
    Ok(sentences)
}

/// Returns a sentence that names the consumer groups with an offset in `topic`, if there are any.
async fn consumer_groups(client: &Client, topic: &str) -> Result<Option<String>, Status> {
    let request =
        ListConsumerGroupsRequest { topic: topic.to_owned(), ..ListConsumerGroupsRequest::default() };
    let listed = match client.list_consumer_groups(&request).await {
        Err(error) if is_denied(&error) => return Ok(None),
        result => result?,
    };
    let start = match listed.next_page_token.as_str() {
        "" => "These consumer groups lose their offsets in it",
        _ => "At least these consumer groups lose their offsets in it",
    };
    Ok(naming(start, &Vec::from_iter(listed.consumer_groups.iter().map(|group| untrusted(&group.name)))))
}

async fn review_subscription(client: &Client, Names { topic, consumer }: &Names) -> Result<Review, Status> {
    let found = client.subscription(topic, consumer).await?;
    let status = found.status.unwrap_or_default();
    let options = found.subscription.and_then(|subscription| subscription.options).unwrap_or_default();
    let summary = format!(
        "It has {} and {}",
        format::plural(status.lag_messages, "unacknowledged message"),
        format::plural(status.client_count.into(), "connected client"),
    );
    let dead_letters = options
        .dead_letter_topic()
        .map(|to| format!("Its dead letters stay in {to}, but are no longer listed."));
    Ok(Review {
        summary,
        details: Vec::from_iter(dead_letters),
        fingerprint: hash64(&options.encode_to_vec()),
    })
}

async fn review_consumer_group(client: &Client, name: &str) -> Result<Review, Status> {
    client.consumer_group(name).await?;
    let offsets = client.offsets_with_lag(name).await?;
    let topics = Vec::from_iter(BTreeSet::from_iter(offsets.into_iter().map(|(offset, _)| offset.topic)));
    Ok(Review {
        summary: "This deletes its offsets or subscriptions in all topics".to_owned(),
        details: Vec::from_iter(naming("You can see its offsets in", &topics)),
        fingerprint: hash64(topics.join(" ").as_bytes()),
    })
}

pub(super) async fn confirm_topic(session: Session, Query(names): Query<Names>) -> Result<Page, Page> {
    Target::Topic(names.topic).confirm(&session).await
}

pub(super) async fn confirm_subscription(session: Session, Query(names): Query<Names>) -> Result<Page, Page> {
    Target::Subscription(names).confirm(&session).await
}

pub(super) async fn confirm_consumer_group(
    session: Session,
    Query(group): Query<Name>,
) -> Result<Page, Page> {
    Target::ConsumerGroup(group.name).confirm(&session).await
}

pub(super) async fn delete_topic(session: Session, Form(form): Form<Deletion>) -> Result<Redirect, Page> {
    Target::Topic(form.topic.clone()).check(&session, &form).await?;
    session.client()?.delete_topic(&form.topic).await?;
    Ok(Redirect::to("/topics?deleted=true"))
}

pub(super) async fn delete_subscription(
    session: Session,
    Form(form): Form<Deletion>,
) -> Result<Redirect, Page> {
    let names = Names { topic: form.topic.clone(), consumer: form.consumer.clone() };
    Target::Subscription(names).check(&session, &form).await?;
    session.client()?.delete_subscription(&form.topic, &form.consumer).await?;
    Ok(Redirect::to("/subscriptions?deleted=true"))
}

pub(super) async fn delete_consumer_group(
    session: Session,
    Query(Name { name }): Query<Name>,
    Form(form): Form<Deletion>,
) -> Result<Redirect, Page> {
    Target::ConsumerGroup(name.clone()).check(&session, &form).await?;
    session.client()?.delete_consumer_group(&name).await?;
    Ok(Redirect::to("/consumer-groups?deleted=true"))
}
