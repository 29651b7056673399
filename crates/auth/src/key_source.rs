//! Keeps a [`KeySet`] current: from a file, from a JWKS URL, or through OpenID Connect discovery.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, iter};

use bytes::Bytes;
use http::header::{ACCEPT, USER_AGENT};
use http::uri::Scheme;
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use jsonwebtoken::jwk::Jwk;
use rustls::{ClientConfig, RootCertStore};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use trunkline_tls::{ClientTls, RELOAD_INTERVAL, Reloading};

use crate::atomic_file;
use crate::error::Quoted;
use crate::key_set::{KeySet, parse_jwks};
use crate::options::{IssuerOptions, parse_url};

/// The time between two fetches when nothing is wrong.
const REFRESH_INTERVAL: Duration = Duration::from_mins(5);
/// The least time between two fetches. Anyone can send a token with an unknown key, and so request a fetch.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// The time limit for discovery and the fetch of the keys together.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The origin of one issuer's keys.
#[derive(Debug)]
pub(crate) enum KeySource {
    /// The lock makes a reload and the replacement of the keys one step.
    File(Mutex<Reloading<Vec<Jwk>>>),
    Provider(Provider),
}

impl KeySource {
    /// Fills `keys` from the file or from the cache. An error starts with the name of the configuration key.
    pub(crate) fn open(
        options: &IssuerOptions,
        cache_directory: Option<&Path>,
        keys: &KeySet,
    ) -> Result<Self, String> {
        if let Some(path) = &options.jwks_file {
            let file = Reloading::load(vec![path.clone()], |files| {
                parse_jwks(&files[0].bytes).map_err(|problem| files[0].error(problem))
            });
            let file = file.map_err(|error| format!("jwks-file: {error}"))?;
            keys.replace(&file.get());
            return Ok(Self::File(Mutex::new(file)));
        }
        if options.ca.is_some() {
            ClientTls::load(options.ca.clone(), None).map_err(|error| format!("ca: {error}"))?;
        }
        let cache = cache_directory.map(|directory| directory.join(format!("jwks-{}.json", options.name)));
        let provider = Provider { options: options.clone(), cache };
        if let Some(cached) = provider.read_cache() {
            keys.replace(&cached);
        }
        Ok(Self::Provider(provider))
    }

    /// Updates `keys`, none of which verifies `token`. A file is read at once, and a provider is asked in the background.
    ///
    /// Returns whether `keys` are newer than the token. Only then do they prove that it is invalid.
    pub(crate) fn refresh_for(&self, token: &str, keys: &KeySet) -> bool {
        match self {
            Self::File(file) => reload(file, keys),
            Self::Provider(_) => keys.request_fetch(token),
        }
    }

    /// Updates `keys` forever. A failure leaves them unchanged.
    pub(crate) async fn run(&self, keys: &KeySet) {
        loop {
            match self {
                Self::File(file) => {
                    sleep(RELOAD_INTERVAL).await;
                    if !reload(file, keys) {
                        keys.record_failure();
                    }
                }
                Self::Provider(provider) => {
                    let is_refreshed = provider.refresh(keys).await;
                    sleep(REFRESH_INTERVAL_MIN).await;
                    if is_refreshed {
                        let _ =
                            timeout(REFRESH_INTERVAL - REFRESH_INTERVAL_MIN, keys.fetch_requested()).await;
                    }
                }
            }
        }
    }
}

/// Updates `keys` from `file`, and returns whether the file is valid.
fn reload(file: &Mutex<Reloading<Vec<Jwk>>>, keys: &KeySet) -> bool {
    let file = file.lock().expect("a panic stops the process");
    let failures = file.failures();
    if file.reload() {
        keys.replace(&file.get());
    }
    file.failures() == failures
}

/// An identity provider that serves its keys over HTTP.
#[derive(Debug)]
pub(crate) struct Provider {
    options: IssuerOptions,
    /// The file that holds the last fetched keys.
    cache: Option<PathBuf>,
}

/// The content of a cache file. It names the origin of the keys, so that they are ignored after a reconfiguration.
#[derive(Serialize, Deserialize)]
struct CachedKeys {
    issuer: String,
    jwks_url: Option<String>,
    keys: Vec<Jwk>,
}

/// The fields of a provider's metadata (OpenID Connect Discovery 1.0, section 3) that are needed here.
#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

