//! The URL of a prefix in an object store, and the client for it.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, RetryConfig};
use url::Url;

use crate::error::InvalidLocation;
use crate::variables::Variables;

/// The library's timeout of one request. It must allow for 100 MB on a slow link. Callers detect a hanging request earlier.
const REQUEST_TIMEOUT: &str = "10m";
/// The timeout for connecting. It includes the name lookup, which takes 5 s longer for each name server that is down.
const CONNECT_TIMEOUT: &str = "20s";
/// The option that names a table of the credentials file.
const CREDENTIALS: &str = "credentials";
const ENDPOINT_RULE: &str =
    "must be a URL that starts with https:// or http://, without a password or a query";

/// The kind of an object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Provider {
    S3,
    Google,
    Azure,
}

impl Provider {
    /// Returns the provider that uses the variable `name`, if the library knows it.
    pub(crate) fn of_variable(name: &str) -> Option<Self> {
        let key = name.to_ascii_lowercase();
        match key.split_once('_')?.0 {
            "aws" => key.parse::<AmazonS3ConfigKey>().ok().map(|_| Self::S3),
            "google" => key.parse::<GoogleConfigKey>().ok().map(|_| Self::Google),
            "azure" | "identity" => key.parse::<AzureConfigKey>().ok().map(|_| Self::Azure),
            _ => None,
        }
    }

    /// Returns the options of a URL, each with the library's name for it. The cluster map accepts only these names too.
    fn options(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::S3 => &[
                ("region", "aws_region"),
                ("endpoint", "aws_endpoint_url_s3"),
                ("virtual-hosted", "aws_virtual_hosted_style_request"),
                (CREDENTIALS, CREDENTIALS),
            ],
            Self::Google => &[("endpoint", "google_base_url"), (CREDENTIALS, CREDENTIALS)],
            Self::Azure => &[
                ("account", "azure_storage_account_name"),
                ("endpoint", "azure_storage_endpoint"),
                (CREDENTIALS, CREDENTIALS),
            ],
        }
    }
}

/// A prefix in a bucket of S3 or Google Cloud Storage, or in a container of Azure. It has no secrets.
#[derive(Clone, Debug)]
pub struct Bucket {
    provider: Provider,
    /// Without the query.
    url: String,
    prefix: Path,
    /// The options of the query, by the library's names.
    options: BTreeMap<&'static str, String>,
}

impl Bucket {
    pub(crate) fn parse(provider: Provider, mut url: Url) -> Result<Self, InvalidLocation> {
        let invalid = |problem: &str| Err(InvalidLocation(problem.to_owned()));
        // The long form of Azure's URLs has the container in place of a user name.
        if url.password().is_some() || (!url.username().is_empty() && provider != Provider::Azure) {
            return invalid("the URL must have no user name or password");
        } else if !url.host_str().is_some_and(is_name) {
            return invalid(
                "the name of the bucket must have only letters, digits, dots, hyphens and underscores",
            );
        } else if url.port().is_some() {
            return invalid("the bucket has no port; give the address of the server in the option endpoint");
        }
        let mut options = BTreeMap::new();
        for (name, value) in url.query_pairs() {
            if value.is_empty() {
                return invalid("each option must have the form NAME=VALUE");
            }
            let Some((_, key)) = provider.options().iter().find(|(known, _)| *known == name) else {
                let known = Vec::from_iter(provider.options().iter().map(|(known, _)| *known)).join(", ");
                let scheme = url.scheme();
                return invalid(&format!(
                    "the option {name:?} is unknown; {scheme}:// has {known}, and secrets must not be in the URL"
                ));
            };
            let value =
                parse_option(&name, &value).map_err(|rule| InvalidLocation(format!("{name} {rule}")))?;
            if options.insert(*key, value).is_some() {
                return invalid(&format!("the option {name} is given twice"));
            }
        }
        let prefix = Path::from_url_path(url.path()).map_err(|error| InvalidLocation(error.to_string()))?;
        url.set_query(None);
        Ok(Self { provider, url: url.into(), prefix, options })
    }

    /// Returns the table of the credentials file that the URL selects.
    pub fn credentials_table(&self) -> Option<&str> {
        self.options.get(CREDENTIALS).map(String::as_str)
    }

    pub(crate) fn provider(&self) -> Provider {
        self.provider
    }

    /// Returns a client whose paths are relative to the prefix. Reads the system's CA certificates, and makes no request.
    ///
    /// The URL's options override `variables`. Without credentials, the client uses the cloud identity of the machine.
    ///
    /// # Errors
    /// Fails if a variable is invalid, or one is missing that the others need.
    pub fn client(
        &self,
        variables: &Variables,
        retry: RetryConfig,
    ) -> Result<Arc<dyn ObjectStore>, InvalidLocation> {
        let mut settings = vec![("timeout", REQUEST_TIMEOUT), ("connect_timeout", CONNECT_TIMEOUT)];
        for (name, value) in variables.iter() {
            if Provider::of_variable(name) == Some(self.provider) {
                check_variable(name, value).map_err(|rule| InvalidLocation(format!("{name} {rule}")))?;
                settings.push((name, value));
            }
        }
        settings.extend(self.options.iter().map(|(name, value)| (*name, value.as_str())));
        if self.options.values().any(|value| value.starts_with("http://")) {
            settings.push(("allow_http", "true"));
        }
        let client = match self.provider {
            Provider::S3 => {
                let builder = configure(AmazonS3Builder::new(), AmazonS3Builder::with_config, &settings);
                builder.with_url(&self.url).with_retry(retry).build().map(|store| self.below_prefix(store))
            }
            Provider::Google => {
                let builder = GoogleCloudStorageBuilder::new();
                let builder = configure(builder, GoogleCloudStorageBuilder::with_config, &settings);
                builder.with_url(&self.url).with_retry(retry).build().map(|store| self.below_prefix(store))
            }
            Provider::Azure => {
                let builder = MicrosoftAzureBuilder::new();
                let builder = configure(builder, MicrosoftAzureBuilder::with_config, &settings);
                builder.with_url(&self.url).with_retry(retry).build().map(|store| self.below_prefix(store))
            }
        };
        client.map_err(|error| InvalidLocation(variables.redact(error.to_string())))
    }

