//! Conversions of revocations.

use trunkline_api::{Status, status};
use trunkline_types::access::{CredentialId, PrincipalName, Revocation, UNIX_SECONDS_MAX};

use crate::internal;

impl From<Revocation> for internal::Revocation {
    fn from(revocation: Revocation) -> Self {
        let rest = Self { until_seconds: revocation.until(), ..Self::default() };
        match revocation {
            Revocation::Credential(id) => Self { credential_id: id.to_string(), ..rest },
            Revocation::Principal(principal, _) => Self { principal: principal.into(), ..rest },
            Revocation::Expired(_) => Self { expired: true, ..rest },
        }
    }
}

/// The error is `INVALID_ARGUMENT`. An absent time becomes [`UNIX_SECONDS_MAX`].
impl TryFrom<internal::Revocation> for Revocation {
    type Error = Status;

    fn try_from(encoded: internal::Revocation) -> Result<Self, Status> {
        let until = encoded.until_seconds.unwrap_or(u64::MAX).min(UNIX_SECONDS_MAX);
        match (encoded.credential_id.as_str(), encoded.principal.as_str(), encoded.expired) {
            ("", "", true) => Ok(Self::Expired(until)),
            (id, "", false) if !id.is_empty() => id
                .parse::<CredentialId>()
                .map(Self::Credential)
                .map_err(|error| status::invalid("credential_id", error.to_string())),
            ("", name, false) if !name.is_empty() => PrincipalName::new(name)
                .map(|principal| Self::Principal(principal, until))
                .map_err(|error| status::invalid("principal", error.to_string())),
            _ => Err(status::invalid(
                "revocation",
                "must have exactly one of credential_id, principal and expired",
            )),
        }
    }
}
