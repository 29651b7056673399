//! Checks G8: corruption of data that no client reads is repaired by the next scrubbing pass.
//!
//! Records decay on two stores. A third store stops, and one of the two keeps restarting at a fraction of the scrubbing
//! interval. The randomized scenario cannot include this, because its clients read every message, which also repairs it.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::v1::{AckLevel, Message};
use trunkline_message_store::COLUMN_FAMILIES;
use trunkline_testkit::eventually;
use trunkline_testkit::storage::Damage;
use trunkline_types::Role;

use super::setup::{Setup, small_map};
use crate::calls::push_all;
use crate::cluster::Cluster;
use crate::plan::index;
use crate::services::Options;

const TOPIC: &str = "archive";
/// Each batch has two messages, and is one row on disk.
const BATCHES: usize = 500;
/// Each damaged store gets one corrupt batch in every group of this many.
const GROUP: usize = 50;
const INTERVAL: Duration = Duration::from_secs(40);
const RESTART_INTERVAL: Duration = Duration::from_secs(12);
/// The next pass starts within one interval, and takes at most one more.
const REPAIR_TIMEOUT: Duration = INTERVAL.saturating_mul(2);

fn payload(number: usize) -> String {
    format!("message {number:04}")
}

/// Panics if the cluster fails before the corruption.
pub(super) async fn run(setup: Setup) -> Vec<String> {
    let map = small_map().round_trips(70).build();
    let mut options = Options::default();
    options.message_store.scrub_interval = INTERVAL;
    let (mut cluster, clients) = setup.start_with(&map, options).await;
    let client = &clients[0];
    client.create_topic(TOPIC).await.expect("there are no faults");
    let message = |number| Message { payload: payload(number).into(), ..Message::default() };
    // Concurrent pushes would share a batch.
    for number in 0..BATCHES {
        let messages = vec![message(number), message(BATCHES + number)];
        push_all(client, TOPIC, AckLevel::Local, messages).await.expect("there are no faults");
    }

    let records =
        *COLUMN_FAMILIES.iter().find(|family| family.name == "records").expect("stores have records");
    let mut stores: Vec<&str> = map.nodes_of(Role::MessageStore).map(|node| node.name.as_str()).collect();
    eventually(INTERVAL, "all stores to have the records", async || {
        stores.iter().all(|store| cluster.disk(store).len(records) == BATCHES).then_some(())
    })
    .await;
    sleep(Duration::from_secs(2 + setup.world.random.below(INTERVAL.as_secs()))).await;
    let [stopped, restarting, steady] =
        [(); 3].map(|()| stores.remove(index(&setup.world.random, stores.len())));
    cluster.crash(stopped);
    for store in [restarting, steady] {
        for first in (0..BATCHES).step_by(GROUP) {
            let damage = if setup.world.random.one_in(2) { Damage::Flipped } else { Damage::Unreadable };
            let part = payload(first + index(&setup.world.random, GROUP));
            assert_eq!(cluster.disk(store).damage(records, part.as_bytes(), damage), 1);
        }
    }
    let until = Instant::now() + REPAIR_TIMEOUT;
    let remaining =
        |cluster: &Cluster| [restarting, steady].map(|store| (store, cluster.disk(store).damaged_payloads()));
    while Instant::now() < until && remaining(&cluster).iter().any(|(_, count)| *count > 0) {
        cluster.crash(restarting);
        cluster.start_node(restarting);
        sleep(RESTART_INTERVAL).await;
    }
    cluster.assert_alive();
    let violation =
        |(store, count)| format!("{store} still has {count} corrupt batches after two scrubbing intervals");
    remaining(&cluster).into_iter().filter(|(_, count)| *count > 0).map(violation).collect()
}