impl Provider {
    /// Fetches the keys once, and returns whether that succeeded.
    async fn refresh(&self, keys: &KeySet) -> bool {
        let number = keys.start_fetch();
        let fetched = timeout(FETCH_TIMEOUT, self.fetch()).await;
        match fetched.unwrap_or_else(|_| Err(format!("no response within {FETCH_TIMEOUT:?}"))) {
            Ok(fetched) => {
                keys.replace(&fetched);
                keys.complete_fetch(number);
                self.write_cache(fetched);
                true
            }
            Err(error) => {
                tracing::warn!(
                    issuer = keys.name,
                    error,
                    "cannot fetch token keys; the previous ones stay in use"
                );
                keys.record_failure();
                false
            }
        }
    }

    async fn fetch(&self) -> Result<Vec<Jwk>, String> {
        let url = match &self.options.jwks_url {
            Some(url) => parse_url(url)?,
            None => self.discover().await?,
        };
        parse_jwks(&self.get(&url).await?).map_err(|problem| format!("{url} {problem}"))
    }

    /// Returns the URL of the provider's keys.
    async fn discover(&self) -> Result<Uri, String> {
        let issuer = &self.options.issuer;
        let url = parse_url(&format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/')))?;
        let discovery: Discovery = serde_json::from_slice(&self.get(&url).await?)
            .map_err(|_| format!("{url} is not a JSON object with the fields issuer and jwks_uri"))?;
        if discovery.issuer != *issuer {
            return Err(format!("{url} names the issuer {}, not {issuer:?}", Quoted::new(&discovery.issuer)));
        }
        // A remote provider must not direct requests to plaintext ports of this machine.
        let keys_url =
            parse_url(&discovery.jwks_uri).ok().filter(|keys_url| is_https(keys_url) || !is_https(&url));
        keys_url.ok_or_else(|| {
            format!("{url} names the jwks_uri {}, which is not HTTPS", Quoted::new(&discovery.jwks_uri))
        })
    }

    /// Returns the body of a response with status 200. Redirects are not followed.
    async fn get(&self, url: &Uri) -> Result<Bytes, String> {
        let get = async {
            let connector = HttpsConnectorBuilder::new().with_tls_config(self.tls_config(url)?);
            let client =
                Client::builder(TokioExecutor::new()).build(connector.https_or_http().enable_http1().build());
            let request =
                Request::get(url).header(ACCEPT, "application/json").header(USER_AGENT, "trunkline");
            let response = client.request(request.body(Empty::<Bytes>::new())?).await?;
            if response.status() != StatusCode::OK {
                return Err(format!("the response has status {}", response.status()).into());
            }
            Ok(Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await?.to_bytes())
        };
        get.await.map_err(|error: Box<dyn Error + Send + Sync>| {
            let causes = iter::successors(Some(&*error as &dyn Error), |error| (*error).source());
            causes.fold(format!("GET {url}"), |text, cause| format!("{text}: {cause}"))
        })
    }

    fn tls_config(&self, url: &Uri) -> Result<ClientConfig, Box<dyn Error + Send + Sync>> {
        if !is_https(url) {
            // The connector requires a configuration, although it does not use it.
            let builder = ClientConfig::builder_with_provider(trunkline_tls::provider());
            let builder = builder.with_safe_default_protocol_versions()?;
            return Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth());
        }
        let tls = ClientTls::load(self.options.ca.clone(), None).map_err(|error| match self.options.ca {
            Some(_) => error.to_string(),
            None => "the operating system has no CA certificates; set the issuer's `ca`".to_owned(),
        })?;
        let mut config = ClientConfig::clone(&tls.connector().config());
        config.alpn_protocols.clear();
        Ok(config)
    }

    fn read_cache(&self) -> Option<Vec<Jwk>> {
        let cached: CachedKeys = serde_json::from_slice(&fs::read(self.cache.as_ref()?).ok()?).ok()?;
        (cached.issuer == self.options.issuer && cached.jwks_url == self.options.jwks_url)
            .then_some(cached.keys)
    }

    fn write_cache(&self, keys: Vec<Jwk>) {
        let Some(path) = self.cache.as_ref().filter(|_| self.read_cache().as_ref() != Some(&keys)) else {
            return;
        };
        let cached =
            CachedKeys { issuer: self.options.issuer.clone(), jwks_url: self.options.jwks_url.clone(), keys };
        let json = serde_json::to_vec(&cached).expect("a key set has only string keys");
        let directory = path.parent().map_or(Ok(()), fs::create_dir_all);
        if let Err(error) = directory.and_then(|()| atomic_file::write(path, &json, atomic_file::PUBLIC)) {
            tracing::warn!(path = %path.display(), %error, "cannot save token keys; a restart will need the provider");
        }
    }
}

fn is_https(url: &Uri) -> bool {
    url.scheme() == Some(&Scheme::HTTPS)
}

#[cfg(test)]
mod tests;
