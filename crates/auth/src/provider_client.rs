//! HTTP requests to an identity provider.

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{io, iter, vec};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use http::uri::Scheme;
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::TokioExecutor;
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tower::Service;
use trunkline_tls::ClientTls;

use crate::error::Quoted;
use crate::options::{IssuerOptions, parse_url};

/// The time limit of a request, including its wait for the earlier ones.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time to connect after the name lookup. hyper divides it among the addresses, so that a dead one does not use it up.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The requests in flight. Anyone who reaches the web console can cause one.
const REQUESTS_MAX: usize = 16;
/// Kubernetes' API server offers its keys only with the second type (RFC 7517).
const ACCEPTED_TYPES: &str = "application/json, application/jwk-set+json";
pub(crate) const RESPONSE_BYTES_MAX: usize = 1 << 20;

type BoxError = Box<dyn Error + Send + Sync>;

/// The addresses of a host, with port 0, or the error of the lookup.
pub type Addresses = BoxFuture<'static, io::Result<Vec<SocketAddr>>>;

/// The function that looks up a provider's host name. It should cache its answers, because a request times out while the
/// system's resolver waits for two name servers that are down.
#[derive(Clone, Copy, Debug)]
pub struct NameLookup(pub fn(String) -> Addresses);

impl Service<Name> for NameLookup {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let addresses = (self.0)(name.as_str().to_owned());
        Box::pin(async move { addresses.await.map(Vec::into_iter) })
    }
}

/// An HTTP client for one identity provider. It follows no redirects, and its errors never contain a request's body.
#[derive(Debug)]
pub struct ProviderClient {
    issuer: String,
    ca: Option<PathBuf>,
    lookup: NameLookup,
    /// Loaded for the first HTTPS request.
    tls: OnceLock<ClientTls>,
    requests: Semaphore,
}

impl ProviderClient {
    /// Creates a client. It makes no request yet.
    pub fn new(options: &IssuerOptions, lookup: NameLookup) -> Self {
        Self {
            issuer: options.issuer.clone(),
            ca: options.ca.clone(),
            lookup,
            tls: OnceLock::new(),
            requests: Semaphore::new(REQUESTS_MAX),
        }
    }

    /// Fetches the provider's metadata (OpenID Connect Discovery 1.0), and returns the URL in its `field`, if it has one.
    ///
    /// # Errors
    /// Fails if the request fails, the metadata names another issuer, or the URL is not HTTPS.
    pub async fn discover(&self, field: &str) -> Result<Option<String>, String> {
        let issuer = &self.issuer;
        let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let metadata: Value = serde_json::from_slice(&self.get(&url).await?).unwrap_or_default();
        let Some(named) = metadata["issuer"].as_str() else {
            return Err(format!("{url} is not a JSON object with the field issuer"));
        };
        if named != issuer.as_str() {
            return Err(format!("{url} names the issuer {}, not {issuer:?}", Quoted::new(named)));
        }
        let Some(found) = metadata[field].as_str() else { return Ok(None) };
        // A remote provider must not direct requests to plaintext ports of this machine.
        let is_remote = parse_url(&url).is_ok_and(|url| is_https(&url));
        match parse_url(found) {
            Ok(found) if is_https(&found) || !is_remote => Ok(Some(found.to_string())),
            _ => Err(format!("{url} names the {field} {}, which is not HTTPS", Quoted::new(found))),
        }
    }

    /// Sends a URL-encoded `form`, and returns the status code and the body of the response.
    ///
    /// # Errors
    /// Fails if no complete response of at most 1 MiB arrives within 10 seconds.
    pub async fn post(&self, url: &str, form: String) -> Result<(u16, Bytes), String> {
        let (status, body) = self.send(Method::POST, url, form).await?;
        Ok((status.as_u16(), body))
    }

    /// Returns the body of a response with status 200.
    pub(crate) async fn get(&self, url: &str) -> Result<Bytes, String> {
        let (status, body) = self.send(Method::GET, url, String::new()).await?;
        if status != StatusCode::OK {
            return Err(format!("GET {url}: the response has status {status}"));
        }
        Ok(body)
    }

    async fn send(&self, method: Method, url: &str, form: String) -> Result<(StatusCode, Bytes), String> {
        let request = format!("{method} {url}");
        match timeout(REQUEST_TIMEOUT, self.exchange(method, url, form)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => {
                let causes = iter::successors(Some(&*error as &dyn Error), |error| (*error).source());
                Err(causes.fold(request, |text, cause| format!("{text}: {cause}")))
            }
            Err(_) => Err(format!("{request}: no response within {REQUEST_TIMEOUT:?}")),
        }
    }

    async fn exchange(
        &self,
        method: Method,
        url: &str,
        form: String,
    ) -> Result<(StatusCode, Bytes), BoxError> {
        let url = parse_url(url)?;
        let _permit = self.requests.acquire().await?;
        let connector = HttpsConnectorBuilder::new().with_tls_config(self.tls_config(&url)?);
        let mut tcp = HttpConnector::new_with_resolver(self.lookup);
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let connector = connector.https_or_http().enable_http1().wrap_connector(tcp);
        let client = Client::builder(TokioExecutor::new()).build(connector);
        let mut request = Request::builder().method(method).uri(url);
        request = request.header(ACCEPT, ACCEPTED_TYPES).header(USER_AGENT, "trunkline");
        if !form.is_empty() {
            request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        }
        let response = client.request(request.body(Full::new(Bytes::from(form)))?).await?;
        let status = response.status();
        Ok((status, Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await?.to_bytes()))
    }

    fn tls_config(&self, url: &Uri) -> Result<ClientConfig, BoxError> {
        if !is_https(url) {
            // The connector requires a configuration, although it does not use it.
            let builder = ClientConfig::builder_with_provider(trunkline_tls::provider());
            let builder = builder.with_safe_default_protocol_versions()?;
            return Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth());
        }
        let tls = match self.tls.get() {
            Some(tls) => tls,
            None => {
                let loaded = ClientTls::load(self.ca.clone(), None).map_err(|error| match self.ca {
                    Some(_) => error.to_string(),
                    None => "the operating system has no CA certificates; set the issuer's `ca`".to_owned(),
                })?;
                self.tls.get_or_init(|| loaded)
            }
        };
        let mut config = ClientConfig::clone(&tls.connector().config());
        config.alpn_protocols.clear();
        Ok(config)
    }
}

fn is_https(url: &Uri) -> bool {
    url.scheme() == Some(&Scheme::HTTPS)
}

#[cfg(test)]
impl NameLookup {
    /// Resolves every name to 127.0.0.1.
    pub(crate) const LOOPBACK: Self = Self(loopback);
}

#[cfg(test)]
fn loopback(_host: String) -> Addresses {
    Box::pin(std::future::ready(Ok(vec![SocketAddr::from(([127, 0, 0, 1], 0))])))
}
