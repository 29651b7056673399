//! Authentication: verifies bearer tokens, and issues tokens and certificates.
//!
//! - [`Options`]: the `[auth]` section of the configuration file.
//! - [`TokenVerifier`]: turns a JSON Web Token (RFC 7519) into a principal, without a network call.
//! - [`VerifiedTicket`]: the short-lived credential with which a browser reads one topic.
//! - [`token_id`] and [`certificate_issued_at`]: the facts by which credentials are revoked.
//! - [`ProviderClient`]: makes the requests to an identity provider, for its keys and for the console's single sign-on.
//! - [`WebhookKeys`]: signs the tokens of webhook requests.
//! - [`issue`]: the CA, the token key and the directory behind `trunkline certs` and `trunkline token`.

pub mod atomic_file;
mod clock;
mod error;
pub mod issue;
mod key;
mod key_file;
mod key_set;
mod key_source;
mod options;
mod provider_client;
mod verifier;
mod webhook_keys;

pub use error::{Quoted, TokenError};
pub use key_file::TOKEN_PATH;
pub use options::{IssuerOptions, Options};
pub use provider_client::{Addresses, NameLookup, ProviderClient};
pub use verifier::issued::{certificate_issued_at, token_id};
pub use verifier::ticket::VerifiedTicket;
pub use verifier::{TokenVerifier, VerifiedToken};
pub use webhook_keys::WebhookKeys;

/// The subject of the first administrator's token, and the default superuser.
pub const ADMIN_PRINCIPAL: &str = "admin";
/// The name of the cluster's own issuer in logs and metrics. It is also the namespace of built-in principals.
const OWN_ISSUER_NAME: &str = "system";

/// Returns the `iss` and `aud` claim of the tokens that `trunkline token create` issues for `cluster`.
pub fn own_issuer(cluster: &str) -> String {
    format!("trunkline:{cluster}")
}
