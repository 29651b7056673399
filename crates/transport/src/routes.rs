//! The table of methods that a listener serves.

use std::sync::{Arc, PoisonError, RwLock};

use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_rpc::{Handler, Router};

/// The methods that a listener currently serves. They can be replaced while it runs, and clones share the
/// table.
#[derive(Clone, Debug, Default)]
pub struct Routes(Arc<RwLock<RouteTable>>);

#[derive(Debug, Default)]
struct RouteTable {
    router: Arc<Router>,
    /// Whether all services have started. Until then, an unknown method is `UNAVAILABLE` instead of
    /// `UNIMPLEMENTED`.
    complete: bool,
}

impl Routes {
    /// Creates routes for a node that is still starting. Methods outside `router` fail with `UNAVAILABLE`.
    pub fn starting(router: Router) -> Self {
        Self(Arc::new(RwLock::new(RouteTable { router: Arc::new(router), complete: false })))
    }

    /// Installs the final set of methods. All others fail with `UNIMPLEMENTED`.
    pub fn replace(&self, router: Router) {
        self.set(RouteTable { router: Arc::new(router), complete: true });
    }

    /// Installs an incomplete set of methods. All others fail with `UNAVAILABLE`.
    pub fn replace_partial(&self, router: Router) {
        self.set(RouteTable { router: Arc::new(router), complete: false });
    }

    fn set(&self, table: RouteTable) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = table;
    }

    pub(crate) fn find(&self, path: &str) -> Result<Handler, Status> {
        let table = self.0.read().unwrap_or_else(PoisonError::into_inner);
        match table.router.handler(path) {
            Some(handler) => Ok(handler.clone()),
            None if table.complete => Err(Status::unimplemented(format!("{path} is not served here"))),
            None => {
                let starting = status::unavailable(reason::UNREACHABLE, "the node is starting");
                Err(status::not_stored(&starting))
            }
        }
    }

    /// Returns whether any method of `service` is served.
    pub(crate) fn has_service(&self, service: &str) -> bool {
        let table = self.0.read().unwrap_or_else(PoisonError::into_inner);
        table.router.paths().any(|path| path.split('/').nth(1) == Some(service))
    }
}
