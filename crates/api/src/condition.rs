//! The state of a subscription, by severity. Listings, `trunkline status` and the console share this order.

use std::time::Duration;

use crate::convert::duration::to_std;
use crate::v1::{StallReason, SubscriptionStatus};

/// A subscription that advances is behind if its oldest unacknowledged message has this age.
const BEHIND_AFTER: Duration = Duration::from_secs(10);

/// The state of a subscription. The most severe one sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// It is stalled by a fault of the cluster.
    Failing,
    /// It is stalled by its clients, its messages or its options.
    Stalled,
    /// The server lacks a permission to move its messages to the dead-letter topic.
    DeadLettersBlocked,
    /// It advances, but its lag grows.
    FallingBehind,
    /// It has a lag, and its last dispatcher does not respond.
    Unreachable,
    /// Its status could not be determined.
    Unknown,
    /// It advances, and has an old backlog that is not known to grow.
    Behind,
    /// It is stalled because no client is connected.
    NoConsumer,
    /// It has no client, but is not stalled yet.
    NoClients,
    /// It has a recent backlog and a client.
    Consuming,
    /// It has acknowledged every message.
    CaughtUp,
}

impl SubscriptionStatus {
    /// Returns the most severe condition that applies.
    pub fn condition(&self) -> Condition {
        let condition = match self.stall.as_ref().map(|stall| stall.reason()) {
            _ if self.error.is_some() => Condition::Unknown,
            Some(StallReason::ReadsFailing | StallReason::CommitsFailing) => Condition::Failing,
            Some(StallReason::DispatcherUnreachable) => Condition::Unreachable,
            Some(StallReason::NoConsumer) => Condition::NoConsumer,
            Some(_) => Condition::Stalled,
            None if self.lag_messages == 0 => Condition::CaughtUp,
            None if self.lag_growing => Condition::FallingBehind,
            None if self.client_count == 0 => Condition::NoClients,
            None if self.lag_time.and_then(to_std) >= Some(BEHIND_AFTER) => Condition::Behind,
            None => Condition::Consuming,
        };
        if self.dead_letters_blocked.is_empty() {
            condition
        } else {
            condition.min(Condition::DeadLettersBlocked)
        }
    }

    /// Returns a sort key with which the most severe status comes first: by its condition, then by the kind of its
    /// stall, and then by whether its lag grows.
    pub fn rank(&self) -> (Condition, u8, bool) {
        // The first kinds never end without an operator, and the last ones often do.
        let kind = match self.stall.as_ref().map(|stall| stall.reason()) {
            Some(StallReason::DeadLetterFailing | StallReason::WebhookBlocked) => 0,
            Some(StallReason::PoisonMessage) => 1,
            Some(StallReason::StuckConsumer) => 2,
            Some(StallReason::BlockedKey) => 4,
            Some(StallReason::Throttled | StallReason::OpenTransaction) => 5,
            _ => 3,
        };
        (self.condition(), kind, !self.lag_growing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::Stall;

    #[test]
    fn statuses_are_ranked_by_severity() {
        let behind = |seconds| SubscriptionStatus {
            lag_messages: 5,
            lag_time: Some(prost_types::Duration { seconds, nanos: 0 }),
            client_count: 1,
            ..Default::default()
        };
        let stalled = |reason: StallReason| SubscriptionStatus {
            stall: Some(Stall { reason: reason.into(), ..Default::default() }),
            ..behind(60)
        };
        let idle = || stalled(StallReason::NoConsumer);
        let statuses = [
            (stalled(StallReason::ReadsFailing), Condition::Failing),
            (stalled(StallReason::PoisonMessage), Condition::Stalled),
            (stalled(StallReason::Throttled), Condition::Stalled),
            (
                SubscriptionStatus { dead_letters_blocked: "denied".to_owned(), ..idle() },
                Condition::DeadLettersBlocked,
            ),
            (SubscriptionStatus { lag_growing: true, ..behind(60) }, Condition::FallingBehind),
            (behind(10), Condition::Behind),
            (SubscriptionStatus { lag_growing: true, ..idle() }, Condition::NoConsumer),
            (idle(), Condition::NoConsumer),
            (behind(9), Condition::Consuming),
            (SubscriptionStatus::default(), Condition::CaughtUp),
        ];
        for (status, expected) in &statuses {
            assert_eq!(status.condition(), *expected);
        }
        assert!(statuses.windows(2).all(|pair| pair[0].0.rank() < pair[1].0.rank()));
    }
}
