//! Bugs in recovering from a lost quorum.

use std::sync::Arc;

use trunkline_testkit::tamper::{Tamper, edits_unary_requests};
use trunkline_types::recovery::RecoveryNumber;
use trunkline_types::{GroupId, GroupKind};
use trunkline_wire::internal::{RecoverGroupRequest, recovery_service};

use super::Mutant;

/// Returns the interceptor of `mutant`, if it is one of this module. It restarts one kind of group with an entry that has no effect.
pub(super) fn tamper(mutant: Mutant) -> Option<Arc<dyn Tamper>> {
    let (kind, entry) = match mutant {
        Mutant::RecoveryReusesIds => {
            (GroupKind::Ordering, trunkline_ordering::group::Entry::ContinueRecovery.encode())
        }
        Mutant::RecoveryReusesFencingTokens => {
            (GroupKind::Position, trunkline_position::Entry::Recover(RecoveryNumber::NONE).encode())
        }
        _ => return None,
    };
    Some(edits_unary_requests(
        recovery_service::RECOVER_GROUP.path(),
        move |request: &mut RecoverGroupRequest| {
            if GroupId::from_u32(request.group).is_some_and(|group| group.kind == kind) {
                request.entry = entry.clone().into();
            }
        },
    ))
}
