//! Conversions of permissions and grants.

use std::num::NonZeroU64;
use std::time::Duration;

use trunkline_api::{Status, status};
use trunkline_types::access::{
    CredentialId, Grant, Grantee, KafkaAcl, Permission, PrincipalName, PrincipalQuota, Revocation,
    UNIX_SECONDS_MAX,
};

use crate::internal::{self, AccessGrant};

impl From<Permission> for internal::Permission {
    fn from(permission: Permission) -> Self {
        match permission {
            Permission::Push => Self::Push,
            Permission::Consume => Self::Consume,
            Permission::Manage => Self::Manage,
            Permission::Group => Self::Group,
            Permission::Admin => Self::Admin,
            Permission::Monitor => Self::Monitor,
            Permission::Backup => Self::Backup,
            Permission::Operate => Self::Operate,
            Permission::Transaction => Self::Transaction,
            Permission::Create => Self::Create,
            Permission::DeleteGroup => Self::DeleteGroup,
        }
    }
}

/// Decodes a permission. Returns `None` if it is unspecified, or unknown to this version.
pub fn permission(number: i32) -> Option<Permission> {
    match internal::Permission::try_from(number).ok()? {
        internal::Permission::Unspecified => None,
        internal::Permission::Push => Some(Permission::Push),
        internal::Permission::Consume => Some(Permission::Consume),
        internal::Permission::Manage => Some(Permission::Manage),
        internal::Permission::Group => Some(Permission::Group),
        internal::Permission::Admin => Some(Permission::Admin),
        internal::Permission::Monitor => Some(Permission::Monitor),
        internal::Permission::Backup => Some(Permission::Backup),
        internal::Permission::Operate => Some(Permission::Operate),
        internal::Permission::Transaction => Some(Permission::Transaction),
        internal::Permission::Create => Some(Permission::Create),
        internal::Permission::DeleteGroup => Some(Permission::DeleteGroup),
    }
}

impl internal::PrincipalQuota {
    /// Converts the quota of `principal`, which is empty for the default quota.
    pub fn new(principal: &str, quota: &PrincipalQuota) -> Self {
        Self {
            principal: principal.to_owned(),
            bytes_per_second: quota.bytes_per_second.map(NonZeroU64::get),
            messages_per_second: quota.messages_per_second.map(NonZeroU64::get),
            streams: quota.streams,
            producers: quota.producers,
            transactional_ids: quota.transactional_ids,
            transaction_timeout_ms: quota
                .transaction_timeout
                .and_then(|time| time.as_millis().try_into().ok()),
        }
    }

    /// Reverses [`Self::new`].
    pub fn limits(&self) -> PrincipalQuota {
        PrincipalQuota {
            bytes_per_second: self.bytes_per_second.and_then(NonZeroU64::new),
            messages_per_second: self.messages_per_second.and_then(NonZeroU64::new),
            streams: self.streams,
            producers: self.producers,
            transactional_ids: self.transactional_ids,
            transaction_timeout: self.transaction_timeout_ms.map(Duration::from_millis),
        }
    }
}

impl AccessGrant {
    /// Encodes one grant of `grantee`.
    pub fn new(grantee: &Grantee, grant: &Grant) -> Self {
        Self {
            principal: grantee.to_string(),
            permission: internal::Permission::from(grant.permission).into(),
            prefix: grant.prefix.to_string(),
            exact: grant.exact,
        }
    }
}

impl internal::KafkaAcl {
    /// Encodes one ACL of `grantee`.
    pub fn new(grantee: &Grantee, acl: &KafkaAcl) -> Self {
        Self {
            principal: grantee.to_string(),
            resource_type: acl.resource_type.into(),
            prefix: acl.prefix.to_string(),
            exact: acl.exact,
            operation: acl.operation.into(),
        }
    }

    /// Reverses [`Self::new`]. Returns `None` if a field is invalid.
    pub fn parse(&self) -> Option<KafkaAcl> {
        Some(KafkaAcl {
            resource_type: self.resource_type.try_into().ok()?,
            prefix: self.prefix.parse().ok()?,
            exact: self.exact,
            operation: self.operation.try_into().ok()?,
        })
    }
}

// Conversions of revocations.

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
