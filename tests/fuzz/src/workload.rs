//! Valid calls that give a new cluster its topics, messages and subscriptions, and that are recorded as samples.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use prost_types::{Duration as WireDuration, FieldMask, Timestamp};
use trunkline_api::Status;
use trunkline_api::admin_v1::change_cluster_request::Operation;
use trunkline_api::admin_v1::{self, access_service, admin_service};
use trunkline_api::batch::RecordBatch;
use trunkline_api::method::Unary;
use trunkline_api::v1::{self, AckLevel, backup_service, pop_service, push_service, topic_service};
use trunkline_test_cluster::cluster::{desired_cluster, node_reference};
use trunkline_testkit::{Client, eventually, fixture};
use trunkline_types::limits::{PAYLOAD_CHUNK_BYTES, PAYLOAD_INLINE_BYTES_MAX};
use trunkline_types::{ClusterMap, Datacenter, GroupId, Node, Placement, Role, checksum};
use trunkline_wire::internal::{
    self, map_service, node_service, order_service, recovery_service, store_change_service,
};

use crate::samples::Call;

const TOPIC: &str = "main";
/// The recorded deletions name this topic, so that most cases leave [`TOPIC`] in place.
const SCRATCH: &str = "scratch";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Builds a message of the public API from some of its fields.
macro_rules! message {
    ($name:ident { $($field:ident: $value:expr),* }) => {
        message!(v1::$name { $($field: $value),* })
    };
    ($package:ident::$name:ident { $($field:ident: $value:expr),* }) => {{
        let mut message = $package::$name::default();
        $(message.$field = $value.into();)*
        message
    }};
}

// After the macro, which they use.
mod compaction;
mod kafka;

fn seconds(seconds: i64) -> WireDuration {
    WireDuration { seconds, nanos: 0 }
}

fn mask(path: &str) -> FieldMask {
    FieldMask { paths: vec![path.to_owned()] }
}

/// Uses every public method through the datacenter of `near`, and a few through that of `far`.
pub(crate) async fn populate(near: &Client, far: &Client) -> Result<(), Status> {
    publish(near, far).await?;
    publish_delayed(near).await?;
    consume(near, far).await?;
    use_partitions(near, far).await?;
    kafka::push_batches(near).await?;
    kafka::use_log(near).await?;
    kafka::use_consumer_groups(near, far).await?;
    kafka::use_transactions(near).await?;
    compaction::use_compaction(near, far).await?;
    back_up(near).await?;
    administer(near, far).await
}

async fn publish(near: &Client, far: &Client) -> Result<(), Status> {
    near.create_topic(TOPIC).await?;
    let message = |sequence: u64| {
        message!(Message {
            payload: "payload",
            key: format!("key-{}", sequence % 3),
            attributes: [("name".to_owned(), "value".to_owned())],
            producer_id: vec![7_u8; 16],
            ttl: seconds(86_400),
            producer_sequence: sequence
        })
    };
    let messages: Vec<_> = (1..=24).map(message).collect();
    let level = AckLevel::Everywhere;
    let push = message!(PushRequest { topic: TOPIC, messages: messages, ack_level: level });
    near.call(push_service::PUSH, &push).await?;
    let pushed = far.push(TOPIC, "payload", AckLevel::Ordered, TIMEOUT).await?;
    near.receipt(&pushed.receipt).await?;

    let (requests, mut responses) = near.push_stream().await?;
    let size = PAYLOAD_INLINE_BYTES_MAX + 1;
    let large = message!(LargeMessage { message: v1::Message::default(), payload_bytes: size as u64 });
    let first = message!(PushStreamRequest { topic: TOPIC, messages: [message(24)], ack_level: level });
    let _ = requests.send(&first).await;
    let _ =
        requests.send(&message!(PushStreamRequest { topic: TOPIC, large: large, ack_level: level })).await;
    for data in vec![0; size].chunks(PAYLOAD_CHUNK_BYTES as usize) {
        let chunk = message!(PayloadChunk { data: data.to_vec() });
        let _ = requests.send(&message!(PushStreamRequest { chunk: chunk })).await;
    }
    drop(requests);
    while responses.next().await?.is_some() {}
    near.fetch(TOPIC, pushed.message_id + 1).await?;
    let records = RecordBatch::encode(&[message(1), message(2)], 0).compress(v1::Compression::Lz4);
    let batch = message!(EncodedBatch {
        records: records.into_bytes(),
        producer_id: vec![7_u8; 16],
        producer_sequence: 24_u64
    });
    near.call(push_service::PUSH, &message!(PushRequest { topic: TOPIC, batch: batch, ack_level: level }))
        .await?;
    near.call(pop_service::READ, &message!(ReadRequest { topic: TOPIC, from: 1_u64, accept_batches: true }))
        .await?;
    near.read(TOPIC, 1).await?;
    let from_time = Timestamp { seconds: 1, nanos: 0 };
    far.call(pop_service::READ, &message!(ReadRequest { topic: TOPIC, from_time: from_time })).await.map(drop)
}

