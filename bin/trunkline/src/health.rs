//! `trunkline health`: a gRPC health check for scripts and container probes.

mod can_drain;

use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::time::Instant;
use trunkline_api::method::Unary;
use trunkline_cli::Printer;
use trunkline_rpc::{CallOptions, Network, Peer, Process, TrafficClass};
use trunkline_transport::GrpcTransport;

use crate::node_credentials::NodeCredentials;

/// The subset of the `grpc.health.v1` messages that this command needs.
mod proto {
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub(super) struct HealthCheckRequest {
        #[prost(string, tag = "1")]
        pub(super) service: String,
    }

    #[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
    pub(super) struct HealthCheckResponse {
        #[prost(int32, tag = "1")]
        pub(super) status: i32,
    }
}

const CHECK: Unary<proto::HealthCheckRequest, proto::HealthCheckResponse> =
    Unary::new("/grpc.health.v1.Health/Check");
const SERVING: i32 = 1;

/// Check whether a node is serving. Exits with 0 if it is, and with 1 if it is not or is unreachable.
#[derive(Clone, Debug, Args)]
pub struct Health {
    /// HOST:PORT of any listener of a node: clients, internal or admin.
    #[arg(long, default_value = "127.0.0.1:7120")]
    address: String,
    /// The gRPC service to check, such as trunkline.v1.PushService, or `alive` to check only that the process
    /// responds. By default the whole node is checked.
    #[arg(long, default_value = "")]
    service: String,
    /// Check whether the node can be stopped safely, instead of whether it is serving. Exits with 0 if,
    /// without this node, its Raft groups keep a majority and its buckets keep enough replicas. --address
    /// must be the node's internal listener. With TLS, this check needs a node or operator certificate; the others need
    /// no credentials.
    #[arg(long, conflicts_with = "service", requires = "address")]
    can_drain: bool,
    /// How long to wait for a response.
    #[arg(long, default_value = "3s", value_parser = humantime::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    credentials: NodeCredentials,
}

impl Health {
    /// Runs `trunkline health`.
    pub(crate) async fn run(&self, process: &Process, out: &mut Printer) -> anyhow::Result<()> {
        self.check(process).await?;
        let passed = if self.can_drain { "can-drain" } else { "serving" };
        Ok(out.print_json(json!({"address": self.address, "passed": passed}))?)
    }

    /// Checks that the node is serving or, with `--can-drain`, that it can be stopped
    /// safely.
    ///
    /// # Errors
    /// Fails if the node is unreachable, is not serving or, with `--can-drain`, cannot be stopped safely.
    pub async fn check(&self, process: &Process) -> anyhow::Result<()> {
        let request = proto::HealthCheckRequest { service: self.service.clone() };
        let options = CallOptions::until(Instant::now() + self.timeout);
        if self.can_drain {
            return can_drain::check(&self.credentials.network(process, &[])?, &self.address, options).await;
        }
        // Every listener accepts health checks in plaintext.
        let network = Network::new(GrpcTransport::new(process.clone()));
        let peer = Peer::new(self.address.as_str(), TrafficClass::Calls);
        let response = network.call(&peer, CHECK, &request, options).await;
        match response {
            Ok(response) if response.status == SERVING => Ok(()),
            Ok(_) => anyhow::bail!("{} is not serving", self.address),
            Err(error) => anyhow::bail!("{}: {}", self.address, error.message()),
        }
    }
}
