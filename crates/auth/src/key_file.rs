//! Key files for Google's client libraries, which sign their own tokens with the RSA key of a service account
//! (<https://google.aip.dev/auth/4111>). A client sends such a token with its calls, or first presents it as an assertion
//! at the file's `token_uri` (RFC 7523).
//!
//! Servers keep no list of these keys. A client copies its file's key ID into the header of each token, so the key ID
//! carries the proof: it contains a token of the cluster's own issuer, which names the principal and, in the claim `cnf`
//! (RFC 7800), the public key. That inner token has an audience of its own, so it is useless without the private key.
//!
//! Some clients leave the key ID out of an assertion. Their audience is the `token_uri`, which therefore repeats it.

use http::Uri;
use serde_json::{Map, Value};

use crate::key::TokenHeader;

type Claims = Map<String, Value>;

/// The path of the token endpoint on a listener for clients.
pub const TOKEN_PATH: &str = "/token";
/// The start of a key ID, before the inner token.
const KEY_ID_PREFIX: &str = "trunkline-key.";
/// The text that precedes the key ID in a `token_uri`.
const KEY_ID_QUERY: &str = "?key=";
/// The host in the audience of most clients, whichever server they call.
const PUBSUB_HOST: &str = "pubsub.googleapis.com";
/// The audiences of most assertions, whichever `token_uri` they are sent to.
const GOOGLE_TOKEN_URIS: [&str; 3] = [
    "https://oauth2.googleapis.com/token",
    "https://www.googleapis.com/oauth2/v4/token",
    "https://accounts.google.com/o/oauth2/token",
];
/// The scopes that include the Pub/Sub API.
const PUBSUB_SCOPES: [&str; 2] =
    ["https://www.googleapis.com/auth/pubsub", "https://www.googleapis.com/auth/cloud-platform"];

/// Returns the audience of the inner tokens of `issuer`.
pub(crate) fn audience(issuer: &str) -> String {
    format!("{issuer}/key-file")
}

/// Returns the key ID of the file that has `inner_token`.
pub(crate) fn key_id(inner_token: &str) -> String {
    format!("{KEY_ID_PREFIX}{inner_token}")
}

/// Returns the `token_uri` of the file with `key_id`. `address` is the `HOST:PORT` of a listener for clients.
pub(crate) fn token_uri(address: &str, key_id: &str) -> String {
    format!("https://{address}{TOKEN_PATH}{KEY_ID_QUERY}{key_id}")
}

/// Returns the inner token, if the token with `header` and `claims` claims to be signed with a key file.
pub(crate) fn inner_token<'a>(header: &'a TokenHeader, claims: &'a Claims) -> Option<&'a str> {
    match &header.kid {
        Some(id) => id.strip_prefix(KEY_ID_PREFIX),
        None => audiences(claims).into_iter().find_map(inner_token_of_uri),
    }
}

/// Returns the inner token, if `file` is the JSON of a key file.
pub(crate) fn inner_token_of_file(file: &Value) -> Option<&str> {
    file.get("private_key_id")?.as_str()?.strip_prefix(KEY_ID_PREFIX)
}

fn inner_token_of_uri(uri: &str) -> Option<&str> {
    uri.split_once(KEY_ID_QUERY)?.1.strip_prefix(KEY_ID_PREFIX)
}

/// Returns the values of the claim `aud`. Go's library sends an empty one with its scopes, which is left out.
pub(crate) fn audiences(claims: &Claims) -> Vec<&str> {
    let values = match claims.get("aud") {
        Some(Value::Array(values)) => values.as_slice(),
        Some(value) => std::slice::from_ref(value),
        None => &[],
    };
    values.iter().filter_map(Value::as_str).filter(|audience| !audience.is_empty()).collect()
}

/// Returns whether a client has signed a token with `claims` for this cluster. An application also uses its key file for
/// any other service of Google that it calls, and those tokens must not work here.
///
/// A token states an audience, scopes, or both, and all that it states must fit. `is_own_host` returns whether clients
/// reach this server by a host name.
pub(crate) fn is_for_cluster(claims: &Claims, is_own_host: impl Fn(&str) -> bool) -> bool {
    let scopes = claims.get("scope").and_then(Value::as_str).unwrap_or_default();
    let has_scope = scopes.split([' ', ',']).any(|scope| PUBSUB_SCOPES.contains(&scope));
    let is_own_uri = |uri: Uri| {
        uri.path().starts_with("/google.pubsub.v1.")
            || uri
                .host()
                .is_some_and(|host| host == PUBSUB_HOST || is_own_host(host.trim_matches(['[', ']'])))
    };
    let is_own = |audience: &str| {
        GOOGLE_TOKEN_URIS.contains(&audience)
            || inner_token_of_uri(audience).is_some()
            || audience.parse::<Uri>().is_ok_and(is_own_uri)
    };
    let audiences = audiences(claims);
    if audiences.is_empty() {
        return has_scope;
    }
    (has_scope || scopes.is_empty()) && audiences.into_iter().any(is_own)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn audience_and_scopes_must_both_fit() {
        let ([pubsub, platform], storage) =
            (PUBSUB_SCOPES, "https://www.googleapis.com/auth/devstorage.read_only");
        for (claims, expected) in [
            (json!({"aud": "https://pubsub.googleapis.com/"}), true),
            (json!({"aud": ["other", "https://own.example.com:7101/"]}), true),
            (json!({"aud": "https://[::1]/"}), true),
            (json!({"aud": "https://proxy.example.com/google.pubsub.v1.Publisher"}), true),
            (json!({"scope": format!("{storage} {platform}")}), true),
            (json!({"aud": "", "scope": pubsub}), true),
            (json!({"aud": GOOGLE_TOKEN_URIS[0], "scope": pubsub}), true),
            (json!({"aud": token_uri("proxy.example.com:443", &key_id("a.b.c")), "scope": ""}), true),
            (json!({}), false),
            (json!({"scope": storage}), false),
            (json!({"aud": GOOGLE_TOKEN_URIS[0], "scope": storage}), false),
            (json!({"aud": "https://storage.googleapis.com/", "scope": platform}), false),
            (json!({"aud": "https://pubsub.googleapis.com.example.com/"}), false),
            (json!({"aud": "https://other.example.com/token", "scope": pubsub}), false),
        ] {
            let is_own_host = |host: &str| matches!(host, "own.example.com" | "::1");
            assert_eq!(is_for_cluster(claims.as_object().unwrap(), is_own_host), expected, "{claims}");
        }
    }
}
