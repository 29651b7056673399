//! The gRPC service `BrokerService`: the states that Kafka gateways have reported recently. They are kept only in memory.

use std::collections::BTreeMap;
use std::sync::Mutex;

use prost::Message as _;
use tokio::time::Instant;
use trunkline_api::{Status, v1};
use trunkline_ports::NodeContext;
use trunkline_ports::services::BrokerService;
use trunkline_rpc::CallContext;
use trunkline_types::limits::GATEWAY_STATE_LIFETIME;
use trunkline_types::{MutexExt as _, NodeId};
use trunkline_wire::internal::{ExchangeGatewaysRequest, ExchangeGatewaysResponse, GatewayState};

const STATES_MAX: usize = 1_024;
/// Fits 32 slow producers with the longest names.
const STATE_BYTES_MAX: usize = 32 << 10;
/// The limit for the slow producers of one response.
const SLOW_PRODUCERS_MAX: usize = 100;

/// Serves `BrokerService`.
pub(crate) struct GatewayServer {
    ctx: NodeContext,
    states: Mutex<States>,
}

impl GatewayServer {
    pub(crate) fn new(ctx: NodeContext) -> Self {
        Self { ctx, states: Mutex::default() }
    }
}

impl BrokerService for GatewayServer {
    type Error = Status;

    async fn exchange_gateways(
        &self,
        _: CallContext,
        request: ExchangeGatewaysRequest,
    ) -> Result<ExchangeGatewaysResponse, Status> {
        let sender = NodeId(self.ctx.check_sender(request.envelope.as_ref())?.node);
        let mut states = self.states.locked();
        Ok(ExchangeGatewaysResponse { gateways: states.exchange(sender, request.state, &request.topic) })
    }
}

/// The last state of each gateway, with the time of its arrival.
#[derive(Default)]
struct States(BTreeMap<NodeId, (Instant, GatewayState)>);

impl States {
    /// Records `state` unless it exceeds a limit. Returns the recent states, with only the slow producers of `topic`.
    fn exchange(&mut self, sender: NodeId, state: Option<GatewayState>, topic: &str) -> Vec<GatewayState> {
        self.0.retain(|_, (at, _)| at.elapsed() < GATEWAY_STATE_LIFETIME);
        let has_room = self.0.len() < STATES_MAX || self.0.contains_key(&sender);
        if let Some(state) = state.filter(|state| has_room && state.encoded_len() <= STATE_BYTES_MAX) {
            self.0.insert(sender, (Instant::now(), state));
        }
        let mut room = if topic.is_empty() { 0 } else { SLOW_PRODUCERS_MAX };
        let report = |(_, state): &(Instant, GatewayState)| {
            let of_topic = state.slow_producers.iter().filter(|producer| producer.topic == topic).take(room);
            let located = |producer: &v1::SlowProducer| v1::SlowProducer {
                datacenter: state.datacenter.clone(),
                ..producer.clone()
            };
            let slow_producers: Vec<v1::SlowProducer> = of_topic.map(located).collect();
            room -= slow_producers.len();
            GatewayState {
                datacenter: state.datacenter.clone(),
                serving_ms: state.serving_ms,
                slow_producers,
            }
        };
        self.0.values().map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(serving_ms: u64, topics: &[&str]) -> Option<GatewayState> {
        let producer = |topic: &&str| v1::SlowProducer { topic: (*topic).to_owned(), ..Default::default() };
        let slow_producers = topics.iter().map(producer).collect();
        Some(GatewayState { datacenter: "nyc".to_owned(), serving_ms, slow_producers })
    }

    fn serving_ms(states: &mut States) -> Vec<u64> {
        states.exchange(NodeId(9), None, "").iter().map(|state| state.serving_ms).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn state_expires_unless_it_is_replaced() {
        let mut states = States::default();
        states.exchange(NodeId(1), state(1, &[]), "");
        states.exchange(NodeId(2), state(2, &[]), "");
        tokio::time::advance(GATEWAY_STATE_LIFETIME / 2).await;
        states.exchange(NodeId(2), state(0, &[]), "");
        assert_eq!(serving_ms(&mut states), [1, 0]);
        tokio::time::advance(GATEWAY_STATE_LIFETIME / 2).await;
        assert_eq!(serving_ms(&mut states), [0]);
    }

    #[tokio::test(start_paused = true)]
    async fn states_are_bounded() {
        let mut states = States::default();
        assert!(states.exchange(NodeId(1), state(1, &[&"x".repeat(STATE_BYTES_MAX)]), "").is_empty());
        let full = (0..STATES_MAX as u64).map(|id| (NodeId(id), (Instant::now(), GatewayState::default())));
        states.0.extend(full);
        states.exchange(NodeId(u64::MAX), state(5, &[]), "");
        states.exchange(NodeId(0), state(7, &[]), "");
        let serving = serving_ms(&mut states);
        assert_eq!((serving.len(), serving.iter().sum::<u64>()), (STATES_MAX, 7));
    }

    #[tokio::test(start_paused = true)]
    async fn response_has_only_the_slow_producers_of_the_topic() {
        let mut states = States::default();
        assert!(states.exchange(NodeId(1), state(1, &["a", "b"]), "")[0].slow_producers.is_empty());
        let found = states.exchange(NodeId(9), None, "b").remove(0).slow_producers;
        let found: Vec<_> =
            found.iter().map(|found| (found.topic.as_str(), found.datacenter.as_str())).collect();
        assert_eq!(found, [("b", "nyc")]);
    }
}