/// Leaves a topic with one released message, one that is waiting and one that is cancelled.
async fn publish_delayed(near: &Client) -> Result<(), Status> {
    let topic = "delayed";
    near.create_topic(topic).await?;
    let messages = [
        message!(Message { payload: "later", delay: seconds(3_600) }),
        message!(Message { payload: "now", deliver_at: Timestamp { seconds: 1, nanos: 0 } }),
        message!(Message { payload: "never", delay: seconds(3_600) }),
    ];
    near.call(push_service::PUSH, &message!(PushRequest { topic: topic, messages: messages })).await?;
    near.call(pop_service::READ, &message!(ReadRequest { topic: topic, wait: seconds(10) })).await?;
    near.call(pop_service::LIST_DELAYED_MESSAGES, &message!(ListDelayedMessagesRequest { topic: topic }))
        .await?;
    let cancel = message!(CancelDelayedMessagesRequest { topic: topic, delay_ids: [2_u64, 3] });
    near.call(pop_service::CANCEL_DELAYED_MESSAGES, &cancel).await.map(drop)
}

async fn consume(near: &Client, far: &Client) -> Result<(), Status> {
    let consumer = "explicit";
    let options = message!(SubscriptionOptions {
        start: message!(StartPosition { at: v1::start_position::At::MessageId(1) }),
        ack_deadline: seconds(60),
        filter: r#"-attributes:a OR (attributes."name" != "\x41" AND hasPrefix(attributes.b, "c"))"#,
        ack_mode: v1::AckMode::Explicit,
        retry: message!(RetryPolicy { min: seconds(1), max: seconds(2) }),
        dead_letter: message!(DeadLetterPolicy { topic: "letters", attempts: 2_u32 }),
        processing_time_max: seconds(600),
        delete_after_idle: seconds(86_400)
    });
    near.create_topic("letters").await?;
    let subscribe = message!(SubscribeRequest { topic: TOPIC, consumer: consumer, options: options });
    near.call(pop_service::SUBSCRIBE, &subscribe).await?;
    let pop =
        message!(PopRequest { topic: TOPIC, consumer: consumer, max_messages: 8_u32, wait: seconds(1) });
    for client in [near, far] {
        let deliveries = client.call(pop_service::POP, &pop).await?.deliveries;
        let token = |index: usize| -> Vec<Bytes> { vec![deliveries[index % deliveries.len()].token.clone()] };
        let extend = message!(ExtendDeadlineRequest {
            topic: TOPIC,
            consumer: consumer,
            tokens: token(0),
            deadline: seconds(90)
        });
        client.call(pop_service::EXTEND_DEADLINE, &extend).await?;
        let nack = message!(NackRequest { topic: TOPIC, consumer: consumer, tokens: token(1) });
        client.call(pop_service::NACK, &nack).await?;
        let release = message!(ReleaseRequest { topic: TOPIC, consumer: consumer, tokens: token(2) });
        client.call(pop_service::RELEASE, &release).await?;
        let ack = message!(AckRequest { topic: TOPIC, consumer: consumer, tokens: token(3) });
        client.call(pop_service::ACK, &ack).await?;
    }
    let get = message!(GetSubscriptionRequest { topic: TOPIC, consumer: consumer });
    far.call(pop_service::GET_SUBSCRIPTION, &get).await?;
    let names = [("trunkline-dead-letter-topic", TOPIC), ("trunkline-dead-letter-consumer", consumer)];
    let attributes = names.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let letter = message!(Message { payload: "letter", attributes: attributes });
    let push =
        message!(PushRequest { topic: "letters", messages: [letter], ack_level: AckLevel::Everywhere });
    near.call(push_service::PUSH, &push).await?;
    let list = message!(ListDeadLettersRequest { topic: TOPIC, consumer: consumer, page_size: 1_u32 });
    far.call(pop_service::LIST_DEAD_LETTERS, &list).await?;
    let redrive = message!(RedriveDeadLettersRequest {
        topic: TOPIC,
        consumer: consumer,
        ids: [1_u64, 2],
        force: true
    });
    near.call(pop_service::REDRIVE_DEAD_LETTERS, &redrive).await?;

    near.subscribe(TOPIC, "default").await?;
    let (requests, mut responses) = near.open(pop_service::CONSUME).await?;
    let start = message!(ConsumeStart { topic: TOPIC, consumer: "default", client_id: "client" });
    let credit = message!(ConsumeRequest { start: start, credit_messages: 4_u32, credit_bytes: 1_u64 << 20 });
    let _ = requests.send(&credit).await;
    while let Some(response) = responses.next().await? {
        if let Some(delivery) = response.deliveries.first() {
            let _ = requests.send(&message!(ConsumeRequest { acks: [delivery.token.clone()] })).await;
        } else if !response.acked.is_empty() {
            break;
        }
    }
    Ok(())
}

