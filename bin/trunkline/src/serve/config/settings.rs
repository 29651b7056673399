//! The configuration as a flat list of settings, each with its value and its source.

use std::path::Path;

use figment::providers::{Env, Format as _, Serialized, Toml};
use figment::value::{Dict, Map};
use figment::{Figment, Metadata, Profile, Provider};
use serde_json::Value;

use super::{Config, ENVIRONMENT, describe};
use crate::options::Options;
use crate::startup_error::StartupError;

/// The settings that SIGHUP applies. An entry that ends with a dot stands for a whole section.
const RELOADABLE: [&str; 3] = ["clients.", "node.drain-timeout", "telemetry.log-filter"];
const REDACTED: &str = "REDACTED";

/// One key of the effective configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The name, as `section.key`.
    pub key: String,
    /// The value, or `Null` if the setting is not set. A size is exact, such as `"2304MiB"`.
    pub value: Value,
    /// The origin of the value: `default`, `file PATH`, `environment variable NAME` or `flag --set`.
    pub source: String,
}

impl Setting {
    /// Returns whether SIGHUP applies a change of this setting.
    pub fn is_reloadable(&self) -> bool {
        RELOADABLE.iter().any(|name| self.key == *name || name.ends_with('.') && self.key.starts_with(name))
    }

    /// Returns the value without secrets.
    pub(crate) fn public_value(&self) -> Value {
        redact(&self.value)
    }
}

/// The merged file, environment and flags.
#[derive(Debug, Default)]
pub struct Sources(Figment);

impl Sources {
    /// Reads the sources. Later ones override earlier ones:
    ///
    /// 1. The TOML file `file`.
    /// 2. Environment variables of the form `TRUNKLINE_SECTION__KEY`, in which `_` stands for `-`.
    /// 3. The `section.key=value` strings in `set`.
    /// 4. `RUST_LOG`, for `telemetry.log-filter`.
    ///
    /// # Errors
    /// Fails if the file is missing or an override is malformed.
    pub fn read(file: &Path, set: &[String]) -> Result<Self, StartupError> {
        if !file.is_file() {
            return Err(StartupError::new(format!("{}: there is no such file", file.display())));
        }
        let text = trunkline_text::read_to_string(file)
            .map_err(|error| StartupError::new(format!("{}: {error}", file.display())))?;
        let mut figment = Figment::from(Named(format!("file {}", file.display()), Toml::string(&text)));
        let environment = Env::prefixed(ENVIRONMENT)
            .filter(|key| key.as_str().contains("__"))
            .map(|key| key.as_str().replace("__", ".").replace('_', "-").to_lowercase().into());
        for (key, _) in environment.iter() {
            let variable = key.as_str().replace('.', "__").replace('-', "_").to_uppercase();
            let name = format!("environment variable {ENVIRONMENT}{variable}");
            figment = figment.merge(Named(name, environment.clone().only(&[key.as_str()])));
        }
        for flag in set {
            figment = figment.merge(Named("flag --set".to_owned(), parse_override(flag)?));
        }
        if let Some(filter) = std::env::var("RUST_LOG").ok().filter(|filter| !filter.is_empty()) {
            let name = "environment variable RUST_LOG".to_owned();
            figment = figment.merge(Named(name, Serialized::default("telemetry.log-filter", filter)));
        }
        Ok(Self(figment))
    }

    /// Returns the TOML `text` as the only source. Errors call it `name`.
    pub(crate) fn of_text(name: &str, text: &str) -> Self {
        Self(Figment::from(Named(name.to_owned(), Toml::string(text))))
    }

    /// Returns the configuration, without validating it.
    ///
    /// # Errors
    /// Fails if the file is not TOML, or if a key is unknown or has the wrong type.
    pub fn config(&self) -> Result<Config, StartupError> {
        self.0.extract().map_err(|error| describe(&error))
    }

    /// Returns every setting, including the defaults, sorted by section and key.
    ///
    /// # Errors
    /// Fails like [`Self::config`].
    pub fn settings(&self) -> Result<Vec<Setting>, StartupError> {
        let setting = |(key, value): (String, Value)| Setting {
            source: self.0.find_metadata(&key).map_or("default", |metadata| &*metadata.name).to_owned(),
            value,
            key,
        };
        Ok(self.config()?.values().into_iter().map(setting).collect())
    }
}

/// Returns `options` with the changes of the `section.key=value` strings in `set`, for `trunkline dev`.
///
/// # Errors
/// Fails if a key is not in a tuning section, or if its value is invalid.
pub(crate) fn override_options(options: Options, set: &[String]) -> Result<Options, StartupError> {
    if set.is_empty() {
        return Ok(options);
    }
    let mut figment = Figment::from(Serialized::defaults(options));
    for flag in set {
        figment = figment.merge(Named("flag --set".to_owned(), parse_override(flag)?));
    }
    let options: Options = figment.extract().map_err(|error| describe(&error))?;
    Sources(figment).config()?.validate_upper_limits()?;
    options.validate().map_err(StartupError::new)?;
    Ok(options)
}

