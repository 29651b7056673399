//! The defaults, limits and description of a [`Webhook`], and the parts of its URL.

use std::net::{IpAddr, Ipv6Addr};

use http::Uri;
use tonic::Status;
use trunkline_types::limits::WEBHOOK_CONCURRENCY_MAX;

use crate::status::invalid;
use crate::v1::{Webhook, WebhookFormat};

/// Maximum length of a webhook's URL, and of the audience of its tokens.
const WEBHOOK_URL_BYTES_MAX: usize = 1 << 10;
/// The default number of concurrent requests of one webhook.
const WEBHOOK_CONCURRENCY_DEFAULT: u32 = 16;

/// The parts of a webhook's URL (RFC 3986).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebhookUrl {
    /// Whether the scheme is `https`.
    pub has_tls: bool,
    /// A DNS name or an IP address, in lower case and without brackets.
    pub host: String,
    /// The TCP port, which defaults to that of the scheme.
    pub port: u16,
    /// The host and the port as the URL has them, for the `Host` header.
    pub authority: String,
    /// The path and the query, such as `/orders?v=2`. Either may contain a secret.
    pub target: String,
}

impl WebhookUrl {
    /// Parses a URL. The error is the rest of a sentence about the URL, and does not quote it.
    fn parse(url: &str) -> Result<Self, &'static str> {
        const MALFORMED: &str =
            "must be a URL such as https://example.com/orders, in printable ASCII without a fragment";
        let is_plain = url.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
        let uri = url.parse::<Uri>().ok().filter(|_| is_plain).ok_or(MALFORMED)?;
        let (has_tls, default_port) = match uri.scheme_str() {
            Some("https") => (true, 443),
            Some("http") => (false, 80),
            _ => return Err("must start with https:// or http://"),
        };
        let authority = uri.authority().ok_or(MALFORMED)?;
        if authority.as_str().contains('@') {
            return Err("must not have a user name or password");
        }
        let port = match authority.as_str().strip_prefix(authority.host()).ok_or(MALFORMED)? {
            "" => default_port,
            rest => {
                let port = rest.strip_prefix(':').and_then(|port| port.parse::<u16>().ok());
                port.filter(|port| *port > 0).ok_or("must have a port from 1 to 65535")?
            }
        };
        let is_name = |name: &&str| {
            !name.is_empty()
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        };
        let host = match authority.host().strip_prefix('[') {
            Some(rest) => rest.strip_suffix(']').filter(|address| address.parse::<Ipv6Addr>().is_ok()),
            None => Some(authority.host()).filter(is_name),
        };
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        Ok(Self {
            has_tls,
            host: host.ok_or("must have a DNS name or an IP address as its host")?.to_ascii_lowercase(),
            port,
            authority: authority.as_str().to_owned(),
            target: format!("{}{query}", uri.path()),
        })
    }

    /// Returns the host, if it is an IP address.
    pub fn address(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }
}

