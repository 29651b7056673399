//! Single sign-on: OAuth's authorization code flow with PKCE (RFC 6749, RFC 7636) at an OpenID Connect provider.
//!
//! The console is a public client, so it has no secret. It uses only the access token, which the cluster verifies like
//! that of any other client.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use trunkline_api::Status;

use crate::backend::IdentityProvider;
use crate::cookies::{PendingSignIn, Tokens};
use crate::urls::encode_form;

/// The console's client at an identity provider.
///
/// Its methods fail with `UNAUTHENTICATED` if the provider rejects the request, and otherwise with `UNAVAILABLE`.
#[derive(Debug)]
pub(crate) struct SingleSignOn {
    pub(crate) provider: Arc<dyn IdentityProvider>,
    pub(crate) client_id: String,
    /// The scopes, separated by spaces.
    pub(crate) scope: String,
}

#[derive(Deserialize)]
struct TokenResponse {
    access_token: String,
    refresh_token: Option<String>,
}

#[derive(Deserialize)]
struct ErrorResponse {
    error: String,
    error_description: Option<String>,
}

impl SingleSignOn {
    /// Returns the address of the provider's sign-in page. A user who has authenticated there more than `max_age` ago
    /// must do so again, because the cluster would reject the tokens.
    pub(crate) async fn authorization_url(
        &self,
        pending: &PendingSignIn,
        max_age: Duration,
    ) -> Result<String, Status> {
        let endpoint = self.endpoint("authorization_endpoint").await?;
        let challenge = URL_SAFE_NO_PAD.encode(Sha256::digest(pending.verifier.as_bytes()));
        let query = encode_form(&[
            ("response_type", "code"),
            ("client_id", &self.client_id),
            ("redirect_uri", &pending.redirect_uri),
            ("scope", &self.scope),
            // Without this, Auth0 issues an opaque token. Providers ignore parameters that they do not know.
            ("audience", self.provider.audience()),
            ("max_age", &max_age.as_secs().to_string()),
            ("state", &pending.state),
            ("code_challenge", &challenge),
            ("code_challenge_method", "S256"),
        ]);
        let separator = if endpoint.contains('?') { '&' } else { '?' };
        Ok(format!("{endpoint}{separator}{query}"))
    }

    /// Exchanges the code with which the browser has returned for the user's tokens.
    pub(crate) async fn redeem(&self, pending: &PendingSignIn, code: &str) -> Result<Tokens, Status> {
        let form = encode_form(&[
            ("grant_type", "authorization_code"),
            ("client_id", &self.client_id),
            ("code", code),
            ("redirect_uri", &pending.redirect_uri),
            ("code_verifier", &pending.verifier),
        ]);
        self.request_tokens(form).await
    }

    /// Returns new tokens. The refresh token stays the same unless the provider replaces it.
    pub(crate) async fn renew(&self, refresh: &str) -> Result<Tokens, Status> {
        let form = encode_form(&[
            ("grant_type", "refresh_token"),
            ("client_id", &self.client_id),
            ("refresh_token", refresh),
        ]);
        let mut tokens = self.request_tokens(form).await?;
        tokens.refresh.get_or_insert_with(|| refresh.to_owned());
        Ok(tokens)
    }

    /// Revokes a refresh token (RFC 7009), if the provider supports that.
    pub(crate) async fn revoke(&self, refresh: &str) -> Result<(), Status> {
        let Some(endpoint) = self.discover("revocation_endpoint").await? else { return Ok(()) };
        let form = encode_form(&[
            ("client_id", &self.client_id),
            ("token", refresh),
            ("token_type_hint", "refresh_token"),
        ]);
        self.post(&endpoint, form).await.map(drop)
    }

    /// Converts an error code of the provider, and its description.
    pub(crate) fn rejection(&self, error: &str, description: Option<&str>) -> Status {
        let description = description.map(|text| format!(" ({text})")).unwrap_or_default();
        let name = self.provider.name();
        Status::unauthenticated(format!("the identity provider {name} reports {error}{description}"))
    }

    async fn request_tokens(&self, form: String) -> Result<Tokens, Status> {
        let endpoint = self.endpoint("token_endpoint").await?;
        let body = self.post(&endpoint, form).await?;
        // The parser's own message could quote a token.
        let response: TokenResponse = serde_json::from_slice(&body)
            .map_err(|_| self.unavailable("its response has no access_token"))?;
        Ok(Tokens { access: response.access_token, refresh: response.refresh_token })
    }

    async fn post(&self, url: &str, form: String) -> Result<Bytes, Status> {
        let (status, body) =
            self.provider.post(url, form).await.map_err(|problem| self.unavailable(&problem))?;
        match (status, serde_json::from_slice::<ErrorResponse>(&body)) {
            (200, _) => Ok(body),
            (400..=403, Ok(response)) => {
                Err(self.rejection(&response.error, response.error_description.as_deref()))
            }
            _ => Err(self.unavailable(&format!("POST {url}: the response has status {status}"))),
        }
    }

    async fn endpoint(&self, field: &'static str) -> Result<String, Status> {
        self.discover(field).await?.ok_or_else(|| self.unavailable(&format!("its metadata has no {field}")))
    }

    async fn discover(&self, field: &'static str) -> Result<Option<String>, Status> {
        self.provider.discover(field).await.map_err(|problem| self.unavailable(&problem))
    }

    fn unavailable(&self, problem: &str) -> Status {
        Status::unavailable(format!(
            "the identity provider {} is unavailable: {problem}",
            self.provider.name()
        ))
    }
}

/// Returns the time until `token` claims to expire, or `None` if it is malformed. This does not verify the token.
pub(crate) fn time_left(token: &str, now_ms: u64) -> Option<Duration> {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    let expires_at = Duration::try_from_secs_f64(claims["exp"].as_f64()?).ok()?;
    Some(expires_at.saturating_sub(Duration::from_millis(now_ms)))
}