/// Leaves a topic that has grown to three partitions, and a subscription with progress in them.
async fn use_partitions(near: &Client, far: &Client) -> Result<(), Status> {
    let (topic, consumer) = ("partitioned", "default");
    let options = |partitions: u32| message!(TopicOptions { partitions: partitions });
    near.call(
        topic_service::CREATE_TOPIC,
        &message!(CreateTopicRequest { topic: topic, options: options(2) }),
    )
    .await?;
    near.subscribe(topic, consumer).await?;
    let grow =
        message!(UpdateTopicRequest { topic: topic, options: options(3), update_mask: mask("partitions") });
    near.call(topic_service::UPDATE_TOPIC, &grow).await?;
    let messages = [
        message!(Message { payload: "keyed", key: "key" }),
        message!(Message { payload: "named", partition: 1_u32 }),
        message!(Message { partition: 2_u32, producer_id: vec![7_u8; 16], producer_sequence: 1_u64 }),
    ];
    let push = message!(PushRequest { topic: topic, messages: messages, ack_level: AckLevel::Everywhere });
    near.call(push_service::PUSH, &push).await?;
    near.call(pop_service::READ, &message!(ReadRequest { topic: topic, from: 1_u64, partition: 1_u32 }))
        .await?;
    let deliveries = near.pop(topic, consumer, Vec::new()).await?.deliveries;
    let tokens: Vec<Bytes> = deliveries.into_iter().map(|delivery| delivery.token).collect();
    near.call(pop_service::ACK, &message!(AckRequest { topic: topic, consumer: consumer, tokens: tokens }))
        .await?;
    far.call(
        pop_service::GET_SUBSCRIPTION,
        &message!(GetSubscriptionRequest { topic: topic, consumer: consumer }),
    )
    .await?;
    let to = message!(StartPosition { at: v1::start_position::At::MessageId(1) });
    let seek = message!(SeekRequest { topic: topic, consumer: consumer, to: to, partition: 2_u32 });
    near.call(pop_service::SEEK, &seek).await?;

    let (requests, mut responses) = near.open(pop_service::CONSUME).await?;
    let start = message!(ConsumeStart { topic: topic, from_ids: [1_u64, 1] });
    let credit = message!(ConsumeRequest { start: start, credit_messages: 4_u32, credit_bytes: 1_u64 << 20 });
    let _ = requests.send(&credit).await;
    responses.next().await.map(drop)
}

