//! Short English names of enum values and fields, shared by the CLI, the console and the logs.

use crate::v1::{ClientState, StallReason, Subscription};

impl StallReason {
    /// Returns the name that tables and logs show, such as `no consumer`.
    pub fn label(self) -> &'static str {
        match self {
            // A newer server has sent a reason that this version does not know.
            Self::Unspecified => "stalled",
            Self::NoConsumer => "no consumer",
            Self::StuckConsumer => "stuck consumer",
            Self::NoCredit => "no credit",
            Self::WindowFull => "window full",
            Self::BlockedKey => "blocked key",
            Self::MissingShard => "missing shard",
            Self::PoisonMessage => "poison message",
            Self::DeadLetterFailing => "dead letter failing",
            Self::Throttled => "throttled",
            Self::ReadsFailing => "reads failing",
            Self::CommitsFailing => "commits failing",
            Self::DispatcherUnreachable => "dispatcher unreachable",
            Self::WebhookFailing => "webhook failing",
            Self::WebhookBlocked => "webhook blocked",
            Self::OpenTransaction => "open transaction",
        }
    }
}

impl ClientState {
    /// Returns the name that tables show, such as `no credit`.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unspecified => "unknown",
            Self::Waiting => "waiting",
            Self::Busy => "busy",
            Self::NoCredit => "no credit",
            Self::NotReading => "not reading",
            Self::Throttled => "throttled",
        }
    }
}

impl Subscription {
    /// Returns the owners and editors that the subscription has, each after a name such as `webhook owner`.
    pub fn owners(&self) -> Vec<(&'static str, String)> {
        let all = [
            ("webhook owner", &self.webhook_owner),
            ("webhook editor", &self.webhook_editor),
            ("dead-letter owner", &self.dead_letter_owner),
            ("dead-letter editor", &self.dead_letter_editor),
        ];
        all.into_iter()
            .filter(|(_, name)| !name.is_empty())
            .map(|(label, name)| (label, name.clone()))
            .collect()
    }
}
