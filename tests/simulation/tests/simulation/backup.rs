//! `BackupService` in a whole cluster.

use std::time::Duration;

use trunkline_api::status::{reason, reason_of};
use trunkline_api::v1::{self, AckLevel, backup_service};
use trunkline_api::{Code, Status};
use trunkline_simulation::calls::{Subscription, delete_topic};
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::{Client, MapBuilder, eventually};
use trunkline_wire::convert::timestamp;

pub(crate) const TOPIC: &str = "orders";
const CONSUMER: &str = "billing";
const TIMEOUT: Duration = Duration::from_secs(20);

async fn start(world: &World) -> (Cluster, Client) {
    let cluster = Cluster::start(world, &MapBuilder::three_datacenters().groups(1, 1).build()).await;
    let client = cluster.clients_everywhere().remove(0);
    (cluster, client)
}

fn saved(id: u64) -> v1::SavedMessage {
    let message = Some(v1::Message { payload: format!("order {id}").into(), ..Default::default() });
    let time = Some(timestamp::from_ms(1_000 * id));
    let received = v1::ReceivedMessage { message_id: id, message, push_time: time, ..Default::default() };
    v1::SavedMessage { received: Some(received), commit_time: time, ..Default::default() }
}

fn placeholder(id: u64) -> v1::SavedMessage {
    let received = Some(v1::ReceivedMessage { message_id: id, ..Default::default() });
    v1::SavedMessage { received, lost: true, ..saved(id) }
}

/// A restore of [`TOPIC`] that has begun.
pub(crate) struct Restore<'a> {
    client: &'a Client,
    topic: Option<v1::TopicReference>,
}

impl<'a> Restore<'a> {
    pub(crate) async fn begin(client: &'a Client, first_id: u64, last_id: u64) -> Self {
        let restore = v1::TopicRestore {
            restore_id: 1,
            source_cluster_id: 1,
            source_topic_id: 1,
            first_id,
            last_id,
            complete: false,
            gaps: None,
        };
        let request =
            v1::BeginRestoreRequest { topic: TOPIC.to_owned(), restore: Some(restore), ..Default::default() };
        let begun = client.call(backup_service::BEGIN_RESTORE, &request).await.expect("the name is free");
        assert_eq!(begun.next_id, first_id);
        let topic = begun.topic.map(|topic| v1::TopicReference {
            name: topic.name,
            topic_id: topic.topic_id,
            partition: 0,
        });
        Self { client, topic }
    }

    async fn subscription(&self, position: u64) -> Result<u64, Status> {
        let saved = v1::SavedSubscription { consumer: CONSUMER.to_owned(), position, ..Default::default() };
        let request = v1::RestoreSubscriptionRequest { topic: self.topic.clone(), subscription: Some(saved) };
        Ok(self.client.call(backup_service::RESTORE_SUBSCRIPTION, &request).await?.instance)
    }

    pub(crate) async fn messages(&self, messages: &[v1::SavedMessage]) -> Result<u64, Status> {
        let request = v1::RestoreMessagesRequest {
            topic: self.topic.clone(),
            messages: messages.to_vec(),
            gap_position: None,
        };
        Ok(self.client.call(backup_service::RESTORE_MESSAGES, &request).await?.next_id)
    }

    pub(crate) async fn finish(&self) -> Result<(), Status> {
        let request = v1::FinishRestoreRequest { topic: self.topic.clone() };
        self.client.call(backup_service::FINISH_RESTORE, &request).await.map(drop)
    }
}

#[test]
fn restore_accepts_only_its_next_ids() {
    Simulation::check(1, |world| async move {
        let (_cluster, client) = start(&world).await;
        let restore = Restore::begin(&client, 5, 8).await;
        for invalid in [&[saved(4)][..], &[saved(8), saved(9)], &[saved(5), saved(7)], &[]] {
            assert_eq!(restore.messages(invalid).await.unwrap_err().code(), Code::InvalidArgument);
        }
        assert_eq!(restore.subscription(9).await.unwrap_err().code(), Code::InvalidArgument);
        assert_eq!(restore.messages(&[saved(6)]).await.unwrap(), 5, "a gap");
        assert_eq!(restore.messages(&[saved(5), saved(6)]).await.unwrap(), 7);
        assert_eq!(restore.messages(&[saved(5)]).await.unwrap(), 7, "a retry");
        assert_eq!(restore.finish().await.unwrap_err().code(), Code::FailedPrecondition);
        assert_eq!(restore.messages(&[saved(6), saved(7), saved(8)]).await.unwrap(), 9, "an overlap");
        restore.finish().await.unwrap();
        assert_eq!(restore.messages(&[saved(8)]).await.unwrap_err().code(), Code::FailedPrecondition);
        assert_eq!(client.push(TOPIC, "new", AckLevel::Ordered, TIMEOUT).await.unwrap().message_id, 9);
    });
}