/// Reads [`TOPIC`] as a backup does. Completes one restore, and leaves another incomplete, so that its calls stay valid.
async fn back_up(near: &Client) -> Result<(), Status> {
    let reference = |topic: Option<v1::Topic>| {
        topic.map(|topic| message!(TopicReference { name: topic.name, topic_id: topic.topic_id }))
    };
    let get = message!(GetTopicRangeRequest { topic: message!(TopicReference { name: TOPIC }) });
    let range = near.call(backup_service::GET_TOPIC_RANGE, &get).await?;
    let source = reference(range.topic).unwrap_or_default();
    let list = message!(ListSavedSubscriptionsRequest { topic: source.clone() });
    near.call(backup_service::LIST_SAVED_SUBSCRIPTIONS, &list).await?;
    near.call(backup_service::GET_TRANSACTION_BOUNDARY, &v1::GetTransactionBoundaryRequest::default())
        .await?;
    let list = message!(ListSavedOffsetsRequest { topic: source.clone() });
    let offsets = near.call(backup_service::LIST_SAVED_OFFSETS, &list).await?.consumer_groups.pop();
    let list = message!(ListSavedProducersRequest { topic: source.clone() });
    let producers = near.call(backup_service::LIST_SAVED_PRODUCERS, &list).await?.producers;
    let read = message!(ReadSavedMessagesRequest { topic: source.clone(), from: 1_u64, last_id: 2_u64 });
    let messages = near.call(backup_service::READ_SAVED_MESSAGES, &read).await?.messages;

    let begin = async |name: &str, last_id: u64| {
        let restore = message!(TopicRestore {
            restore_id: 1_u64,
            source_cluster_id: range.cluster_id,
            source_topic_id: source.topic_id,
            first_id: 1_u64,
            last_id: last_id
        });
        let request = message!(BeginRestoreRequest { topic: name, restore: restore });
        near.call(backup_service::BEGIN_RESTORE, &request).await.map(|begun| reference(begun.topic))
    };
    let finish = message!(FinishRestoreRequest { topic: begin("restored", 0).await? });
    near.call(backup_service::FINISH_RESTORE, &finish).await?;
    let topic = begin("restoring", 9).await?;
    let subscription = message!(SavedSubscription { consumer: "default", position: 1_u64 });
    let request = message!(RestoreSubscriptionRequest { topic: topic.clone(), subscription: subscription });
    near.call(backup_service::RESTORE_SUBSCRIPTION, &request).await?;
    let request = message!(RestoreOffsetsRequest { topic: topic.clone(), offsets: offsets });
    near.call(backup_service::RESTORE_OFFSETS, &request).await?;
    let request = message!(RestoreProducersRequest { topic: topic.clone(), producers: producers });
    near.call(backup_service::RESTORE_PRODUCERS, &request).await?;
    let request = message!(RestoreMessagesRequest { topic: topic.clone(), messages: messages });
    let next_id = near.call(backup_service::RESTORE_MESSAGES, &request).await?.next_id;

    // A short payload keeps the request small enough to be a sample.
    let (chunk, hash) = ("payload", checksum(b"payload"));
    let large = message!(LargePayload { bytes: chunk.len() as u64, checksum: hash });
    let received = message!(ReceivedMessage { message_id: next_id, large: large });
    let saved =
        message!(SavedMessage { received: received, commit_time: Timestamp { seconds: 1, nanos: 0 } });
    let request = message!(RestoreLargeMessageRequest {
        topic: topic,
        message: saved,
        chunk_checksums: [hash],
        chunk: chunk
    });
    let (requests, mut responses) = near.open(backup_service::RESTORE_LARGE_MESSAGE).await?;
    let _ = requests.send(&request).await;
    while responses.next().await?.is_some() {}
    Ok(())
}

async fn administer(near: &Client, far: &Client) -> Result<(), Status> {
    let consumer = "default";
    let options = message!(TopicOptions { retention_age: seconds(3_600), retention_bytes: 1_u64 << 30 });
    let create = message!(CreateTopicRequest { topic: SCRATCH, options: options.clone() });
    near.call(topic_service::CREATE_TOPIC, &create).await?;
    let update =
        message!(UpdateTopicRequest { topic: TOPIC, options: options, update_mask: mask("retention_age") });
    near.call(topic_service::UPDATE_TOPIC, &update).await?;
    near.call(topic_service::GET_TOPIC, &message!(GetTopicRequest { topic: TOPIC })).await?;
    near.call(topic_service::LIST_TOPICS, &message!(ListTopicsRequest { page_size: 1_u32 })).await?;
    let to = message!(StartPosition { at: v1::start_position::At::MessageId(2) });
    far.call(pop_service::SEEK, &message!(SeekRequest { topic: TOPIC, consumer: consumer, to: to })).await?;
    let update = message!(UpdateSubscriptionRequest {
        topic: TOPIC,
        consumer: consumer,
        options: message!(SubscriptionOptions { ack_deadline: seconds(20) }),
        update_mask: mask("ack_deadline")
    });
    near.call(pop_service::UPDATE_SUBSCRIPTION, &update).await?;
    let list = message!(ListSubscriptionsRequest { page_size: 1_u32, with_status: true });
    near.call(pop_service::LIST_SUBSCRIPTIONS, &list).await?;
    near.call(pop_service::GET_HISTORY, &message!(GetHistoryRequest { topic: TOPIC })).await?;
    near.subscribe(SCRATCH, SCRATCH).await?;
    let delete = message!(DeleteSubscriptionRequest { topic: SCRATCH, consumer: SCRATCH });
    near.call(pop_service::DELETE_SUBSCRIPTION, &delete).await?;
    near.call(topic_service::DELETE_TOPIC, &message!(DeleteTopicRequest { topic: SCRATCH })).await.map(drop)
}

