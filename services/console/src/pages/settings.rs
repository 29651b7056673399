//! The forms that create, edit and delete topics and subscriptions.

use std::time::Duration;

use axum::Form;
use axum::extract::Query;
use axum::response::Redirect;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_api::{Code, Status};
use trunkline_client::api::{
    ListSubscriptionsRequest, SubscriptionOptions, TopicOptions, UpdateSubscriptionRequest,
};
use trunkline_client::prost_types::FieldMask;
use trunkline_health::{COMPACTION_WARNING, MOVED_KEYS_WARNING, at_most, growth_warning, retained_messages};
use trunkline_wire::convert::duration::to_std;

use crate::layout::{Page, Section, Tone, failure, heading, http_status, notice};
use crate::option_form::{SUBSCRIPTION, TOPIC, Values};
use crate::session::Session;
use crate::{format, urls};

/// The field with which a form shows that the user has seen the warnings about a change.
const CONFIRMED: &str = "confirmed";

/// A topic or a subscription. A link can preset nothing else, so that another site cannot prepare a change.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Names {
    topic: String,
    consumer: String,
}

impl Names {
    fn of(values: &Values) -> Self {
        let text = |name: &str| values.get(name).map_or("", |text| text.trim()).to_owned();
        Self { topic: text("topic"), consumer: text("consumer") }
    }
}

/// The four forms that have options.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Editor {
    NewTopic,
    Topic,
    NewSubscription,
    Subscription,
}

impl Editor {
    fn page(self, Names { topic, consumer }: &Names, values: &Values, problem: Option<Markup>) -> Page {
        let is_new = matches!(self, Self::NewTopic | Self::NewSubscription);
        let (section, inputs) = match self {
            Self::NewTopic | Self::Topic => (Section::Topics, TOPIC.inputs(values, is_new)),
            Self::NewSubscription | Self::Subscription => {
                (Section::Subscriptions, SUBSCRIPTION.inputs(values, is_new))
            }
        };
        let (title, action, back) = match self {
            Self::NewTopic => ("Create a topic".to_owned(), "/topic/new", "/topics".to_owned()),
            Self::Topic => (format!("Edit {topic}"), "/topic/edit", urls::topic(topic)),
            Self::NewSubscription => {
                ("Create a subscription".to_owned(), "/subscription/new", "/subscriptions".to_owned())
            }
            Self::Subscription => (
                format!("Edit {consumer} of {topic}"),
                "/subscription/edit",
                urls::subscription(topic, consumer),
            ),
        };
        let subtitle = if is_new {
            "Empty options get their defaults"
        } else {
            "Only the fields that you change are saved"
        };
        let body = html! {
            div.narrow.stack {
                (heading(&title, subtitle, ""))
                @if let Some(problem) = problem { (problem) }
                form.card.fields method="post" action=(action) {
                    @if is_new {
                        label { "Topic" input name="topic" value=(topic) required; }
                        @if self == Self::NewSubscription { label { "Consumer" input name="consumer" value=(consumer) required; } }
                    } @else {
                        input type="hidden" name="topic" value=(topic);
                        input type="hidden" name="consumer" value=(consumer);
                    }
                    (inputs)
                    @if self == Self::Subscription {
                        label {
                            "Take ownership"
                            select name="take_ownership" { option value="" { "no" } option value="yes" { "yes" } }
                            small { "Makes you the owner of the webhook and the dead-letter policy, which resumes them after a revocation." }
                        }
                    }
                    div.row {
                        @if values.contains_key(CONFIRMED) {
                            input type="hidden" name=(CONFIRMED) value="yes";
                            button.danger { "Save anyway" }
                        } @else {
                            button.primary { @if is_new { "Create" } @else { "Save" } }
                        }
                        a.button href=(back) { "Cancel" }
                    }
                }
            }
        };
        Page::new(section, title, body)
    }

    /// Returns a redirect to the saved topic or subscription, or else the form with the user's input and the error.
    fn finish(self, names: &Names, values: &Values, result: Result<(), Status>) -> Result<Redirect, Page> {
        if let Err(error) = result {
            let problem = failure("The change has failed", &error);
            return Err(self.page(names, values, Some(problem)).with_status(http_status(&error)));
        }
        let url = match self {
            Self::NewTopic | Self::Topic => urls::topic(&names.topic),
            Self::NewSubscription | Self::Subscription => urls::subscription(&names.topic, &names.consumer),
        };
        Ok(Redirect::to(&format!("{url}&saved=true")))
    }
}

pub(super) async fn new_topic() -> Page {
    Editor::NewTopic.page(&Names::default(), &Values::new(), None)
}

pub(super) async fn create_topic(session: Session, Form(values): Form<Values>) -> Result<Redirect, Page> {
    let names = Names::of(&values);
    let create = async {
        let (options, _) = TOPIC.apply(&TopicOptions::default(), &values, session.now_ms())?;
        session.client()?.create_topic(&names.topic, options).await.map(drop)
    };
    let result: Result<(), Status> = create.await;
    Editor::NewTopic.finish(&names, &values, result)
}

