//! Tests of the client against scripted fake servers.

mod batches;
mod calls;
mod compaction;
mod connecting;
mod consuming;
mod credentials;
mod large;
mod partitions;
mod producers;
mod resending;
mod searching;
mod streams;

use std::time::Duration;

use trunkline_testkit::fakes::FakeEndpoint;
use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork};

use crate::{Client, Endpoint, Endpoints, Options};

/// A client in nyc, and fake servers in nyc, mci and sea, which are 0, 33 and 70 ms away.
struct Fixture {
    network: SimulatedNetwork,
    servers: Vec<FakeEndpoint>,
    client: Client,
}

impl Fixture {
    fn new() -> Self {
        Self::with_options(Options::default())
    }

    /// Creates a fixture whose client assigns no producer IDs.
    fn without_producers() -> Self {
        Self::with_options(Options { producers: false, ..Options::default() })
    }

    fn with_options(options: Options) -> Self {
        let network = SimulatedNetwork::new(&Random::new(3));
        network.apply_map(&MapBuilder::three_datacenters().build());
        let servers: Vec<_> = ["sea", "mci", "nyc"]
            .map(|name| FakeEndpoint::start(&network, name, &format!("{name}-server:7001")))
            .into();
        let endpoint = |server: &FakeEndpoint| Endpoint {
            datacenter: server.datacenter.clone(),
            address: server.address.clone(),
        };
        let endpoints = Endpoints::new(servers.iter().map(endpoint).collect()).expect("three");
        let process = network.process("client", &"nyc".into());
        let client = Client::with_network(network.network(&process), process.process(), &endpoints, options);
        Self { network, servers, client }
    }

    fn server(&self, datacenter: &str) -> &FakeEndpoint {
        self.servers.iter().find(|server| server.datacenter == datacenter).expect("one of the three")
    }

    /// Returns the number of messages accepted by nyc, mci and sea.
    fn accepted(&self) -> [usize; 3] {
        ["nyc", "mci", "sea"].map(|name| self.server(name).accepted())
    }
}

async fn sleep_ms(millis: u64) {
    tokio::time::sleep(Duration::from_millis(millis)).await;
}