/// Checks that a message that is pushed to a new topic through `near` can be popped through `far`.
///
/// # Panics
/// If that does not succeed within 30 simulated seconds.
pub(crate) async fn canary(near: &Client, far: &Client, topic: &str) {
    let round_trip = async || {
        near.create_topic(topic).await.ok()?;
        far.subscribe(topic, topic).await.ok()?;
        near.push(topic, "canary", AckLevel::Ordered, TIMEOUT).await.ok()?;
        let delivery = far.pop(topic, topic, Vec::new()).await.ok()?.deliveries.pop()?;
        (delivery.message?.message?.payload == "canary").then_some(())
    };
    eventually(TIMEOUT, "a canary message to be pushed and popped", round_trip).await;
}

/// Returns the two nodes that serve NodeService and AdminService. The first has the cluster map and the second is new.
pub(crate) fn operator_nodes() -> [Node; 2] {
    [8, 9].map(|number| fixture::node(Role::MessageId, &"nyc".into(), number))
}

/// Returns the placement of `map` with a fourth datacenter.
pub(crate) fn grown(map: &ClusterMap) -> Placement {
    let mut grown = map.placement().to_placement();
    let round_trip_ms = map.datacenters.iter().map(|other| (other.name.clone(), 1)).collect();
    grown.datacenters.push(Datacenter { name: "lax".into(), round_trip_ms, ..map.datacenters[0].clone() });
    let roles = Role::ALL.into_iter().filter(|role| role.is_stateful());
    grown.nodes.extend(roles.map(|role| fixture::node(role, &"lax".into(), 1)));
    grown
}

fn call<Q: prost::Message, A>(to: &Node, method: Unary<Q, A>, request: &Q) -> Call {
    let requests = vec![request.encode_to_vec().into()];
    Call { path: method.path(), address: to.address.clone(), requests, responses: Vec::new() }
}

/// Returns one request for each way of changing the placement.
fn change_operations(map: &ClusterMap) -> [Operation; 7] {
    let store = |number| fixture::node(Role::MessageStore, &"nyc".into(), number);
    let ([_, new], old) = (operator_nodes(), fixture::node(Role::MessageId, &"nyc".into(), 1).name);
    [
        Operation::AddStores(admin_v1::AddStores { stores: vec![node_reference(&store(3))] }),
        Operation::DrainStores(admin_v1::DrainStores { stores: vec![store(2).name] }),
        Operation::AddDatacenters(desired_cluster(map, grown(map).view())),
        Operation::RemoveDatacenter(admin_v1::RemoveDatacenter {
            datacenter: "sea".into(),
            accept_data_loss: false,
        }),
        Operation::ReplaceNode(admin_v1::ReplaceNode { old, new: Some(node_reference(&new)) }),
        Operation::Apply(desired_cluster(map, map.placement())),
        Operation::RebalanceStores(admin_v1::RebalanceStores { datacenter: "nyc".into() }),
    ]
}

/// Returns samples of the calls that set the archive locations, and that stores make to archive.
fn archive_calls(map: &ClusterMap, admin: &Node, voter: &Node, store: &Node) -> [Call; 5] {
    let (cluster, url) = (map.cluster.0, "s3://nyc".to_owned());
    let set = admin_v1::SetArchiveLocationsRequest { default_url: url.clone(), ..Default::default() };
    let forwarded = internal::MapSetArchiveLocationsRequest { cluster, request: Some(set.clone()) };
    let (datacenter, step) = ("nyc".to_owned(), internal::LocationStep::ReadMarker.into());
    let check = internal::CheckLocationRequest { cluster, datacenter, url, step, ..Default::default() };
    let envelope = Some(internal::Envelope {
        cluster,
        map_version: 1,
        node: store.id.0,
        feature_version_max: map.features.required.0,
        ..Default::default()
    });
    let upload = Some(internal::ArchiveUpload { map_version: 1, ..Default::default() });
    let sweep = internal::ConfirmSweepRequest { envelope, ..Default::default() };
    [
        call(
            voter,
            order_service::ARCHIVE,
            &internal::ArchiveRequest { envelope, topic_id: 1 << 16, upload },
        ),
        call(store, internal::replication_service::CONFIRM_SWEEP, &sweep),
        call(admin, admin_service::SET_ARCHIVE_LOCATIONS, &set),
        call(voter, map_service::SET_ARCHIVE_LOCATIONS, &forwarded),
        call(store, store_change_service::CHECK_LOCATION, &check),
    ]
}