impl Webhook {
    /// Creates a webhook for `url`, with the defaults of the other fields.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), ..Self::default() }
    }

    /// Returns the parts of the URL.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the URL is too long or malformed.
    pub fn parse_url(&self) -> Result<WebhookUrl, Status> {
        const FIELD: &str = "options.webhook.url";
        check_length(FIELD, &self.url)?;
        WebhookUrl::parse(&self.url).map_err(|problem| invalid(FIELD, problem))
    }

    /// Returns the scheme, host and port of the URL, such as `https://example.com:8443`. Logs, audit records and errors
    /// show only these, because many services put a secret in the path or the query.
    pub fn destination(&self) -> String {
        match self.parse_url() {
            Ok(url) => format!("{}://{}", if url.has_tls { "https" } else { "http" }, url.authority),
            Err(_) => "invalid".to_owned(),
        }
    }

    /// Validates the webhook, and returns it with its defaults.
    pub(crate) fn normalize(self) -> Result<Self, Status> {
        self.parse_url()?;
        check_length("options.webhook.audience", &self.audience)?;
        let concurrency_max = match self.concurrency_max {
            0 => WEBHOOK_CONCURRENCY_DEFAULT,
            max if max <= WEBHOOK_CONCURRENCY_MAX => max,
            max => {
                let problem = format!("is {max}, at most {WEBHOOK_CONCURRENCY_MAX} are allowed");
                return Err(invalid("options.webhook.concurrency_max", problem));
            }
        };
        let format = match WebhookFormat::try_from(self.format) {
            Ok(WebhookFormat::Unspecified) => WebhookFormat::Raw,
            Ok(format) => format,
            Err(_) => return Err(invalid("options.webhook.format", "is not a known format")),
        };
        Ok(Self { concurrency_max, format: format.into(), ..self })
    }

    /// Returns a description without secrets, such as `to https://example.com with at most 16 requests in flight`.
    pub(crate) fn describe(&self) -> String {
        let format = match self.format() {
            WebhookFormat::Unspecified | WebhookFormat::Raw => "",
            WebhookFormat::Pubsub => " in Pub/Sub format",
            WebhookFormat::PubsubUnwrapped => " in unwrapped Pub/Sub format",
            WebhookFormat::PubsubUnwrappedWithMetadata => " in unwrapped Pub/Sub format with metadata",
        };
        format!("to {}{format} with at most {} requests in flight", self.destination(), self.concurrency_max)
    }
}

fn check_length(field: &str, text: &str) -> Result<(), Status> {
    if text.len() > WEBHOOK_URL_BYTES_MAX {
        let problem = format!("is {} bytes long, at most {WEBHOOK_URL_BYTES_MAX} are allowed", text.len());
        return Err(invalid(field, problem));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{AckMode, SubscriptionOptions};

    #[test]
    fn url_is_split_into_its_parts() {
        for (url, host, port, target) in [
            ("https://Example.com", "example.com", 443, "/"),
            ("http://example.com?a=b", "example.com", 80, "/?a=b"),
            ("http://[::ffff:10.0.0.1]:8080/a/@b?c", "::ffff:10.0.0.1", 8080, "/a/@b?c"),
        ] {
            let parsed = Webhook::new(url).parse_url().unwrap();
            assert_eq!((parsed.host.as_str(), parsed.port, parsed.target.as_str()), (host, port, target));
        }
    }

    #[test]
    fn ambiguous_urls_are_rejected_without_being_quoted() {
        for url in [
            "",
            "secret.example.com/path",
            "ftp://secret.example.com/",
            "https://user:secret@example.com/",
            "https://example.com\\@secret.example.com/",
            "https://example.com#@secret.example.com/",
            "https://example.com:65536/secret",
            "https://example.com:0/secret",
            "https://:443/secret",
            "https://[secret]/",
            "https://[fe80::1%25eth0]/secret",
            "https://example.com/secret\r\nHost: other",
        ] {
            let error = Webhook::new(url).normalize().unwrap_err();
            let message = error.message();
            assert!(message.starts_with("options.webhook.url ") && !message.contains("secret"), "{url}");
        }
    }

    #[test]
    fn description_has_defaults_and_no_secret() {
        let normalized = Webhook::new("https://example.com:8443/secret?token=secret").normalize().unwrap();
        assert_eq!(normalized.describe(), "to https://example.com:8443 with at most 16 requests in flight");
        assert_eq!(normalized.clone().normalize().unwrap(), normalized);
    }

    #[test]
    fn webhook_must_fit_the_other_options() {
        let long = Webhook::new(format!("https://example.com/{}", "a".repeat(1_000)));
        let options = SubscriptionOptions {
            webhook: Some(Webhook { audience: long.url.clone(), ..long }),
            ..Default::default()
        };
        assert!(options.clone().normalize().is_ok());
        let labels = [("a".to_owned(), "b".repeat(2_000))].into();
        let error = SubscriptionOptions { labels, ..options.clone() }.normalize().unwrap_err();
        assert!(error.message().contains("at most 3584 are allowed"), "{error}");
        let immediate = SubscriptionOptions { ack_mode: AckMode::Immediate.into(), ..options };
        assert!(immediate.normalize().unwrap_err().message().starts_with("options.webhook needs"));
    }
}
