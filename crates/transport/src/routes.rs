//! The table of methods that a listener serves.

use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_rpc::http_api::HttpApi;
use trunkline_rpc::{Route, Router};

const STARTING: &str = "the node is starting";

/// Returns whether `error` is that of a node that listens, but does not serve the method yet.
pub fn is_starting(error: &Status) -> bool {
    error.message() == STARTING
}

/// The table of gRPC methods that a listener serves. It can be replaced while the listener runs, for example when
/// the node has finished starting. Clones share the table.
///
/// It never has the methods of `trunkline.gateway.v1`, which trust their caller to be a gateway of this process.
#[derive(Clone, Debug, Default)]
pub struct Routes {
    table: Arc<RwLock<RouteTable>>,
    pub(crate) http_apis: Vec<Arc<dyn HttpApi>>,
    pub(crate) descriptors: Vec<&'static [u8]>,
    documents: Vec<PublicDocument>,
}

/// A JSON document that needs no credential.
#[derive(Clone)]
struct PublicDocument {
    path: &'static str,
    content: Arc<dyn Fn() -> Cow<'static, str> + Send + Sync>,
}

impl fmt::Debug for PublicDocument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.path)
    }
}

#[derive(Debug, Default)]
struct RouteTable {
    router: Arc<Router>,
    /// Whether all services have started. Until then, an unknown method is `UNAVAILABLE` instead of
    /// `UNIMPLEMENTED`.
    complete: bool,
}

impl RouteTable {
    fn new(router: Router, complete: bool) -> Self {
        Self { router: Arc::new(router.without_gateway_methods()), complete }
    }
}

impl Routes {
    /// Creates the method table of a node that is still starting. It serves the gRPC methods in `router`. Calls to
    /// other methods fail with `UNAVAILABLE`, so that callers retry.
    pub fn starting(router: Router) -> Self {
        let table = Arc::new(RwLock::new(RouteTable::new(router, false)));
        Self { table, ..Self::default() }
    }

    /// Also serves `api`. A request goes to the first API that has a route for it. A listener for clients then also has the
    /// anonymous endpoints, and applies CORS to all requests other than gRPC calls.
    #[must_use]
    pub fn with_http_api(mut self, api: impl HttpApi + 'static) -> Self {
        self.http_apis.push(Arc::new(api));
        self
    }

    /// Adds the encoded `FileDescriptorSet` of a gateway's API to the reflection service of a listener for clients.
    #[must_use]
    pub fn with_reflection(mut self, descriptors: &'static [u8]) -> Self {
        self.descriptors.push(descriptors);
        self
    }

    /// Also responds to `GET path` with the JSON that `content` returns, on a listener with an
    /// [HTTP API](Self::with_http_api). Anyone may request it, so it must not be secret, and must be constant or small.
    #[must_use]
    pub fn with_public_document(
        mut self,
        path: &'static str,
        content: impl Fn() -> Cow<'static, str> + Send + Sync + 'static,
    ) -> Self {
        self.documents.push(PublicDocument { path, content: Arc::new(content) });
        self
    }

    /// Returns the [public document](Self::with_public_document) at `path`, if there is one.
    pub(crate) fn public_document(&self, path: &str) -> Option<Cow<'static, str>> {
        self.documents.iter().find(|document| document.path == path).map(|document| (document.content)())
    }

    /// Replaces the served gRPC methods with `router`, once the node has fully started. Calls to other methods then
    /// fail with `UNIMPLEMENTED`.
    pub fn replace(&self, router: Router) {
        self.set(RouteTable::new(router, true));
    }

    /// Replaces the served gRPC methods with `router`, while some of the node's services are not running. Calls to
    /// other methods fail with `UNAVAILABLE`, so that callers retry.
    pub fn replace_partial(&self, router: Router) {
        self.set(RouteTable::new(router, false));
    }

    fn set(&self, table: RouteTable) {
        *self.table.write().unwrap_or_else(PoisonError::into_inner) = table;
    }

    pub(crate) fn find(&self, path: &str) -> Result<Arc<Route>, Status> {
        let table = self.table.read().unwrap_or_else(PoisonError::into_inner);
        match table.router.route(path) {
            Some(route) => Ok(route.clone()),
            None if table.complete => Err(Status::unimplemented(format!("{path} is not served here"))),
            None => {
                let starting = status::unavailable(reason::UNREACHABLE, STARTING);
                Err(status::not_stored(&starting))
            }
        }
    }

    /// See [`Router::feature_version`].
    pub(crate) fn feature_version(&self) -> trunkline_types::FeatureVersion {
        self.table.read().unwrap_or_else(PoisonError::into_inner).router.feature_version()
    }

    /// Returns whether any method of `service` is served.
    pub(crate) fn has_service(&self, service: &str) -> bool {
        let table = self.table.read().unwrap_or_else(PoisonError::into_inner);
        table.router.paths().any(|path| path.split('/').nth(1) == Some(service))
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use trunkline_api::Code;
    use trunkline_api::gateway_v1::producer_service::INIT_PRODUCER;
    use trunkline_api::v1::transaction_service::ABORT_TRANSACTION;

    use super::*;

    #[test]
    fn methods_of_gateways_are_not_served() {
        let router = Router::new()
            .unary(INIT_PRODUCER, |_, _| ready(Ok(Default::default())))
            .unary(ABORT_TRANSACTION, |_, _| ready(Ok(Default::default())));
        let routes = Routes::starting(router.clone());
        assert!(routes.find(INIT_PRODUCER.path()).is_err());
        routes.replace(router);
        assert_eq!(routes.find(INIT_PRODUCER.path()).unwrap_err().code(), Code::Unimplemented);
        assert!(routes.find(ABORT_TRANSACTION.path()).is_ok());
    }
}
