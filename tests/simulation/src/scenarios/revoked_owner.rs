//! Checks G5 for the copies that servers make: a dead letter moves only while the owner of its policy may consume the
//! subscription's topic and push to the dead-letter topic.
//!
//! The owner loses each permission in turn, and a message then fails. Its dispatcher's datacenter is cut off, so another
//! pop server takes over. Neither may copy the message until the permission is granted again.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::v1::{self, AckLevel};
use trunkline_testkit::{Client, eventually, fixture};
use trunkline_types::ClusterMap;
use trunkline_types::access::Permission::{Consume, Push};
use trunkline_types::access::PolicyChange;

use super::setup::{Setup, commit, small_map};
use crate::calls::Subscription;

const TOPIC: &str = "salaries";
const DEAD: &str = "partner";
const CONSUMER: &str = "workers";
const SUBSCRIPTION: Subscription<'_> = Subscription { topic: TOPIC, consumer: CONSUMER };
const OWNER: &str = "owner";
/// How long a client keeps popping in one datacenter while the dead letter must wait.
const BLOCKED_FOR: Duration = Duration::from_secs(8);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Panics if a message is not dead-lettered although the owner has both permissions.
pub(super) async fn run(setup: Setup) -> Vec<String> {
    let grants = [(OWNER, Consume, TOPIC), (OWNER, Push, DEAD)];
    let map = ClusterMap { policy: fixture::policy(&grants), ..small_map().build() };
    let (cluster, clients) = setup.start(&map).await;
    let (first, second) = (&clients[0], &clients[1]);
    let origin = setup.world.network.process("owner", &first.name().into());
    let as_owner = setup.world.network.network_as(&origin, fixture::principal(OWNER));
    subscribe(first, &Client::new(first.name(), as_owner, first.address(), first.pop_address())).await;
    let administrator = setup.world.network.network(&origin);

    let mut violations = Vec::new();
    for (moved, grant) in grants.into_iter().enumerate() {
        let (owner, one) =
            fixture::policy(&[grant]).grants.pop_first().expect("the policy has one principal");
        commit(&administrator, &map, &PolicyChange::Revoke(owner.clone(), one.clone())).await;
        for client in &clients {
            eventually(TIMEOUT, "the revoke to arrive", async || is_blocked(client).await.then_some(()))
                .await;
        }
        let push = async || first.push(TOPIC, "secret", AckLevel::Everywhere, TIMEOUT).await.ok();
        eventually(TIMEOUT, "a push", push).await;
        fail_messages(first).await;
        cluster.cut_off(first.name());
        fail_messages(second).await;
        cluster.heal();
        if eventually(TIMEOUT, "a read", async || count_dead_letters(second).await).await > moved {
            violations.push(format!("a dead letter was copied after the {} permission was revoked", grant.1));
        }
        commit(&administrator, &map, &PolicyChange::Grant(owner, one)).await;
        let has_moved = async || {
            second.pop(TOPIC, CONSUMER, Vec::new()).await.ok()?;
            count_dead_letters(second).await.filter(|count| *count > moved)
        };
        eventually(TIMEOUT, "the dead letter to move", has_moved).await;
        for client in &clients {
            eventually(TIMEOUT, "the grant to arrive", async || (!is_blocked(client).await).then_some(()))
                .await;
        }
    }
    cluster.assert_alive();
    violations
}

/// Creates the topics, and as `owner` a subscription whose messages have one attempt.
async fn subscribe(administrator: &Client, owner: &Client) {
    for topic in [TOPIC, DEAD] {
        administrator.create_topic(topic).await.expect("there are no faults");
    }
    let dead_letter =
        Some(v1::DeadLetterPolicy { topic: DEAD.to_owned(), attempts: 1, ..Default::default() });
    let options = v1::SubscriptionOptions { dead_letter, ..Default::default() };
    SUBSCRIPTION.create(owner, options).await.expect("the owner has both permissions");
}

/// Returns whether the pop server of `client` reports that the dead letters are blocked.
async fn is_blocked(client: &Client) -> bool {
    let get = async || Some(SUBSCRIPTION.describe(client).await.ok()?.1);
    !eventually(TIMEOUT, "the subscription's status", get).await.dead_letters_blocked.is_empty()
}

/// Pops for [`BLOCKED_FOR`]. Each pop fails the deliveries of the previous one, because it acknowledges nothing.
async fn fail_messages(client: &Client) {
    let until = Instant::now() + BLOCKED_FOR;
    let pop = async || {
        let _ = client.pop(TOPIC, CONSUMER, Vec::new()).await;
        (Instant::now() >= until).then_some(())
    };
    eventually(TIMEOUT, "the pops to end", pop).await;
}

async fn count_dead_letters(client: &Client) -> Option<usize> {
    Some(client.read(DEAD, 1).await.ok()?.messages.len())
}
