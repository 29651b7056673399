//! The probe's configuration.

use std::time::Duration;

use serde::Deserialize;
use trunkline_client::{Endpoints, InvalidEndpoints};

/// Settings of a probe: section `probe`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Options {
    /// Client addresses of all datacenters: nyc=HOST:PORT,mci=HOST:PORT,… A probe needs them, other roles do not.
    pub endpoints: String,
    /// How often a message is pushed. At 1s the probes of three datacenters are less than 1 % of the planned load.
    #[serde(with = "humantime_serde")]
    pub every: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self { endpoints: String::new(), every: Duration::from_secs(1) }
    }
}

impl Options {
    /// Checks the settings. Empty `endpoints` are accepted, because only the probe role needs them.
    ///
    /// # Errors
    /// Returns a message that names the invalid configuration key.
    pub fn validate(&self) -> Result<(), String> {
        if !(Duration::from_millis(100)..=Duration::from_secs(60)).contains(&self.every) {
            return Err("every: must be between 100ms and 60s".to_owned());
        }
        if self.endpoints.is_empty() { Ok(()) } else { self.addresses().map(drop) }
    }

    /// Parses `endpoints`.
    ///
    /// # Errors
    /// Returns a message that names the key if the list is empty or malformed.
    pub(crate) fn addresses(&self) -> Result<Endpoints, String> {
        self.endpoints.parse().map_err(|why: InvalidEndpoints| format!("endpoints: {why}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_work_is_refused_in_the_words_of_the_file() {
        assert_eq!(Options::default().validate(), Ok(()));
        let every = Options { every: Duration::from_millis(99), ..Options::default() };
        assert_eq!(every.validate(), Err("every: must be between 100ms and 60s".to_owned()));
        let endpoints = Options { endpoints: "nyc".to_owned(), ..Options::default() };
        let refused = "endpoints: \"nyc\" is not DATACENTER=HOST:PORT".to_owned();
        assert_eq!(endpoints.validate(), Err(refused));
    }
}
