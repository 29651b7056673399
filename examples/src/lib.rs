//! What the examples share.

use anyhow::Context as _;
use trunkline_client::api::Message;
use trunkline_client::{Client, Delivery, Endpoints, Options, Status};
use trunkline_ports::Network;
use trunkline_runtime::OsProcess;
use trunkline_transport::GrpcTransport;

/// A client of the datacenters that `TRUNKLINE_ENDPOINTS` names (`nyc=HOST:PORT,…`), else of `trunkline dev`.
///
/// # Errors
/// Where the variable names none.
pub fn client() -> anyhow::Result<Client> {
    let endpoints = match std::env::var("TRUNKLINE_ENDPOINTS") {
        Ok(endpoints) => endpoints.parse().context("TRUNKLINE_ENDPOINTS")?,
        Err(_) => Endpoints::of_dev(),
    };
    let process = OsProcess::new(|why| panic!("{why}")).process();
    let network = Network::new(GrpcTransport::new(process.clone(), "example".into(), None));
    Ok(Client::new(network, process, &endpoints, Options::default()))
}

/// A delivery's message with its payload, which above 1 MiB does not come with it.
///
/// # Errors
/// Where the payload cannot be fetched.
pub async fn whole(client: &Client, topic: &str, delivery: &Delivery) -> Result<Message, Status> {
    let mut message = delivery.message().clone();
    if delivery.received().large.is_some() {
        message.payload = client.fetch(topic, delivery.id()).all().await?;
    }
    Ok(message)
}
