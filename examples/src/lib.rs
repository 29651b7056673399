//! Helpers that the examples share.
//!
//! For a secured cluster, every example takes `--ca FILE`, `--token TOKEN|FILE`, `--cert FILE` and `--cert-key FILE`
//! before its other arguments, or the variables `TRUNKLINE_CA`, `TRUNKLINE_TOKEN`, `TRUNKLINE_CERT` and
//! `TRUNKLINE_CERT_KEY`.

use std::env;

use trunkline_client::api::Message;
use trunkline_client::{Client, ConnectError, Credentials, Delivery, Endpoints, Status};

/// Returns the credentials in the leading options or in the environment, and the remaining arguments.
pub fn parse_arguments() -> (Credentials, impl Iterator<Item = String>) {
    const OPTIONS: [&str; 4] = ["--ca", "--token", "--cert", "--cert-key"];
    let mut values = ["TRUNKLINE_CA", "TRUNKLINE_TOKEN", "TRUNKLINE_CERT", "TRUNKLINE_CERT_KEY"]
        .map(|name| env::var(name).ok());
    let mut arguments = env::args().skip(1).peekable();
    while let Some(index) = arguments.peek().and_then(|next| OPTIONS.iter().position(|option| option == next))
    {
        values[index] = arguments.nth(1);
    }
    let [ca, token, cert, key] = values.each_ref().map(Option::as_deref);
    (Credentials::from_arguments(ca, token, cert, key), arguments)
}

/// Connects to the endpoints in `TRUNKLINE_ENDPOINTS` (`nyc=HOST:PORT,…`), or to `trunkline dev` if the variable
/// is not set.
///
/// # Errors
/// Fails if the variable is not a valid list of endpoints, if no endpoint is reachable, or if the credentials are wrong.
pub async fn connect(credentials: Credentials) -> Result<Client, ConnectError> {
    let endpoints =
        env::var("TRUNKLINE_ENDPOINTS").map_or_else(|_| Ok(Endpoints::dev()), |text| text.parse())?;
    Client::builder(endpoints).credentials(credentials).connect().await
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
