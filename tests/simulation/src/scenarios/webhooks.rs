//! Checks a webhook, which has no client: it receives every message, in the order of each key, after its dispatcher's
//! datacenter is cut off and after all pop servers restart. It receives none while its owner may not consume the topic (G5).

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::sleep;
use trunkline_api::v1::{self, AckLevel, StallReason};
use trunkline_testkit::fakes::{FakeWebhooks, WebhookCall};
use trunkline_testkit::{Client, eventually, fixture};
use trunkline_types::access::Permission::Consume;
use trunkline_types::access::PolicyChange;
use trunkline_types::{ClusterMap, Role};

use super::setup::{Setup, commit, small_map};
use crate::calls::{Subscription, push_all};
use crate::services::Options;

const TOPIC: &str = "orders";
const HOOK: Subscription<'_> = Subscription { topic: TOPIC, consumer: "hook" };
const OWNER: &str = "owner";
/// The number of messages in each phase, and of their keys.
const MESSAGES: u64 = 12;
const KEYS: u64 = 3;
/// How long the messages must wait after the revocation. It covers a scan for webhooks without a dispatcher.
const BLOCKED_FOR: Duration = Duration::from_secs(8);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Panics if a message does not arrive, or overtakes one with the same key.
pub(super) async fn run(setup: Setup) -> Vec<String> {
    let (policy, endpoints) = (fixture::policy(&[(OWNER, Consume, TOPIC)]), FakeWebhooks::default());
    endpoints.respond(|call| {
        let fails = call.id().is_multiple_of(5) && call.headers["trunkline-attempt"] == "1";
        (Duration::from_millis(call.id() % 7 * 40), if fails { 500 } else { 200 })
    });
    let map = ClusterMap { policy: policy.clone(), ..small_map().build() };
    let mut options = Options { webhooks: Some(endpoints.ports()), ..Options::default() };
    options.pop.webhook_allow = vec!["public".to_owned()];
    let (mut cluster, clients) = setup.start_with(&map, options).await;
    let (first, origin) = (&clients[0], setup.world.network.process("owner", &clients[0].name().into()));
    first.create_topic(TOPIC).await.expect("there are no faults");
    let as_owner = setup.world.network.network_as(&origin, fixture::principal(OWNER));
    subscribe(&Client::new(first.name(), as_owner, first.address(), first.pop_address())).await;
    push(first, 0).await;
    wait_for_phase(&endpoints, 0).await;

    let lost = status(first).await.dispatching_datacenter;
    let other = clients.iter().find(|client| client.name() != lost).expect("there are three datacenters");
    push(other, 1).await;
    cluster.cut_off(&lost);
    push(other, 2).await;
    wait_for_phase(&endpoints, 2).await;
    cluster.heal();

    push(other, 3).await;
    cluster.crash_where(|node| node.role == Role::Pop);
    cluster.start_all().await;
    wait_for_phase(&endpoints, 3).await;

    let administrator = setup.world.network.network(&origin);
    let (owner, grant) = policy.grants.into_iter().next().expect("the policy has one principal");
    commit(&administrator, &map, &PolicyChange::Revoke(owner.clone(), grant.clone())).await;
    for client in &clients {
        let is_blocked =
            async || status(client).await.stall.filter(|stall| stall.reason() == StallReason::WebhookBlocked);
        eventually(TIMEOUT, "the revoke to arrive", is_blocked).await;
    }
    push(other, 4).await;
    sleep(BLOCKED_FOR).await;
    let has_leaked = endpoints.calls().iter().any(|call| call.id() > 4 * MESSAGES);
    commit(&administrator, &map, &PolicyChange::Grant(owner, grant)).await;
    wait_for_phase(&endpoints, 4).await;

    assert_key_order(&endpoints.calls());
    cluster.assert_alive();
    let description = "a message went to a webhook after its owner's permission was revoked".to_owned();
    Vec::from_iter(has_leaked.then_some(description))
}

async fn subscribe(owner: &Client) {
    let webhook = Some(v1::Webhook::new("https://8.8.8.8/"));
    let options = v1::SubscriptionOptions { webhook, ..Default::default() };
    HOOK.create(owner, options).await.expect("the owner may consume the topic");
}

/// Pushes the messages of one phase. Each gets one ID, because a retry is deduplicated.
async fn push(client: &Client, phase: u64) {
    let message = |sequence: u64| v1::Message {
        key: (sequence % KEYS).to_string(),
        producer_id: vec![1_u8; 16].into(),
        producer_sequence: sequence,
        ..Default::default()
    };
    let messages = Vec::from_iter((phase * MESSAGES + 1..=(phase + 1) * MESSAGES).map(message));
    let push = async || push_all(client, TOPIC, AckLevel::Ordered, messages.clone()).await.ok();
    eventually(TIMEOUT, "a push", push).await;
}

async fn status(client: &Client) -> v1::SubscriptionStatus {
    eventually(TIMEOUT, "the subscription's status", async || HOOK.describe(client).await.ok()).await.1
}

/// Waits until the endpoint has accepted all messages up to the end of `phase`.
async fn wait_for_phase(endpoints: &FakeWebhooks, phase: u64) {
    let has_all = async || {
        let accepted = BTreeSet::from_iter(endpoints.accepted());
        (1..=(phase + 1) * MESSAGES).all(|id| accepted.contains(&id)).then_some(())
    };
    eventually(TIMEOUT, &format!("the messages of phase {phase}"), has_all).await;
}

/// Asserts that no message was sent before the endpoint had accepted all earlier ones with its key.
fn assert_key_order(calls: &[WebhookCall]) {
    for call in calls {
        let has_key = |other: &&WebhookCall| other.headers["trunkline-key"] == call.headers["trunkline-key"];
        for earlier in calls.iter().filter(has_key).map(WebhookCall::id).filter(|id| *id < call.id()) {
            let precedes = |other: &WebhookCall| {
                other.id() == earlier && matches!(other.response, Some((200, at)) if at <= call.at)
            };
            assert!(calls.iter().any(precedes), "message {} has overtaken message {earlier}", call.id());
        }
    }
}
