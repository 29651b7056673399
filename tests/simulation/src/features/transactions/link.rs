//! A Kafka client's connection, with its retries.

use std::io;

use tokio::time::sleep;
use trunkline_kafka_wire::{ApiKey, ErrorCode, Request, Topic};

use crate::features::clients::{Clients, PAUSE};
use crate::features::kafka_client::{Connection, connect, in_time};
use crate::plan::index;

/// The errors that Kafka's clients retry.
const RETRIED: [ErrorCode; 8] = [
    ErrorCode::LEADER_NOT_AVAILABLE,
    ErrorCode::NOT_LEADER_OR_FOLLOWER,
    ErrorCode::REQUEST_TIMED_OUT,
    ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode::COORDINATOR_NOT_AVAILABLE,
    ErrorCode::NOT_COORDINATOR,
    ErrorCode::NOT_ENOUGH_REPLICAS,
    ErrorCode::UNSTABLE_OFFSET_COMMIT,
];
/// A link without a home moves before one in this many requests.
const MOVE_ODDS: u64 = 4;

/// The versions of the transaction protocol, before and after KIP-890.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    V1,
    V2,
}

/// Sends one request at a time. A cancelled call closes the connection.
pub(super) struct Link {
    clients: Clients,
    protocol: Protocol,
    /// The index of a datacenter. Without one, the link moves between all of them.
    home: Option<usize>,
    connection: Option<Connection>,
    has_retries: bool,
}

impl Link {
    pub(super) fn new(clients: &Clients, protocol: Protocol, home: Option<usize>) -> Self {
        Self { clients: clients.clone(), protocol, home, connection: None, has_retries: true }
    }

    /// Moves to `home`. Returns a link without retries that has the previous connection.
    pub(super) fn move_to(&mut self, home: usize) -> Self {
        let moved = Self::new(&self.clients, self.protocol, Some(home));
        Self { has_retries: false, ..std::mem::replace(self, moved) }
    }

    /// Repeats `request` until it succeeds, or fails with an error that is not retried.
    pub(super) async fn call<Q: Request>(
        &mut self,
        request: &Q,
        code_of: fn(&Q::Response) -> ErrorCode,
    ) -> Result<Q::Response, ErrorCode> {
        loop {
            let code = match self.attempt(request).await {
                Ok(response) if code_of(&response) == ErrorCode::NONE => return Ok(response),
                Ok(response) => code_of(&response),
                Err(_) => ErrorCode::REQUEST_TIMED_OUT,
            };
            tracing::debug!(api = ?Q::KEY, ?code, "a request of the transactional workload failed");
            self.connection = None;
            if !self.has_retries || !RETRIED.contains(&code) {
                return Err(code);
            }
            sleep(PAUSE).await;
        }
    }

    async fn attempt<Q: Request>(&mut self, request: &Q) -> io::Result<Q::Response> {
        let clients = &self.clients;
        let stays = self.home.is_some() || !clients.random.one_in(MOVE_ODDS);
        let mut connection = match self.connection.take().filter(|_| stays) {
            Some(connection) => connection,
            None => {
                connect(clients, self.home.unwrap_or_else(|| index(&clients.random, clients.all().len())))
                    .await?
            }
        };
        if self.protocol == Protocol::V1 {
            for (api, version) in [(ApiKey::Produce, 11), (ApiKey::TxnOffsetCommit, 3), (ApiKey::EndTxn, 3)] {
                connection.limit_version(api, version);
            }
        }
        let response = in_time(connection.call(request)).await?;
        self.connection = Some(connection);
        Ok(response)
    }
}

/// Returns the topics of a request for one partition.
pub(super) fn single<P>(topic: &str, partition: P) -> Vec<Topic<P>> {
    vec![Topic::new(topic, vec![partition])]
}
