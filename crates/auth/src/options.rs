//! The `[auth]` section of the configuration file.

use std::net::IpAddr;
use std::path::PathBuf;

use http::Uri;
use serde::{Deserialize, Serialize};
use trunkline_types::access::{IDENTITY_GROUP_MARKER, PrincipalName};

use crate::{ADMIN_PRINCIPAL, OWN_ISSUER_NAME};

const ISSUER_NAME_BYTES_MAX: usize = 32;

/// Authentication of clients. These options apply only to a process that has a TLS certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Options {
    /// The public keys that verify the tokens of `trunkline token create`, as a JWK set. The file is reloaded when
    /// it changes. Such tokens are rejected if this is not set.
    pub jwks_file: Option<PathBuf>,
    /// The principals that have every permission without a grant.
    pub superusers: Vec<String>,
    /// Whether the admin listener serves `/metrics` to callers without credentials. They see no names of topics or
    /// consumers.
    pub anonymous_metrics: bool,
    /// Whether the audit log and the lists of a subscription's clients use the address in the `x-forwarded-for` header of
    /// a client's call. Set it only if the client listener is reachable only through a proxy that sets this header.
    pub trust_forwarded_for: bool,
    /// The external identity providers whose tokens are accepted. Each is a table with the keys `name`, `issuer`
    /// and `audience`, and optionally `jwks-file`, `jwks-url`, `ca`, `subject-claim` and `groups-claims`.
    pub issuers: Vec<IssuerOptions>,
}

/// An external identity provider.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct IssuerOptions {
    /// The namespace of the provider's principals: the subject `alice` of the provider `corp` is the principal
    /// `corp:alice`. 1 to 32 lower-case letters, digits and hyphens, but not `system` or `group`.
    pub name: String,
    /// The `iss` claim of the provider's tokens. Without `jwks-file` and `jwks-url`, it is also the URL at which
    /// OpenID Connect discovery starts.
    pub issuer: String,
    /// The value that the `aud` claim of a token must contain.
    pub audience: String,
    /// A file with the provider's public keys, as a JWK set. The file is reloaded when it changes.
    pub jwks_file: Option<PathBuf>,
    /// The URL of the provider's JWK set. It must use HTTPS, unless its host is a loopback address.
    pub jwks_url: Option<String>,
    /// The CA certificates that verify the provider's HTTPS server. Default: those of the operating system.
    pub ca: Option<PathBuf>,
    /// The claim that names the principal. Default: `sub`.
    #[serde(default = "default_subject_claim")]
    pub subject_claim: String,
    /// The claims that list a principal's groups or roles, such as `groups`, or `realm_access.roles` for a nested one. The
    /// value `ops` of the provider `corp` is the identity group `group:corp:ops`, which can hold grants. Default: none.
    #[serde(default)]
    pub groups_claims: Vec<String>,
}

fn default_subject_claim() -> String {
    "sub".into()
}

impl Default for Options {
    fn default() -> Self {
        Self {
            jwks_file: None,
            superusers: vec![ADMIN_PRINCIPAL.into()],
            anonymous_metrics: false,
            trust_forwarded_for: false,
            issuers: Vec::new(),
        }
    }
}

impl Options {
    /// Checks the options, without reading any file.
    ///
    /// # Errors
    /// Returns a message that names the invalid configuration key.
    pub fn validate(&self) -> Result<(), String> {
        for name in &self.superusers {
            PrincipalName::new(name).map_err(|error| format!("auth.superusers: {name:?} {error}"))?;
        }
        for (index, issuer) in self.issuers.iter().enumerate() {
            issuer
                .validate(&self.issuers[..index])
                .map_err(|error| format!("auth.issuers[{index}].{error}"))?;
        }
        Ok(())
    }
}

impl IssuerOptions {
    /// Returns the options of a provider whose keys are found through OpenID Connect discovery at the URL `issuer`.
    pub fn new(name: &str, issuer: &str, audience: &str) -> Self {
        Self {
            name: name.to_owned(),
            issuer: issuer.to_owned(),
            audience: audience.to_owned(),
            jwks_file: None,
            jwks_url: None,
            ca: None,
            subject_claim: default_subject_claim(),
            groups_claims: Vec::new(),
        }
    }

