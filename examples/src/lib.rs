//! Helpers that the examples share.

use anyhow::Context as _;
use trunkline_client::api::Message;
use trunkline_client::{Client, Delivery, Endpoints, Options, Status};
use trunkline_ports::Network;
use trunkline_runtime::OsProcess;
use trunkline_transport::GrpcTransport;

/// Returns a client for the endpoints in `TRUNKLINE_ENDPOINTS` (`nyc=HOST:PORT,…`), or for `trunkline dev` if
/// the variable is not set.
///
/// # Errors
/// Fails if the variable is set but is not a valid list of endpoints.
pub fn client() -> anyhow::Result<Client> {
    let endpoints = match std::env::var("TRUNKLINE_ENDPOINTS") {
        Ok(endpoints) => endpoints.parse().context("TRUNKLINE_ENDPOINTS")?,
        Err(_) => Endpoints::dev(),
    };
    let process = OsProcess::new(|reason| panic!("{reason}")).process();
    let network = Network::new(GrpcTransport::new(process.clone()));
    Ok(Client::new(network, process, &endpoints, Options::default()))
}

/// Returns the message of a delivery with its payload. A payload above 1 MiB is fetched separately.
///
/// # Errors
/// Fails if the payload cannot be fetched.
pub async fn message_with_payload(
    client: &Client,
    topic: &str,
    delivery: &Delivery,
) -> Result<Message, Status> {
    let mut message = delivery.message().clone();
    if delivery.received().large.is_some() {
        message.payload = client.fetch(topic, delivery.id()).all().await?;
    }
    Ok(message)
}
