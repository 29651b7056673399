//! Frees a client that keeps writing or reading at a broker that is not its leader.
//!
//! librdkafka can leave a partition at a former leader, and then ignores all metadata that names the same new one
//! (confluentinc/librdkafka#4976, seen in 2.16). After one response without a leader, it follows the next.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_kafka_wire::ErrorCode;
use trunkline_kafka_wire::messages::MetadataResponse;

use crate::call::ClusterView;

/// A client that follows the metadata has left within this time.
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// The times of the first and the last request that one connection has sent to the wrong broker.
#[derive(Debug, Default)]
pub(crate) struct StrayRequests(Mutex<Option<(Instant, Instant)>>);

impl StrayRequests {
    /// Records a request that needs the leader of a partition.
    pub(crate) fn record(&self, view: &ClusterView) {
        let mut times = self.times();
        *times = (!view.accepts_writes()).then(|| {
            let now = Instant::now();
            (times.map_or(now, |(first, _)| first), now)
        });
    }

    /// Removes the leaders from `response`, as during an election in Kafka, if the client is stuck.
    pub(crate) fn apply(&self, view: &ClusterView, mut response: MetadataResponse) -> MetadataResponse {
        let is_stuck = self.times().take_if(|(first, last)| *last - *first >= STUCK_AFTER).is_some();
        if is_stuck && !view.accepts_writes() {
            for partition in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
                (partition.error_code, partition.leader_id) = (ErrorCode::LEADER_NOT_AVAILABLE, -1);
            }
        }
        response
    }

    fn times(&self) -> MutexGuard<'_, Option<(Instant, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use trunkline_kafka_wire::messages::{PartitionMetadata, TopicMetadata};
    use trunkline_rpc::Router;

    use super::*;
    use crate::call::Call;

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_stays_at_the_wrong_broker_gets_no_leader() {
        let (stray, leader) = (StrayRequests::default(), Call::for_test(Router::new(), 0).view);
        let other = ClusterView { is_leader: false, ..ClusterView::clone(&leader) };
        let cut_off = ClusterView { fallback_id: Some(2), ..other.clone() };
        let topic = TopicMetadata { partitions: vec![PartitionMetadata::default()], ..Default::default() };
        for (case, view, requests_after_seconds, leader_id) in [
            ("pipelined requests", &other, vec![0, 0, 1], 0),
            ("the client has left", &other, vec![], 0),
            ("this broker leads again", &*leader, vec![9, 9], 0),
            ("this broker is the fallback", &cut_off, vec![9, 9], 0),
            ("first retries", &other, vec![9, 1, 1], 0),
            ("stuck", &other, vec![1], -1),
            ("next response", &other, vec![1], 0),
        ] {
            for seconds in requests_after_seconds {
                tokio::time::advance(Duration::from_secs(seconds)).await;
                stray.record(view);
            }
            let response = MetadataResponse { topics: vec![topic.clone()], ..Default::default() };
            assert_eq!(stray.apply(view, response).topics[0].partitions[0].leader_id, leader_id, "{case}");
        }
    }
}
