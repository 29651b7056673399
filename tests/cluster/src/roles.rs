//! Checks every call between simulated nodes against the role table that secured listeners enforce.
//!
//! Some calls occur only after a rare fault. Without this check, a missing row for one of them would first be noticed in
//! a secured cluster that has that fault.

use std::sync::Arc;

use trunkline_rpc::{Authentication, CallContext, Handler, Router};
use trunkline_transport::roles::{may_call, may_serve};
use trunkline_types::Role;

/// Returns the identity with which a node of `role` makes its calls.
pub(crate) fn authentication(role: Role) -> Authentication {
    Authentication::Node(role.as_str().into())
}

/// Makes the handlers of a node of the role `server` panic on a call that the role table does not allow.
pub(crate) fn checked(router: Router, server: Role) -> Router {
    router.map(|path, handler| {
        let check = move |context: &CallContext| {
            let Authentication::Node(caller) = &context.caller.authentication else { return };
            let roles =
                Vec::from_iter(caller.split(',').map(|role| role.parse::<Role>().expect("a role").into()));
            let is_allowed = may_call(path, &roles, server) && may_serve(path, &[server.into()]);
            assert!(is_allowed, "the role table does not allow {caller} to call {path} on {server}");
        };
        match handler {
            Handler::Unary(handler) => Handler::Unary(Arc::new(move |context, request| {
                check(&context);
                handler(context, request)
            })),
            Handler::Streaming(handler) => {
                Handler::Streaming(Arc::new(move |context, requests, responses| {
                    check(&context);
                    handler(context, requests, responses)
                }))
            }
        }
    })
}
