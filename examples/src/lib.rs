//! Helpers that the examples share.

use trunkline_client::api::Message;
use trunkline_client::{Client, ConnectError, Delivery, Endpoints, Status};

/// Connects to the endpoints in `TRUNKLINE_ENDPOINTS` (`nyc=HOST:PORT,…`), or to `trunkline dev` if the variable
/// is not set.
///
/// # Errors
/// Fails if the variable is not a valid list of endpoints, or if no endpoint is reachable.
pub async fn connect() -> Result<Client, ConnectError> {
    match std::env::var("TRUNKLINE_ENDPOINTS") {
        Ok(endpoints) => Client::connect(&endpoints).await,
        Err(_) => Client::builder(Endpoints::dev()).connect().await,
    }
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
