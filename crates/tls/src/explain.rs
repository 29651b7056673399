//! Describes TLS errors in terms of the certificate, CA or host name that is wrong.

use std::io;

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};
use x509_parser::time::ASN1Time;

/// Formats seconds since the Unix epoch as a date and time in UTC, such as `2030-01-31 12:00:00 UTC`.
pub fn format_time(unix_seconds: u64) -> String {
    match i64::try_from(unix_seconds).ok().and_then(|seconds| ASN1Time::from_timestamp(seconds).ok()) {
        Some(time) => {
            let time = time.to_datetime();
            format!("{} {:02}:{:02}:{:02} UTC", time.date(), time.hour(), time.minute(), time.second())
        }
        None => format!("Unix time {unix_seconds}"),
    }
}

fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Describes an error on a connection that this process has dialed. Returns `None` unless TLS caused the error.
pub fn explain(error: &io::Error) -> Option<String> {
    Some(match tls_error(error)? {
        error @ Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            let problem = certificate_problem(error);
            format!(
                "the server's certificate {problem}; pass the cluster's current ca.pem with --ca or TRUNKLINE_CA \
                 (tls.ca on a node)"
            )
        }
        // Nodes dial each other with an internal name, which `--host` does not add.
        error @ Error::InvalidCertificate(CertificateError::NotValidForNameContext { expected, .. })
            if !expected.to_str().ends_with(".trunkline.internal") =>
        {
            let (problem, host) = (certificate_problem(error), expected.to_str());
            format!(
                "the server's certificate {problem}; connect to one of its names, or add this one with \
                 `trunkline certs renew --host {host}`"
            )
        }
        error @ Error::InvalidCertificate(_) => format!("the server's certificate {}", certificate_problem(error)),
        Error::AlertReceived(alert) => match rejection(*alert) {
            Some(reason) => format!("the server rejected the client certificate, because {reason}"),
            None => format!("the server ended the TLS connection with the alert {alert:?}"),
        },
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the server does not use TLS; connect without a CA, token or certificate, or configure [tls] on the server"
                .to_owned()
        }
        error => format!("TLS failed: {error}"),
    })
}

/// Describes the failed handshake of a connection that this process has accepted.
pub fn explain_accept(error: &io::Error) -> String {
    match tls_error(error) {
        Some(error @ Error::InvalidCertificate(_)) => {
            format!("the client certificate {}", certificate_problem(error))
        }
        Some(Error::AlertReceived(alert)) => match rejection(*alert) {
            Some(reason) => format!("the client rejected the server's certificate, because {reason}"),
            None => format!("the client ended the handshake with the alert {alert:?}"),
        },
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the client does not use TLS".to_owned()
        }
        _ => format!("the TLS handshake failed: {error}"),
    }
}

/// Returns the reason for which a peer sends `alert` about a certificate (RFC 8446, section 6.2).
fn rejection(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        // A CA with the name of a trusted one, but with another key, causes a signature error.
        AlertDescription::UnknownCA | AlertDescription::DecryptError => "it is not signed by a trusted CA",
        AlertDescription::CertificateExpired => "it has expired or is not valid yet",
        AlertDescription::CertificateRevoked => "it has been revoked",
        AlertDescription::CertificateRequired => "it is missing",
        AlertDescription::UnsupportedCertificate => "its extended key usage does not allow this use",
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "it is invalid or has the wrong names"
        }
        _ => return None,
    })
}

/// Returns the rest of a sentence whose subject is the certificate that failed verification.
pub(crate) fn certificate_problem(error: &Error) -> String {
    let Error::InvalidCertificate(error) = error else { return format!("cannot be verified: {error}") };
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is not signed by a trusted CA".to_owned()
        }
        CertificateError::Revoked => "has been revoked".to_owned(),
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired on {}", format_time(not_after.as_secs()))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}; check the clocks", format_time(not_before.as_secs()))
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names: Vec<_> = presented.iter().map(|name| bare_name(name)).collect();
            let names = if names.is_empty() { "no host".to_owned() } else { names.join(", ") };
            format!("is not valid for the host name {}; it names {names}", expected.to_str())
        }
        CertificateError::InvalidPurposeContext { required, .. } => {
            format!("does not have the extended key usage for {required}")
        }
        other => format!("is invalid: {other}"),
    }
}

/// Removes the wrapper from a name that rustls reports as `DnsName("a")` or `IpAddress(::1)`.
fn bare_name(name: &str) -> &str {
    name.split_once('(').map_or(name, |(_, name)| name.trim_end_matches(')').trim_matches('"'))
}
