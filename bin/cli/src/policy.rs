//! Arguments and output that the commands for the access policy share.

use serde::Serialize;
use serde_json::{Value, json};
use trunkline_types::TopicName;
use trunkline_wire::convert::permission;
use trunkline_wire::internal::{AccessChangeResponse, AccessGrant, StoppedOption};

use crate::context::Context;
use crate::failure::Failure;

/// The flags that select the topics of a grant or a quota.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct TopicsArgs {
    /// The topics whose names start with this text. End it with a separator: `orders` also matches `orders2`
    // The type rejects an empty prefix, so that an unset shell variable cannot select all topics.
    #[arg(long, value_parser = |text: &str| TopicName::new(text))]
    prefix: Option<TopicName>,
    /// All topics
    #[arg(long, conflicts_with = "prefix")]
    all_topics: bool,
}

impl TopicsArgs {
    /// Returns the prefix, which is empty for all topics, or `None` if neither flag is given.
    pub(crate) fn prefix(&self) -> Option<&str> {
        self.prefix.as_ref().map(TopicName::as_str).or(self.all_topics.then_some(""))
    }
}

pub(crate) fn describe_topics(prefix: &str) -> String {
    if prefix.is_empty() { "all topics".to_owned() } else { format!("the topics that start with {prefix:?}") }
}

/// The JSON form of the result of a change.
#[derive(Debug, Serialize)]
struct Line<'a> {
    message: &'a str,
    changed: bool,
    policy_version: u64,
    overlapping: Vec<Value>,
    unconfirmed_datacenters: &'a [String],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stopped: Vec<Value>,
}

/// Prints the result of a change, which `message` describes, and notes where it is not in effect.
pub(crate) fn print_change(
    context: &mut Context,
    response: &AccessChangeResponse,
    message: &str,
) -> Result<(), Failure> {
    let grant = |grant: &AccessGrant| json!({ "permission": permission(grant.permission), "prefix": grant.prefix, "exact": grant.exact });
    let stopped = |one: &StoppedOption| json!({ "topic": one.topic, "consumer": one.consumer, "option": one.option, "destination": one.destination });
    let line = Line {
        message,
        changed: response.changed,
        policy_version: response.policy_version,
        overlapping: response.overlapping.iter().map(grant).collect(),
        unconfirmed_datacenters: &response.unconfirmed_datacenters,
        stopped: response.stopped.iter().map(stopped).collect(),
    };
    context.out.print(&line, |line, out| {
        writeln!(out, "{}", line.message)?;
        line.stopped.iter().try_for_each(|one| {
            let [topic, consumer, option, destination] = ["topic", "consumer", "option", "destination"]
                .map(|name| one[name].as_str().unwrap_or_default());
            let kind = if option == "webhook" { "webhook" } else { "dead-letter policy" };
            writeln!(
                out,
                "stopped the {kind} of subscription {consumer} of {topic}, which sends to {destination}"
            )
        })
    })?;
    if !response.stopped.is_empty() {
        context.note(
            "note: their messages wait. To resume one whose destination is right, run `trunkline subscriptions update TOPIC \
             CONSUMER --take-ownership` as its new owner",
        );
    }
    if response.stopped_incomplete {
        context.note("warning: more webhooks or dead-letter policies may have stopped; repeat the command, or see `trunkline status`");
    }
    if !response.unconfirmed_datacenters.is_empty() {
        context.note(&format!(
            "warning: the change is committed, but not confirmed in {}; a server that is cut off uses the previous \
             grants, quotas and revocations until it reconnects",
            response.unconfirmed_datacenters.join(", ")
        ));
    }
    if response.unauthenticated {
        context.note(
            "note: this cluster accepts plaintext calls; the grants and quotas of principals apply only to calls over TLS",
        );
    }
    Ok(())
}

/// Warns if a list was not confirmed by a quorum.
pub(crate) fn note_stale(context: &mut Context, is_stale: bool) {
    if is_stale {
        context.note("warning: no quorum of message-id nodes confirmed this list, so it may be outdated");
    }
}