async fn topic_options(session: &Session, topic: &str) -> Result<TopicOptions, Status> {
    Ok(session.client()?.topic(topic).await?.topic.and_then(|topic| topic.options).unwrap_or_default())
}

pub(super) async fn edit_topic(session: Session, Query(names): Query<Names>) -> Result<Page, Page> {
    let values = TOPIC.values(&topic_options(&session, &names.topic).await?);
    Ok(Editor::Topic.page(&names, &values, None))
}

pub(super) async fn update_topic(session: Session, Form(mut values): Form<Values>) -> Result<Redirect, Page> {
    let names = Names::of(&values);
    match save_topic(&session, &names.topic, &values).await {
        Ok(warnings) if !warnings.is_empty() => {
            values.insert(CONFIRMED.to_owned(), String::new());
            Err(Editor::Topic.page(&names, &values, Some(html! { @for warning in &warnings { (warning) } })))
        }
        result => Editor::Topic.finish(&names, &values, result.map(drop)),
    }
}

/// Returns the warnings that the user must confirm first. If there are any, nothing is changed.
async fn save_topic(session: &Session, topic: &str, values: &Values) -> Result<Vec<Markup>, Status> {
    let current = topic_options(session, topic).await?;
    let (options, changed) = TOPIC.apply(&current, values, session.now_ms())?;
    let mut warnings = Vec::new();
    let mut warn = |title: &str, text: &str| {
        let text = format!("{text} Nothing has been changed yet.");
        warnings.push(notice(Tone::Warning, "Confirm", title, &text, None));
    };
    if can_lose_messages(&current, &options) && !values.contains_key(CONFIRMED) {
        let text = "Messages beyond the new limits are deleted for good, even if they have not been read.";
        warn("This change can lose messages", text);
    }
    if options.is_compacted() && !current.is_compacted() && !values.contains_key(CONFIRMED) {
        warn("This change turns compaction on", COMPACTION_WARNING);
    }
    if options.partitions > current.partition_count().get() && !values.contains_key(CONFIRMED) {
        let request =
            ListSubscriptionsRequest { topic: topic.to_owned(), order_by_lag: true, ..Default::default() };
        let listing = session.client()?.list_subscriptions(&request).await;
        warn("This change adds partitions", &growth_warning(&listing).join(" "));
        if options.is_compacted() {
            warn("Keys leave their old values behind", MOVED_KEYS_WARNING);
        }
    }
    if !warnings.is_empty() {
        return Ok(warnings);
    }
    let paths = Vec::from_iter(changed.iter().map(String::as_str));
    // An empty mask would state every option that is set.
    if !paths.is_empty() {
        session.client()?.update_topic_moving_keys(topic, options, &paths).await?;
    }
    Ok(Vec::new())
}

fn can_lose_messages(old: &TopicOptions, new: &TopicOptions) -> bool {
    let age = |options: &TopicOptions| options.expiry_age().unwrap_or(Duration::MAX);
    let protection =
        |options: &TopicOptions| options.retain_until_acknowledged.and_then(to_std).unwrap_or(Duration::ZERO);
    let size = |options: &TopicOptions| {
        if options.retention_bytes == 0 { u64::MAX } else { options.retention_bytes }
    };
    age(new) < age(old)
        || protection(new) < protection(old)
        || size(new) < size(old)
        || (new.retain_within_limits && !old.retain_within_limits)
        || new.declared_lost_below > old.declared_lost_below
        || new
            .partitions_lost_below
            .iter()
            .any(|(number, id)| Some(id) > old.partitions_lost_below.get(number))
}

pub(super) async fn new_subscription(Query(names): Query<Names>) -> Page {
    Editor::NewSubscription.page(&names, &Values::new(), None)
}

pub(super) async fn create_subscription(
    session: Session,
    Form(values): Form<Values>,
) -> Result<Redirect, Page> {
    let names = Names::of(&values);
    let result = subscribe(&session, &names, &values).await;
    Editor::NewSubscription.finish(&names, &values, result)
}

async fn subscribe(
    session: &Session,
    Names { topic, consumer }: &Names,
    values: &Values,
) -> Result<(), Status> {
    let (options, _) = SUBSCRIPTION.apply(&SubscriptionOptions::default(), values, session.now_ms())?;
    let client = session.client()?;
    // `Subscribe` would create a misspelled topic, and would accept a subscription that exists.
    if let Err(error) = client.topic(topic).await
        && error.code() == Code::NotFound
    {
        return Err(error);
    }
    if client.subscription(topic, consumer).await.is_ok() {
        return Err(Status::already_exists(format!(
            "consumer {consumer} is already subscribed to topic {topic}"
        )));
    }
    client.subscribe(topic, consumer, options).await.map(drop)
}

async fn subscription_options(session: &Session, names: &Names) -> Result<SubscriptionOptions, Status> {
    let found = session.client()?.subscription(&names.topic, &names.consumer).await?;
    Ok(found.subscription.and_then(|subscription| subscription.options).unwrap_or_default())
}

