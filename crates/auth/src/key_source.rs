//! Keeps a [`KeySet`] current: from a file, from a JWKS URL, or through OpenID Connect discovery.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use trunkline_tls::{ClientTls, RELOAD_INTERVAL, Reloading};

use crate::atomic_file;
use crate::key_set::{KeySet, parse_jwks};
use crate::options::IssuerOptions;
use crate::provider_client::{NameLookup, ProviderClient};

/// The time between two fetches when nothing is wrong.
const REFRESH_INTERVAL: Duration = Duration::from_mins(5);
/// The least time between two fetches. Anyone can send a token with an unknown key, and so request a fetch.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// The time limit for discovery and the fetch of the keys together.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The origin of one issuer's keys.
#[derive(Debug)]
pub(crate) enum KeySource {
    /// The lock makes a reload and the replacement of the keys one step.
    File(Mutex<Reloading<Vec<Value>>>),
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
    pub(crate) async fn run(&self, keys: &KeySet, lookup: NameLookup) {
        loop {
            match self {
                Self::File(file) => {
                    sleep(RELOAD_INTERVAL).await;
                    if !reload(file, keys) {
                        keys.record_failure();
                    }
                }
                Self::Provider(provider) => {
                    let is_refreshed = provider.refresh(keys, lookup).await;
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
fn reload(file: &Mutex<Reloading<Vec<Value>>>, keys: &KeySet) -> bool {
    let file = file.lock().expect("a panic stops the process");
    let result = file.try_reload();
    if result == Ok(true) {
        keys.replace(&file.get());
    }
    result.is_ok()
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
    keys: Vec<Value>,
}

impl Provider {
    /// Fetches the keys once, and returns whether that succeeded.
    async fn refresh(&self, keys: &KeySet, lookup: NameLookup) -> bool {
        let number = keys.start_fetch();
        let fetched = timeout(FETCH_TIMEOUT, self.fetch(lookup)).await;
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

    async fn fetch(&self, lookup: NameLookup) -> Result<Vec<Value>, String> {
        let client = ProviderClient::new(&self.options, lookup);
        let url = match &self.options.jwks_url {
            Some(url) => url.clone(),
            None => client.discover("jwks_uri").await?.ok_or("the provider's metadata has no jwks_uri")?,
        };
        parse_jwks(&client.get(&url).await?).map_err(|problem| format!("{url} {problem}"))
    }

    fn read_cache(&self) -> Option<Vec<Value>> {
        let cached: CachedKeys = serde_json::from_slice(&fs::read(self.cache.as_ref()?).ok()?).ok()?;
        (cached.issuer == self.options.issuer && cached.jwks_url == self.options.jwks_url)
            .then_some(cached.keys)
    }

    fn write_cache(&self, keys: Vec<Value>) {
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

#[cfg(test)]
mod tests;
