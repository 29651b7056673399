//! The destinations that the operator allows webhooks to call.

use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;

use ipnet::IpNet;
use trunkline_api::webhook::WebhookUrl;

use crate::error::StartError;

/// The networks that `public` leaves out: those of IANA's special-purpose address registries (RFC 6890), multicast, and
/// Azure's host agent. Of IPv6, only `2000::/3` is public. That excludes the addresses that stand for IPv4 addresses,
/// except for Teredo and 6to4, which are listed.
static NOT_PUBLIC: LazyLock<Vec<IpNet>> = LazyLock::new(|| {
    let networks = "0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 168.63.129.16/32 169.254.0.0/16 172.16.0.0/12 \
                    192.0.0.0/24 192.0.2.0/24 192.88.99.0/24 192.168.0.0/16 198.18.0.0/15 198.51.100.0/24 \
                    203.0.113.0/24 224.0.0.0/3 ::/3 4000::/2 8000::/1 2001::/23 2001:db8::/32 2002::/16 3fff::/20";
    networks.split_whitespace().map(|network| network.parse().expect("the networks are valid")).collect()
});

/// The settings `pop.webhook-allow` and `pop.webhook-hosts`.
#[derive(Debug)]
pub(crate) struct Destinations {
    rules: Vec<Rule>,
    /// Names and patterns, in lower case.
    hosts: Vec<String>,
}

/// One entry of `pop.webhook-allow`.
#[derive(Debug)]
struct Rule {
    addresses: Addresses,
    /// `None` allows every port.
    port: Option<u16>,
}

#[derive(Debug)]
enum Addresses {
    Public,
    Loopback,
    Network(IpNet),
}

impl Addresses {
    fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "public" => Self::Public,
            "loopback" => Self::Loopback,
            _ if text.contains('/') => Self::Network(text.parse().ok()?),
            _ => Self::Network(text.parse::<IpAddr>().ok()?.into()),
        })
    }

    fn contains(&self, address: IpAddr) -> bool {
        match self {
            Self::Public => !NOT_PUBLIC.iter().any(|network| network.contains(&address)),
            Self::Loopback => address.is_loopback(),
            Self::Network(network) => network.contains(&address),
        }
    }
}

impl Rule {
    fn parse(text: &str) -> Option<Self> {
        if let Some(addresses) = Addresses::parse(text) {
            return Some(Self { addresses, port: None });
        }
        let (addresses, port) = text.rsplit_once(':')?;
        Some(Self {
            addresses: Addresses::parse(addresses.trim_matches(['[', ']']))?,
            port: Some(port.parse().ok()?),
        })
    }

    fn has_port(&self, port: u16) -> bool {
        self.port.is_none_or(|allowed| allowed == port)
    }
}

