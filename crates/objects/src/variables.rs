//! The settings and secrets of object stores, under the names of their usual environment variables.

use std::collections::BTreeMap;
use std::fmt;

/// The library also accepts names such as TOKEN and ENDPOINT, which may be meant for other programs.
const PREFIXES: [&str; 4] = ["AWS_", "GOOGLE_", "AZURE_", "IDENTITY_ENDPOINT"];
/// The parts of the names of the variables that say how to reach an object store, and not who calls it.
const ADDRESS_WORDS: [&str; 6] = ["REGION", "ENDPOINT", "BASE_URL", "ACCOUNT_NAME", "ALLOW_HTTP", "PROXY"];
/// The parts of the names of the variables that can have a secret.
const SECRET_WORDS: [&str; 4] = ["KEY", "SECRET", "TOKEN", "PROXY_URL"];
/// A shorter secret would also match ordinary words.
const REDACTED_BYTES_MIN: usize = 8;

/// Variables such as `AWS_ACCESS_KEY_ID`. `Debug` omits the values.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Variables(BTreeMap<String, String>);

impl Variables {
    /// Returns the environment variables that start with `AWS_`, `GOOGLE_` or `AZURE_`.
    pub fn from_environment() -> Self {
        let all = std::env::vars_os();
        all.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?))).collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Adds those of `fallback` that are no credentials. Parts of two identities never fit together.
    pub(crate) fn with_addresses_of(&self, fallback: &Self) -> Self {
        let addresses = fallback.iter().filter(|(name, _)| contains_any(name, &ADDRESS_WORDS));
        addresses.chain(self.iter()).collect()
    }

    /// Removes the secret values from `text`.
    pub(crate) fn redact(&self, mut text: String) -> String {
        for (name, value) in self.iter() {
            if contains_any(name, &SECRET_WORDS) && value.len() >= REDACTED_BYTES_MIN {
                text = text.replace(value, &format!("<{name}>"));
            }
        }
        text
    }
}

fn contains_any(name: &str, words: &[&str]) -> bool {
    words.iter().any(|word| name.contains(word))
}

/// Ignores the variables of other programs, and empty ones.
impl<T: AsRef<str>> FromIterator<(T, T)> for Variables {
    fn from_iter<I: IntoIterator<Item = (T, T)>>(variables: I) -> Self {
        let mut kept = BTreeMap::new();
        for (name, value) in variables {
            // A value that comes from a file often ends with a line break.
            let (name, value) = (name.as_ref(), value.as_ref().trim());
            if PREFIXES.iter().any(|prefix| name.starts_with(prefix)) && !value.is_empty() {
                kept.insert(name.to_owned(), value.to_owned());
            }
        }
        Self(kept)
    }
}

impl fmt::Debug for Variables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}