#[test]
fn restore_rejects_acknowledgements_outside_its_ids() {
    Simulation::check(1, |world| async move {
        let (_cluster, client) = start(&world).await;
        let restore = Restore::begin(&client, 1, 8).await;
        for (from, to, expected) in [
            (2, 4, Code::InvalidArgument),
            (5, 5, Code::InvalidArgument),
            (8, 10, Code::InvalidArgument),
            (4, 9, Code::Ok),
        ] {
            let acknowledged = vec![v1::MessageIdRange { from, to }];
            let saved = v1::SavedSubscription {
                consumer: CONSUMER.to_owned(),
                position: 2,
                acknowledged,
                ..Default::default()
            };
            let request =
                v1::RestoreSubscriptionRequest { topic: restore.topic.clone(), subscription: Some(saved) };
            let result = client.call(backup_service::RESTORE_SUBSCRIPTION, &request).await;
            assert_eq!(result.map_or_else(|error| error.code(), |_| Code::Ok), expected, "{from}..{to}");
        }
    });
}

#[test]
fn placeholder_is_reported_as_expired() {
    Simulation::check(1, |world| async move {
        let (_cluster, client) = start(&world).await;
        let messages = [placeholder(3), saved(4), placeholder(5), saved(6)];
        let restore = Restore::begin(&client, 3, 6).await;
        restore.subscription(0).await.unwrap();
        restore.messages(&messages).await.unwrap();
        restore.finish().await.unwrap();

        let (mut ids, mut expired, mut next) = (Vec::new(), Vec::new(), 1);
        let read_on = async || {
            let page = client.read(TOPIC, next).await.unwrap();
            ids.extend(page.messages.iter().map(|message| message.message_id));
            expired.extend(page.expired.iter().flat_map(|range| range.from..range.to));
            next = page.next;
            (next == 7).then_some(())
        };
        eventually(TIMEOUT, "a reader to reach the end", read_on).await;
        assert_eq!((ids, expired), (vec![4, 6], vec![1, 2, 3, 5]));

        let (mut ids, mut expired, mut tokens) = (Vec::new(), Vec::new(), Vec::new());
        let pop_on = async || {
            let popped = client.pop(TOPIC, CONSUMER, std::mem::take(&mut tokens)).await.unwrap();
            for delivery in popped.deliveries {
                ids.push(delivery.message.unwrap().message_id);
                tokens.push(delivery.token);
            }
            for range in popped.expired {
                expired.extend(range.from..range.to);
                tokens.push(range.token);
            }
            (ids.len() + expired.len() >= 6).then_some(())
        };
        eventually(TIMEOUT, "a consumer to reach the end", pop_on).await;
        assert_eq!((ids, expired), (vec![4, 6], vec![1, 2, 3, 5]));

        let mut again = Vec::new();
        for from in [1, 4, 5, 6] {
            let read = v1::ReadSavedMessagesRequest {
                topic: restore.topic.clone(),
                from,
                last_id: 6,
                waiting: false,
            };
            again.extend(client.call(backup_service::READ_SAVED_MESSAGES, &read).await.unwrap().messages);
        }
        assert_eq!(again, messages, "a second backup keeps the placeholders and the original times");
    });
}

#[test]
fn old_token_is_rejected() {
    Simulation::check(1, |world| async move {
        let (_cluster, client) = start(&world).await;
        client.create_topic(TOPIC).await.unwrap();
        client.subscribe(TOPIC, CONSUMER).await.unwrap();
        client.push(TOPIC, "order 1", AckLevel::Ordered, TIMEOUT).await.unwrap();
        let pop = async || client.pop(TOPIC, CONSUMER, Vec::new()).await.ok()?.deliveries.pop();
        let delivery = eventually(TIMEOUT, "a delivery", &pop).await;
        delete_topic(&client, TOPIC).await.unwrap();

        let restore = Restore::begin(&client, 1, 1).await;
        restore.subscription(0).await.unwrap();
        restore.messages(&[saved(1)]).await.unwrap();
        restore.finish().await.unwrap();
        eventually(TIMEOUT, "a delivery from the restored topic", &pop).await;
        let error =
            Subscription { topic: TOPIC, consumer: CONSUMER }.ack(&client, &[delivery]).await.unwrap_err();
        assert_eq!(reason_of(&error).as_deref(), Some(reason::DELIVERY_EXPIRED));
    });
}