    fn validate(&self, earlier: &[Self]) -> Result<(), String> {
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if !self.name.bytes().all(is_allowed) || !(1..=ISSUER_NAME_BYTES_MAX).contains(&self.name.len()) {
            return Err(format!(
                "name must be 1 to {ISSUER_NAME_BYTES_MAX} lower-case letters, digits and hyphens"
            ));
        }
        if self.name == OWN_ISSUER_NAME {
            return Err(format!(
                "name must not be {OWN_ISSUER_NAME:?}, which is reserved for built-in principals"
            ));
        }
        if IDENTITY_GROUP_MARKER.strip_suffix(':') == Some(self.name.as_str()) {
            return Err(format!("name must not be {:?}, which is reserved for identity groups", self.name));
        }
        if self.groups_claims.iter().any(String::is_empty) {
            return Err("groups-claims must not contain an empty name".into());
        }
        for (key, value) in
            [("issuer", &self.issuer), ("audience", &self.audience), ("subject-claim", &self.subject_claim)]
        {
            if value.is_empty() {
                return Err(format!("{key} must not be empty"));
            }
        }
        if earlier.iter().any(|other| other.name == self.name) {
            return Err(format!("name {:?} is used twice", self.name));
        }
        if earlier.iter().any(|other| other.issuer == self.issuer) {
            return Err(format!("issuer {:?} is used twice", self.issuer));
        }
        match (&self.jwks_file, &self.jwks_url) {
            (Some(_), Some(_)) => Err("jwks-file and jwks-url exclude each other".into()),
            (Some(_), None) => Ok(()),
            (None, Some(url)) => parse_url(url).map(drop).map_err(|error| format!("jwks-url {error}")),
            (None, None) => parse_url(&self.issuer)
                .map(drop)
                .map_err(|error| format!("issuer {error}, unless jwks-file or jwks-url is set")),
        }
    }
}

/// Parses a URL of an identity provider. The error has no subject.
pub(crate) fn parse_url(url: &str) -> Result<Uri, &'static str> {
    let is_loopback = |host: &str| {
        host == "localhost"
            || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    };
    let is_safe = |uri: &Uri| match (uri.scheme_str(), uri.host()) {
        (Some("https"), Some(_)) => true,
        (Some("http"), Some(host)) => is_loopback(host),
        _ => false,
    };
    url.parse().ok().filter(is_safe).ok_or("must be an https:// URL, or an http:// URL of a loopback address")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn validate(changes: &[Value]) -> Result<(), String> {
        let issuers = changes.iter().map(|change| {
            let mut issuer =
                json!({"name": "corp", "issuer": "https://id.example.com", "audience": "trunkline"});
            issuer.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
            issuer
        });
        let options = json!({"issuers": issuers.collect::<Vec<_>>()});
        serde_json::from_value::<Options>(options).map_err(|error| error.to_string())?.validate()
    }

    #[test]
    fn valid_issuers_are_accepted() {
        for change in [
            json!({}),
            json!({"issuer": "http://127.0.0.1:8080/realm"}),
            json!({"issuer": "any", "jwks-url": "http://[::1]:8080/keys"}),
            json!({"issuer": "any", "jwks-file": "keys.json"}),
        ] {
            validate(&[change]).unwrap();
        }
    }

    #[test]
    fn errors_name_the_key() {
        for (change, expected) in [
            (json!({"name": "system"}), "auth.issuers[0].name must not be"),
            (json!({"name": "group"}), "reserved for identity groups"),
            (json!({"groups-claims": [""]}), "groups-claims must not"),
            (json!({"name": "a:b"}), "name must be 1 to 32"),
            (json!({"name": ""}), "name must be 1 to 32"),
            (json!({"audience": ""}), "audience must not be empty"),
            (json!({"issuer": "http://id.example.com"}), "issuer must be an https://"),
            (json!({"jwks-url": "http://localhost.example.com"}), "jwks-url must be an https://"),
            (json!({"jwks-url": "https://example.com", "jwks-file": "f"}), "exclude each other"),
            (json!({"jwks": "f"}), "unknown field"),
        ] {
            let error = validate(&[change]).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert!(validate(&[json!({}), json!({"name": "b"})]).unwrap_err().contains("[1].issuer"));
        assert!(validate(&[json!({}), json!({"issuer": "https://b"})]).unwrap_err().contains("[1].name"));
        let options = Options { superusers: vec![String::new()], ..Options::default() };
        assert!(options.validate().unwrap_err().starts_with("auth.superusers"));
    }
}