/// Returns samples of the calls that start, watch and end a change of the placement.
pub(crate) fn change_calls(map: &ClusterMap) -> Vec<Call> {
    let ([admin, _], cluster) = (operator_nodes(), map.cluster.0);
    let [voter, store] =
        [Role::MessageId, Role::MessageStore].map(|role| fixture::node(role, &"nyc".into(), 1));
    let (change_id, rate_limit, group) = (2, 1_000, GroupId::ordering(0).to_u32());
    let feature_version = map.features.active.0;
    let declare = internal::OrderDeclareDatacenterRequest {
        envelope: Some(internal::Envelope {
            cluster,
            node: admin.id.0,
            feature_version_max: feature_version,
            ..Default::default()
        }),
        datacenter: "sea".into(),
        lost: false,
    };
    let envelope = declare.envelope;
    let recover_cluster = admin_v1::RecoverClusterRequest { datacenters: vec!["nyc".into()], dry_run: true };
    let recover_group = internal::RecoverGroupRequest {
        envelope,
        group: GroupId::MAP.to_u32(),
        node: voter.id.0,
        recovery: 1,
        entry: serde_json::to_vec(map).expect("a map always serializes").into(),
        dry_run: true,
        ..Default::default()
    };
    let mut calls = vec![
        call(&voter, order_service::DECLARE_DATACENTER, &declare),
        call(
            &admin,
            admin_service::DECLARE_DATACENTER,
            &admin_v1::DeclareDatacenterRequest { datacenter: "sea".into(), lost: false },
        ),
        call(&admin, admin_service::CANCEL_CHANGE, &admin_v1::CancelChangeRequest { change_id }),
        call(
            &admin,
            admin_service::SET_CHANGE_RATE,
            &admin_v1::SetChangeRateRequest { change_id, rate_limit },
        ),
        call(&voter, map_service::GET_CHANGE, &internal::MapGetChangeRequest { cluster }),
        call(&voter, map_service::CANCEL_CHANGE, &internal::MapCancelChangeRequest { cluster, change_id }),
        call(
            &voter,
            map_service::SET_CHANGE_RATE,
            &internal::MapSetChangeRateRequest { cluster, change_id, rate_limit },
        ),
        call(&admin, admin_service::FINALIZE_UPGRADE, &admin_v1::FinalizeUpgradeRequest { feature_version }),
        call(
            &voter,
            map_service::FINALIZE_UPGRADE,
            &internal::MapFinalizeUpgradeRequest { cluster, feature_version },
        ),
        call(&admin, admin_service::RECOVER_CLUSTER, &recover_cluster),
        call(&voter, recovery_service::INSPECT_GROUP, &internal::InspectGroupRequest { envelope, group }),
        call(&voter, recovery_service::RECOVER_GROUP, &recover_group),
        call(&voter, map_service::CONFIRM_MAP, &internal::ConfirmMapRequest { cluster }),
        call(&voter, map_service::GET_FENCE, &internal::GetFenceRequest { cluster, group }),
        call(
            &store,
            store_change_service::POLL_STORE,
            &internal::PollStoreRequest { cluster, with_buckets: true },
        ),
    ];
    calls.extend(archive_calls(map, &admin, &voter, &store));
    for operation in change_operations(map) {
        let request = admin_v1::ChangeClusterRequest { operation: Some(operation), ..Default::default() };
        calls.push(call(&admin, admin_service::CHANGE_CLUSTER, &request));
        let request = internal::MapChangeClusterRequest { cluster, request: Some(request) };
        calls.push(call(&voter, map_service::CHANGE_CLUSTER, &request));
    }
    calls
}

