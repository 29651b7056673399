//! The console's access to the cluster and to the identity provider.

use std::fmt::Debug;

use bytes::Bytes;
use futures::future::BoxFuture;
use trunkline_api::Status;
use trunkline_rpc::Network;

/// The authentication and the APIs that are available to one browser connection.
///
/// Calls carry the given token and no other credential. `None` is passed only if [`Backend::needs_token`] is false.
pub trait Backend: Send + Sync + 'static {
    /// Returns whether the user must sign in. If so, the connection must use TLS.
    fn needs_token(&self) -> bool;

    /// Verifies `token`, and returns the name of its principal.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if the token is invalid, `PERMISSION_DENIED` if its principal has no grants, or another code if
    /// the user cannot sign in at present.
    fn authenticate(&self, token: &str) -> Result<String, Status>;

    /// Calls the admin API's method at `path` with an encoded request, and returns the encoded response.
    fn call_admin<'a>(
        &'a self,
        token: Option<&'a str>,
        path: &'static str,
        request: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Status>>;

    /// Returns a network for calls to the public API.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if the token cannot be sent.
    fn network(&self, token: Option<&str>) -> Result<Network, Status>;
}

/// The OpenID Connect provider at which users sign in. Its errors are shown to the user.
pub trait IdentityProvider: Debug + Send + Sync + 'static {
    /// Returns the provider's name in `auth.issuers`.
    fn name(&self) -> &str;

    /// Returns the audience that the provider's tokens must have.
    fn audience(&self) -> &str;

    /// Returns the URL in `field` of the provider's metadata, such as `token_endpoint`, if it has that field.
    fn discover(&self, field: &'static str) -> BoxFuture<'_, Result<Option<String>, String>>;

    /// Sends a URL-encoded `form`, and returns the status code and the body of the response.
    fn post<'a>(&'a self, url: &'a str, form: String) -> BoxFuture<'a, Result<(u16, Bytes), String>>;
}