impl Destinations {
    pub(crate) fn parse(allow: &[String], hosts: &[String]) -> Result<Self, StartError> {
        let rule = |entry: &String| {
            Rule::parse(entry).ok_or_else(|| StartError::Destination {
                key: "webhook-allow",
                entry: entry.clone(),
                expected: "an IP address, a network such as 10.1.0.0/16, `loopback` or `public`, optionally with :PORT",
            })
        };
        let host = |entry: &String| {
            let name = entry.strip_prefix("*.").unwrap_or(entry.as_str());
            if !name.is_empty()
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
            {
                return Ok(entry.to_ascii_lowercase());
            }
            let expected = "a name such as hooks.example.com or *.example.com";
            Err(StartError::Destination { key: "webhook-hosts", entry: entry.clone(), expected })
        };
        Ok(Self {
            rules: allow.iter().map(rule).collect::<Result<_, _>>()?,
            hosts: hosts.iter().map(host).collect::<Result<_, _>>()?,
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Returns the setting that excludes `url` whatever its host resolves to, if one does.
    pub(crate) fn excluded_by(&self, url: &WebhookUrl) -> Option<&'static str> {
        let is_named = |host: &String| match host.strip_prefix('*') {
            Some(suffix) => url.host.ends_with(suffix),
            None => url.host == *host,
        };
        if !self.hosts.is_empty() && !self.hosts.iter().any(is_named) {
            return Some("pop.webhook-hosts");
        }
        let may_be_allowed = match url.address() {
            Some(address) => self.admit(address, url.port).is_some(),
            None => self.rules.iter().any(|rule| rule.has_port(url.port)),
        };
        (!may_be_allowed).then_some("pop.webhook-allow")
    }

    /// Returns the address to connect to, if it is allowed. An IPv4-mapped address counts as the IPv4 address.
    pub(crate) fn admit(&self, address: IpAddr, port: u16) -> Option<SocketAddr> {
        let address = address.to_canonical();
        let is_allowed =
            self.rules.iter().any(|rule| rule.has_port(port) && rule.addresses.contains(address));
        is_allowed.then(|| SocketAddr::new(address, port))
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1::Webhook;

    use super::*;

    fn parse(allow: &str, hosts: &str) -> Result<Destinations, StartError> {
        let list = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
        Destinations::parse(&list(allow), &list(hosts))
    }

    #[test]
    fn only_listed_addresses_are_admitted() {
        for (allow, admitted, rejected) in [
            ("", "", "8.8.8.8:443 127.0.0.1:80"),
            (
                "public",
                "8.8.8.8:443 [2606:4700::1]:80 [::ffff:8.8.8.8]:80",
                "127.0.0.1:80 0.0.0.0:80 10.0.0.1:80 169.254.169.254:80 100.100.100.200:80 255.255.255.255:80 [::1]:80 \
                 [::]:80 [::ffff:127.0.0.1]:80 [::127.0.0.1]:80 [64:ff9b::a00:1]:80 [2002:a00:1::]:80 [fd00:ec2::254]:80 \
                 [fe80::1]:80",
            ),
            ("loopback", "127.0.0.2:1 [::1]:1 [::ffff:127.0.0.1]:1", "0.0.0.0:1 8.8.8.8:1"),
            ("::/0", "[fd00::1]:1", "[::ffff:10.0.0.1]:1"),
            ("10.1.0.0/16:8080 [fd00::1]:80", "10.1.2.3:8080 [fd00::1]:80", "10.1.2.3:80 10.2.0.1:8080"),
        ] {
            let destinations = parse(allow, "").unwrap();
            for (addresses, expected) in [(admitted, true), (rejected, false)] {
                for address in addresses.split_whitespace().map(|text| text.parse::<SocketAddr>().unwrap()) {
                    let is_admitted = destinations.admit(address.ip(), address.port()).is_some();
                    assert_eq!(is_admitted, expected, "{address} with {allow}");
                }
            }
        }
    }

    #[test]
    fn urls_are_excluded_before_name_resolution() {
        for (hosts, url, expected) in [
            ("", "https://example.com/", None),
            ("", "http://example.com/", Some("pop.webhook-allow")),
            ("", "https://[::ffff:169.254.169.254]/", Some("pop.webhook-allow")),
            ("*.Example.com", "https://a.b.EXAMPLE.com/", None),
            ("*.example.com", "https://badexample.com/", Some("pop.webhook-hosts")),
            ("example.com", "https://example.com.evil.test/", Some("pop.webhook-hosts")),
            ("example.com", "https://8.8.8.8/", Some("pop.webhook-hosts")),
        ] {
            let parsed = Webhook::new(url).parse_url().unwrap();
            assert_eq!(parse("public:443", hosts).unwrap().excluded_by(&parsed), expected, "{url}");
        }
    }

    #[test]
    fn invalid_entries_are_named() {
        for (allow, hosts) in [("example.com", ""), ("10.0.0.0/33", ""), ("public:http", ""), ("", "*")] {
            let error = parse(allow, hosts).unwrap_err().to_string();
            assert!(error.contains(&format!("\"{allow}{hosts}\" must be")), "{error}");
        }
    }
}