/// Returns samples of the other calls that the workload does not make: those that create the cluster map or change its
/// policy, copies of an index and of a log, and a measurement of stored bytes.
pub(crate) fn operator_calls(map: &ClusterMap) -> [Call; 17] {
    let json = |map: &ClusterMap| Bytes::from(serde_json::to_vec(map).expect("a map is plain data"));
    let ([admin, new], cluster) = (operator_nodes(), map.cluster.0);
    let voter = map.nodes_of(Role::MessageId).next().expect("the map is valid");
    let mut founded = map.clone();
    founded.nodes.push(new.clone());
    let (shop, push) = ("shop", [i32::from(admin_v1::Permission::Push)]);
    let grant = admin_v1::GrantRequest {
        principal: shop.into(),
        permissions: push.into(),
        prefix: TOPIC.into(),
        exact: true,
        ..Default::default()
    };
    let revoke = admin_v1::RevokeRequest { principal: shop.into(), all: true, ..Default::default() };
    let limit = Some(admin_v1::LimitUpdate { value: Some(1 << 20) });
    let traffic =
        admin_v1::SetPrincipalQuotaRequest { principal: shop.into(), streams: limit, ..Default::default() };
    let topics = admin_v1::SetPrefixQuotaRequest { prefix: shop.into(), topics: limit, ..Default::default() };
    let revocation = Some(admin_v1::Revocation { principal: shop.into(), ..Default::default() });
    let revoked = admin_v1::AddRevocationRequest { revocation: revocation.clone() };
    let change = Bytes::from_static(br#"{"grant":["shop",[{"permission":"consume","prefix":"a."}]]}"#);
    let store = map.nodes_of(Role::MessageStore).next().expect("the map is valid");
    let topic = internal::IndexTopicCursor {
        topic_id: 1,
        times_from: 1,
        sequences_from: 1,
        aborted_from: 1,
        archived_from: 1,
    };
    let envelope = Some(internal::Envelope {
        cluster,
        map_version: 1,
        node: store.id.0,
        feature_version_max: map.features.required.0,
        ..Default::default()
    });
    let copy = internal::CopyIndexRequest {
        envelope,
        group: GroupId::ordering(0).to_u32(),
        buckets: vec![0, 1],
        cursors: Some(internal::IndexCursors { topics: vec![topic], ..Default::default() }),
    };
    let incarnation = Some(internal::Incarnation { counter: 1, random: 1 });
    let log = Some(internal::LogId { node: store.id.0, incarnation, ordinal: 1, ..Default::default() });
    let copy_log = internal::CopyLogRequest { envelope, log, from: 1 };
    let stream = |path, request: Vec<u8>| Call {
        path,
        address: store.address.clone(),
        requests: vec![request.into()],
        responses: Vec::new(),
    };
    [
        stream(internal::replication_service::COPY_INDEX.path(), copy.encode_to_vec()),
        stream(internal::replication_service::COPY_LOG.path(), copy_log.encode_to_vec()),
        call(&admin, access_service::GRANT, &grant),
        call(&admin, access_service::REVOKE, &revoke),
        call(&admin, access_service::LIST_GRANTS, &admin_v1::ListGrantsRequest { principal: shop.into() }),
        call(&admin, access_service::DESCRIBE_CALLER, &admin_v1::DescribeCallerRequest {}),
        call(&admin, access_service::SET_PRINCIPAL_QUOTA, &traffic),
        call(&admin, access_service::SET_PREFIX_QUOTA, &topics),
        call(&admin, access_service::ADD_REVOCATION, &revoked),
        call(&admin, access_service::LIST_REVOCATIONS, &admin_v1::ListRevocationsRequest {}),
        call(&admin, access_service::DELETE_REVOCATION, &admin_v1::DeleteRevocationRequest { revocation }),
        call(&admin, node_service::AWAIT_POLICY, &internal::AwaitPolicyRequest { version: 0 }),
        call(
            voter,
            map_service::CHANGE_POLICY,
            &internal::ChangePolicyRequest { cluster, change, ..Default::default() },
        ),
        call(voter, map_service::GET_POLICY, &internal::GetPolicyRequest { cluster }),
        call(&new, node_service::BOOTSTRAP, &internal::BootstrapRequest { map: json(&founded) }),
        call(&admin, admin_service::SCRUB, &admin_v1::ScrubRequest::default()),
        call(
            store,
            internal::store_service::MEASURE_STORAGE,
            &internal::MeasureStorageRequest { cluster, buckets: vec![0] },
        ),
    ]
}
