//! The addresses at which clients reach the datacenters of a cluster.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

/// The name of one datacenter and the address at which clients reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The name of the datacenter, for example `nyc`. An endpoint that was given without a name has its address here.
    pub datacenter: String,
    /// The address, in the form `HOST:PORT`.
    pub address: String,
}

/// The client addresses of all datacenters. The text form is `nyc=HOST:PORT,mci=HOST:PORT,…`. The names are
/// optional, so one `HOST:PORT` is valid too. Among endpoints with similar round-trip times, the client prefers the
/// one listed first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints(Vec<Endpoint>);

/// The error for an invalid list of endpoints.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidEndpoints {
    /// The list is empty.
    #[error(
        "no endpoint is named; write for example 127.0.0.1:7101, or nyc=127.0.0.1:7101,sea=127.0.0.1:7301"
    )]
    Empty,
    /// This entry has neither the form `HOST:PORT` nor `DATACENTER=HOST:PORT`.
    #[error("{0:?} is not HOST:PORT or DATACENTER=HOST:PORT")]
    Malformed(String),
    /// This entry has a scheme such as `https://`.
    #[error(
        "{0:?} is a URL; write HOST:PORT without a scheme. TLS is used if a CA, token or certificate is given"
    )]
    Url(String),
    /// This datacenter appears more than once.
    #[error("datacenter {0:?} is named twice")]
    Duplicate(String),
}

impl Endpoints {
    /// Creates a list of endpoints, in order of preference.
    ///
    /// # Errors
    /// Returns [`InvalidEndpoints`] if the list is empty or names a datacenter twice.
    pub fn new(endpoints: Vec<Endpoint>) -> Result<Self, InvalidEndpoints> {
        if endpoints.is_empty() {
            return Err(InvalidEndpoints::Empty);
        }
        for (index, endpoint) in endpoints.iter().enumerate() {
            if endpoints[..index].iter().any(|before| before.datacenter == endpoint.datacenter) {
                return Err(InvalidEndpoints::Duplicate(endpoint.datacenter.clone()));
            }
        }
        Ok(Self(endpoints))
    }

    /// Returns the endpoints of `trunkline dev` on its default ports.
    pub fn dev() -> Self {
        let endpoint = |(datacenter, port): (&str, u16)| Endpoint {
            datacenter: datacenter.to_owned(),
            address: format!("127.0.0.1:{port}"),
        };
        Self([("nyc", 7_101), ("mci", 7_201), ("sea", 7_301)].map(endpoint).to_vec())
    }

    /// Returns the endpoints in configuration order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Endpoint> {
        self.0.iter()
    }

    /// Returns the datacenter names in configuration order.
    pub fn datacenters(&self) -> impl ExactSizeIterator<Item = &str> {
        self.0.iter().map(|endpoint| endpoint.datacenter.as_str())
    }
}

impl FromStr for Endpoints {
    type Err = InvalidEndpoints;

    fn from_str(text: &str) -> Result<Self, InvalidEndpoints> {
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        let endpoints: Result<Vec<_>, _> = parts.map(parse_endpoint).collect();
        Self::new(endpoints?)
    }
}

fn parse_endpoint(text: &str) -> Result<Endpoint, InvalidEndpoints> {
    let (datacenter, address) = text.split_once('=').unwrap_or((text, text));
    if address.contains("://") {
        return Err(InvalidEndpoints::Url(text.to_owned()));
    }
    let is_address = |(host, port): (&str, &str)| {
        !host.is_empty() && !host.contains(['/', '=', ' ']) && port.parse::<u16>().is_ok()
    };
    if datacenter.is_empty() || !address.rsplit_once(':').is_some_and(is_address) {
        return Err(InvalidEndpoints::Malformed(text.to_owned()));
    }
    Ok(Endpoint { datacenter: datacenter.to_owned(), address: address.to_owned() })
}

impl fmt::Display for Endpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, endpoint) in self.0.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            match endpoint.datacenter == endpoint.address {
                true => write!(f, "{comma}{}", endpoint.address)?,
                false => write!(f, "{comma}{}={}", endpoint.datacenter, endpoint.address)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_round_trip_as_text() {
        let text = "nyc=127.0.0.1:7101,mci=127.0.0.1:7201,sea=127.0.0.1:7301";
        assert_eq!(text.parse(), Ok(Endpoints::dev()));
        assert_eq!(Endpoints::dev().to_string(), text);
        assert_eq!(
            "a=[::1]:1, ".parse::<Endpoints>().expect("one").iter().next().expect("one").address,
            "[::1]:1"
        );
    }

    #[test]
    fn names_are_optional() {
        for text in ["localhost:7101", "a:1,[::1]:2", "nyc=a:1,b:2"] {
            assert_eq!(text.parse::<Endpoints>().expect(text).to_string(), text);
        }
    }

    #[test]
    fn invalid_endpoints_have_clear_errors() {
        let error_text = |text: &str| text.parse::<Endpoints>().expect_err(text).to_string();
        assert_eq!(error_text("nyc"), "\"nyc\" is not HOST:PORT or DATACENTER=HOST:PORT");
        assert_eq!(error_text("nyc=host"), "\"nyc=host\" is not HOST:PORT or DATACENTER=HOST:PORT");
        assert_eq!(error_text("nyc=host:x"), "\"nyc=host:x\" is not HOST:PORT or DATACENTER=HOST:PORT");
        assert_eq!(error_text("a=h:1,a=h:2"), "datacenter \"a\" is named twice");
        for url in ["https://host:7101", "nyc=http://host:7101", "https://host"] {
            assert!(error_text(url).contains("is a URL; write HOST:PORT"), "{url}");
        }
        assert!(error_text(" ,").starts_with("no endpoint is named"));
    }
}