pub(super) async fn edit_subscription(session: Session, Query(names): Query<Names>) -> Result<Page, Page> {
    let values = SUBSCRIPTION.values(&subscription_options(&session, &names).await?);
    Ok(Editor::Subscription.page(&names, &values, None))
}

pub(super) async fn update_subscription(
    session: Session,
    Form(values): Form<Values>,
) -> Result<Redirect, Page> {
    let names = Names::of(&values);
    let result = save_subscription(&session, &names, &values).await;
    Editor::Subscription.finish(&names, &values, result)
}

async fn save_subscription(session: &Session, names: &Names, values: &Values) -> Result<(), Status> {
    let current = subscription_options(session, names).await?;
    let (options, paths) = SUBSCRIPTION.apply(&current, values, session.now_ms())?;
    let take_ownership = values.get("take_ownership").is_some_and(|value| value == "yes");
    if paths.is_empty() && !take_ownership {
        return Ok(());
    }
    let request = UpdateSubscriptionRequest {
        topic: names.topic.clone(),
        consumer: names.consumer.clone(),
        take_ownership,
        // An empty mask would state every option that is set.
        options: (!paths.is_empty()).then_some(options),
        update_mask: Some(FieldMask { paths }),
        ..UpdateSubscriptionRequest::default()
    };
    session.client()?.update_subscription(&request).await.map(drop)
}

pub(super) async fn confirm_topic_deletion(
    session: Session,
    Query(Names { topic, .. }): Query<Names>,
) -> Result<Page, Page> {
    let client = session.client()?;
    let found = client.topic(&topic).await?;
    let request = ListSubscriptionsRequest { topic: topic.clone(), ..ListSubscriptionsRequest::default() };
    let listed = client.list_subscriptions(&request).await?;
    let loss = format!(
        "This deletes {}{}, {} and {}{}",
        at_most(&found),
        format::plural(retained_messages(&found), "message"),
        format::plural(found.stats.map_or(0, |stats| stats.delayed_messages), "delayed message"),
        if listed.next_page_token.is_empty() { "" } else { "more than " },
        format::plural(listed.subscriptions.len() as u64, "subscription"),
    );
    let form =
        deletion_form("/topic/delete", &Names { topic: topic.clone(), consumer: String::new() }, &topic);
    Ok(deletion_page(Section::Topics, format!("Delete topic {topic}"), &loss, &form))
}

pub(super) async fn confirm_subscription_deletion(
    session: Session,
    Query(names): Query<Names>,
) -> Result<Page, Page> {
    let Names { topic, consumer } = &names;
    let status = session.client()?.subscription(topic, consumer).await?.status.unwrap_or_default();
    let loss = format!(
        "It has {} and {}",
        format::plural(status.lag_messages, "unacknowledged message"),
        format::plural(status.client_count.into(), "connected client"),
    );
    let form = deletion_form("/subscription/delete", &names, consumer);
    Ok(deletion_page(
        Section::Subscriptions,
        format!("Delete subscription {consumer} of {topic}"),
        &loss,
        &form,
    ))
}

fn deletion_form(action: &str, Names { topic, consumer }: &Names, name: &str) -> Markup {
    let back = if consumer.is_empty() { urls::topic(topic) } else { urls::subscription(topic, consumer) };
    html! {
        form.card.fields method="post" action=(action) {
            input type="hidden" name="topic" value=(topic);
            input type="hidden" name="consumer" value=(consumer);
            label { span { "To confirm, type " code { (name) } } input name="name" required autocomplete="off"; }
            div.row { button.danger { "Delete" } a.button href=(back) { "Cancel" } }
        }
    }
}

pub(super) fn deletion_page(section: Section, title: String, loss: &str, form: &Markup) -> Page {
    let body = html! {
        div.narrow.stack { (heading(&title, "This cannot be undone", "")) (notice(Tone::Warning, "Delete", loss, "", None)) (form) }
    };
    Page::new(section, title, body)
}

#[derive(Deserialize)]
pub(super) struct Deletion {
    topic: String,
    #[serde(default)]
    consumer: String,
    /// The name that the user has typed.
    name: String,
}

/// Fails unless the user has `typed` the `name` of what is to be deleted.
pub(super) fn check_typed_name(typed: &str, name: &str) -> Result<(), Status> {
    if typed.trim() == name.trim() {
        return Ok(());
    }
    Err(Status::invalid_argument(format!("nothing was deleted, because the typed name is not {name}")))
}

pub(super) async fn delete_topic(session: Session, Form(form): Form<Deletion>) -> Result<Redirect, Page> {
    check_typed_name(&form.name, &form.topic)?;
    session.client()?.delete_topic(&form.topic).await?;
    Ok(Redirect::to("/topics?deleted=true"))
}

pub(super) async fn delete_subscription(
    session: Session,
    Form(form): Form<Deletion>,
) -> Result<Redirect, Page> {
    check_typed_name(&form.name, &form.consumer)?;
    session.client()?.delete_subscription(&form.topic, &form.consumer).await?;
    Ok(Redirect::to("/subscriptions?deleted=true"))
}