/// A source with the name that `config show` and error messages print.
struct Named<P>(String, P);

impl<P: Provider> Provider for Named<P> {
    fn metadata(&self) -> Metadata {
        Metadata::named(self.0.clone())
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        self.1.data()
    }
}

/// Parses one `--set` flag. A value that is not valid TOML is treated as a string.
fn parse_override(flag: &str) -> Result<figment::providers::Data<Toml>, StartupError> {
    let malformed = || StartupError::new(format!("--set {flag}: is not SECTION.KEY=VALUE"));
    let (key, value) = flag.split_once('=').ok_or_else(malformed)?;
    if !key.contains('.') || !key.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_')) {
        return Err(malformed());
    }
    let value = match toml::from_str::<toml::Table>(&format!("value = {value}")) {
        Ok(_) => value.to_owned(),
        Err(_) => toml::Value::String(value.to_owned()).to_string(),
    };
    Ok(Toml::string(&format!("{key} = {value}")))
}

/// Removes secrets. Settings name the files that hold keys and tokens, so a value contains a secret only in a URL, or
/// if it was pasted in place of a path.
fn redact(value: &Value) -> Value {
    match value {
        // A JSON Web Token starts with the Base64 form of `{"`.
        Value::String(text) if text.starts_with("eyJ") => REDACTED.into(),
        Value::String(text) if text.contains("PRIVATE KEY") || text.contains("AGE-SECRET-KEY") => {
            REDACTED.into()
        }
        Value::String(text) => {
            let Some((scheme, rest)) = text.split_once("://") else { return value.clone() };
            let rest = rest
                .rsplit_once('@')
                .map_or_else(|| rest.to_owned(), |(_, host)| format!("{REDACTED}@{host}"));
            match rest.split_once('?') {
                Some((path, _)) => format!("{scheme}://{path}?{REDACTED}").into(),
                None => format!("{scheme}://{rest}").into(),
            }
        }
        Value::Array(items) => items.iter().map(redact).collect(),
        Value::Object(fields) => {
            let present = fields.iter().filter(|(_, value)| !value.is_null());
            Value::Object(present.map(|(name, value)| (name.clone(), redact(value))).collect())
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn settings_have_exact_values_and_sources() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            &file,
            "storage.block-cache = \"2304MiB\"\nnode.name = \"a\"\nnode.datacenter = \"5B\"",
        )
        .unwrap();
        let set = ["node.name=b", "storage.flush-rate-limit=5kB"].map(str::to_owned);
        let settings = Sources::read(file.path(), &set).unwrap().settings().unwrap();
        let in_file = format!("file {}", file.path().display());
        for (key, value, source) in [
            ("storage.block-cache", json!("2304MiB"), in_file.as_str()),
            ("node.datacenter", json!("5B"), in_file.as_str()),
            ("storage.flush-rate-limit", json!("5000B"), "flag --set"),
            ("node.name", json!("b"), "flag --set"),
            ("node.drain-timeout", json!("10s"), "default"),
            ("tls.ca", Value::Null, "default"),
        ] {
            let expected = Setting { key: key.to_owned(), value, source: source.to_owned() };
            assert_eq!(settings.iter().find(|setting| setting.key == key), Some(&expected));
        }
    }

    #[test]
    fn overrides_keep_the_other_options_and_are_validated() {
        let mut options = Options { storage: trunkline_storage::Options::small(), ..Options::default() };
        let apply = |options: &Options, flag: &str| override_options(options.clone(), &[flag.to_owned()]);
        let changed = apply(&options, "message-store.archive.object-bytes=2MiB").unwrap();
        options.message_store.archive.object_bytes = trunkline_types::ByteSize::mib(2);
        assert_eq!(format!("{changed:?}"), format!("{options:?}"));
        for (flag, cause) in [
            ("message-store.archive.object-bytes=1", "object-bytes must be from"),
            ("message-store.archive.sweep-interval=400d", "archive.sweep-interval: must be at most 365 days"),
            ("listen.admin=a", "`listen`"),
        ] {
            let error = apply(&options, flag).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    /// A size that lacks `serialize_size` is rounded, and has a space before its unit.
    #[test]
    fn no_default_size_is_rounded() {
        for (key, value) in Config::default().tuning_settings() {
            assert!(!value.as_str().is_some_and(|text| text.ends_with('B') && text.contains(' ')), "{key}");
        }
    }

    #[test]
    fn secrets_are_redacted() {
        for (value, expected) in [
            (json!("/etc/tls.key"), json!("/etc/tls.key")),
            (json!("-----BEGIN PRIVATE KEY-----"), json!("REDACTED")),
            (json!("AGE-SECRET-KEY-1ABC"), json!("REDACTED")),
            (json!("eyJhbGciOi.x.y"), json!("REDACTED")),
            (json!("http://user:secret@host:4317"), json!("http://REDACTED@host:4317")),
            (
                json!([{"jwks-url": "https://host/keys?key=secret"}]),
                json!([{"jwks-url": "https://host/keys?REDACTED"}]),
            ),
        ] {
            assert_eq!(redact(&value), expected);
        }
    }
}
