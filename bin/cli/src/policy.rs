//! Arguments and output that `trunkline acl` and `trunkline quota` share.

use trunkline_types::TopicName;
use trunkline_wire::convert::permission;
use trunkline_wire::internal::{AccessChangeResponse, AccessGrant};

use crate::args::AdminConnection;
use crate::context::Context;
use crate::failure::Failure;
use crate::output;

/// The flags that select the topics of a grant or a quota.
#[derive(Clone, Debug, clap::Args)]
pub struct TopicsArgs {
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

/// Prints the result of a change as `text` or as JSON, and notes where it is not in effect.
pub(crate) fn print_change(
    context: &mut Context,
    connection: &AdminConnection,
    response: &AccessChangeResponse,
    text: &str,
) -> Result<(), Failure> {
    if connection.json {
        let grant = |grant: &AccessGrant| serde_json::json!({ "permission": permission(grant.permission), "prefix": grant.prefix });
        let line = serde_json::json!({
            "changed": response.changed,
            "policy_version": response.policy_version,
            "overlapping": response.overlapping.iter().map(grant).collect::<Vec<_>>(),
            "unconfirmed_datacenters": response.unconfirmed_datacenters,
        });
        output::json(context, &line)?;
    } else {
        writeln!(context.stdout, "{text}")?;
    }
    if !response.unconfirmed_datacenters.is_empty() {
        context.note(&format!(
            "warning: the change is committed, but not confirmed in {}; a server that is cut off uses the previous \
             grants and quotas until it reconnects",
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