    fn below_prefix(&self, store: impl ObjectStore) -> Arc<dyn ObjectStore> {
        Arc::new(PrefixStore::new(store, self.prefix.clone()))
    }
}

/// Passes the settings that `builder` knows to `set`. A later one replaces an earlier one.
fn configure<B, K: FromStr>(mut builder: B, set: fn(B, K, String) -> B, settings: &[(&str, &str)]) -> B {
    for (name, value) in settings {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = set(builder, key, (*value).to_owned());
        }
    }
    builder
}

/// Returns the value of an option as the library needs it, or the rule that it breaks.
fn parse_option(name: &str, value: &str) -> Result<String, &'static str> {
    match name {
        "endpoint" => parse_endpoint(value).ok_or(ENDPOINT_RULE),
        "virtual-hosted" if !matches!(value, "true" | "false") => Err("must be true or false"),
        _ if !is_name(value) => Err("must have only letters, digits, dots, hyphens and underscores"),
        _ => Ok(value.to_owned()),
    }
}

/// Returns the rule that a variable breaks. The library panics if it cannot put a value into a header or a URL.
pub(crate) fn check_variable(name: &str, value: &str) -> Result<(), &'static str> {
    let is_document = name.ends_with("SERVICE_ACCOUNT_KEY") || name.ends_with("CA_CERTIFICATE");
    let is_path = ["_FILE", "_PATH", "_CREDENTIALS", "_ACCOUNT"].iter().any(|end| name.ends_with(end));
    let is_endpoint =
        (name.contains("ENDPOINT") && !name.ends_with("USE_FABRIC_ENDPOINT")) || name.ends_with("BASE_URL");
    if is_document || is_path {
        Ok(())
    } else if !value.chars().all(|c| c == ' ' || c.is_ascii_graphic()) {
        Err("must be one line of ASCII characters")
    } else if is_endpoint && (value.contains(' ') || parse_endpoint(value).is_none()) {
        Err(ENDPOINT_RULE)
    } else if name.ends_with("REGION") || name.ends_with("ACCOUNT_NAME") {
        parse_option(name, value).map(drop)
    } else {
        Ok(())
    }
}

fn parse_endpoint(text: &str) -> Option<String> {
    let url = Url::parse(text).ok()?;
    let has_secret = !url.username().is_empty() || url.password().is_some() || url.query().is_some();
    let is_plain = url.as_str().chars().all(|c| c.is_ascii_alphanumeric() || ":/[]._~%-".contains(c));
    let is_valid = matches!(url.scheme(), "http" | "https") && is_plain && !has_secret;
    is_valid.then(|| url.as_str().trim_end_matches('/').to_owned())
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Location;

    /// Creates a client, and returns its description. No request is made.
    fn client(url: &str, variables: &[(&str, &str)]) -> Result<String, InvalidLocation> {
        let Ok(Location::Bucket(bucket)) = Location::parse(url) else { panic!("{url} is no bucket") };
        let client = bucket.client(&variables.iter().copied().collect(), RetryConfig::default())?;
        Ok(format!("{client:?}"))
    }

    #[test]
    fn url_selects_the_store() {
        let variables = [("AZURE_STORAGE_ACCOUNT_NAME", "account"), ("TIMEOUT", "meant for another program")];
        for (url, kind) in [
            ("s3://bucket/a", "S3"),
            ("gs://bucket/a", "Google"),
            ("az://bucket/a", "Azure"),
            ("az://bucket@other.blob.core.windows.net/a", "other.blob.core.windows.net"),
        ] {
            assert!(client(url, &variables).unwrap().contains(kind), "{url}");
        }
    }

    #[test]
    fn options_override_the_variables() {
        let variables = [("AWS_REGION", "us-west-1"), ("AWS_ENDPOINT_URL_S3", "https://variable.test")];
        let store = client("s3://bucket?region=eu-west-3&endpoint=https://option.test/", &variables).unwrap();
        assert!(store.contains("https://option.test/bucket") && store.contains("eu-west-3"), "{store}");
        let store = client("s3://bucket?region=eu-west-3&virtual-hosted=true", &[]).unwrap();
        assert!(store.contains("https://bucket.s3.eu-west-3.amazonaws.com"), "{store}");
        assert!(client("az://bucket?account=mine", &[]).unwrap().contains("mine.blob.core.windows.net"));
    }

    #[test]
    fn cluster_map_accepts_every_option() {
        for (name, _) in
            [Provider::S3, Provider::Google, Provider::Azure].into_iter().flat_map(Provider::options)
        {
            assert_eq!(trunkline_types::map::check_location_url(&format!("s3://a?{name}=b")), Ok(()));
        }
    }

    #[test]
    fn invalid_variable_is_named_and_not_quoted() {
        for variable in [
            ("AWS_SESSION_TOKEN", "hunter2\nmore"),
            ("AWS_ACCESS_KEY_ID", "“hunter2”"),
            ("AWS_ENDPOINT", "hunter2:9000"),
            ("AWS_REGION", "hunter2 west"),
        ] {
            let error = client("s3://bucket", &[variable]).unwrap_err().to_string();
            assert!(error.starts_with(variable.0) && !error.contains("hunter2"), "{error}");
        }
    }
}
