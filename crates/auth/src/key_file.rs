//! Key files for Google's client libraries, which sign their own tokens with the RSA key of a service account
//! (<https://google.aip.dev/auth/4111>).
//!
//! Servers keep no list of these keys. A client copies its file's key ID into the header of each token, so the key ID
//! carries the proof: it contains a token of the cluster's own issuer, which names the principal and, in the claim `cnf`
//! (RFC 7800), the public key. That inner token has an audience of its own, so it is useless without the private key.

use serde_json::{Map, Value};

/// The start of a key ID, before the inner token.
pub(crate) const KEY_ID_PREFIX: &str = "trunkline-key.";
/// The audience of the tokens that clients sign for the Pub/Sub API, whichever server they call.
pub(crate) const PUBSUB_AUDIENCE: &str = "https://pubsub.googleapis.com/";
/// Some clients state one of these scopes instead of an audience.
const PUBSUB_SCOPES: [&str; 2] =
    ["https://www.googleapis.com/auth/pubsub", "https://www.googleapis.com/auth/cloud-platform"];

/// Returns the audience of the inner tokens of `issuer`.
pub(crate) fn audience(issuer: &str) -> String {
    format!("{issuer}/key-file")
}

/// Returns whether a client has signed a token with `claims` for the Pub/Sub API.
pub(crate) fn is_for_pubsub(claims: &Map<String, Value>) -> bool {
    let text = |name| claims.get(name).and_then(Value::as_str).unwrap_or_default();
    text("aud") == PUBSUB_AUDIENCE || text("scope").split(' ').any(|scope| PUBSUB_SCOPES.contains(&scope))
}
