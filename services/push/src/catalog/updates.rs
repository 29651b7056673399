//! Waits until the stores of this datacenter reflect an update of a topic.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use trunkline_placement::replicas_in;
use trunkline_ports::{Peer, TrafficClass};
use trunkline_types::TopicId;
use trunkline_types::limits::EXPIRY_CHECK_INTERVAL;
use trunkline_wire::Message as _;
use trunkline_wire::internal::{ReadRequest, StoreFindTopicRequest, store_service};
use trunkline_wire::v1::{Topic, TopicOptions};

use super::WATERMARK_TIMEOUT;
use crate::handle::Server;
use crate::trace;

/// Enough for a store's progress report and the leader's next trim, which are both due once a second. The wait must be
/// bounded, because no message is trimmed while a datacenter is unreachable.
const WAIT_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for a trim to reach the stores of a dispatcher in another datacenter, in addition to the round trip.
const TRIM_MARGIN: Duration = Duration::from_millis(50);

impl Server {
    /// Returns when reads and pops reflect the update of `topic` at `index`, which expires the messages below
    /// `expired_below`. Also returns after [`WAIT_MAX`], at `deadline`, or when a later change replaces the update.
    pub(super) async fn await_stores(
        &self,
        topic: &Topic,
        index: u64,
        expired_below: u64,
        deadline: Instant,
    ) {
        let (map, id) = (self.host.map(), TopicId(topic.topic_id));
        let stores = replicas_in(&map, id.bucket(), &self.host.identity.datacenter);
        let waits = stores.iter().map(|store| async {
            let peer = Peer::new(store.address.as_str(), TrafficClass::Calls);
            // A store that does not respond serves no reads either.
            while !self.voters.is_changed_after(id, index)
                && self.has_applied(&peer, topic, expired_below).await == Some(false)
            {
                sleep(POLL_INTERVAL).await;
            }
        });
        let is_applied = timeout_at(deadline.min(Instant::now() + WAIT_MAX), join_all(waits)).await.is_ok();
        if is_applied && expired_below > 1 {
            // Dispatchers may still have the expired messages in memory.
            let checked_at = Instant::now() + EXPIRY_CHECK_INTERVAL + map.round_trip_worst() + TRIM_MARGIN;
            sleep_until(checked_at.min(deadline)).await;
        }
    }

    /// Returns `None` if the store does not respond or does not have the topic.
    async fn has_applied(&self, store: &Peer, topic: &Topic, expired_below: u64) -> Option<bool> {
        let (network, envelope) = (&self.host.network, Some(self.host.envelope()));
        let call_options = || trace::call_options(Instant::now() + WATERMARK_TIMEOUT);
        let find = StoreFindTopicRequest { envelope, name: topic.name.clone() };
        let found = network.call(store, store_service::FIND_TOPIC, &find, call_options()).await.ok()?;
        if found.topic_id != topic.topic_id {
            return None;
        }
        if TopicOptions::decode(found.options).ok()? != topic.options.clone().unwrap_or_default() {
            return Some(false);
        }
        // The read starts beyond every message, so only the topic's range of IDs is returned.
        let read =
            ReadRequest { envelope, topic_id: topic.topic_id, from: 1 << 62, max_messages: 1, max_bytes: 1 };
        Some(
            network.call(store, store_service::READ, &read, call_options()).await.ok()?.earliest
                >= expired_below,
        )
    }
}
