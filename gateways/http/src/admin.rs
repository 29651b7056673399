//! The admin API in HTTP. Each route makes one call of the admin listener's gRPC methods, with the same caller.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use futures::FutureExt as _;
use http::Method;
use http::request::Parts;
use trunkline_api::Status;
use trunkline_api::admin_v1::{access_service, admin_service};
use trunkline_rpc::http_api::{
    HttpApi, HttpBackend, HttpCall, HttpRequestBody, HttpResponse, HttpRoute, Outcome,
};

use crate::native::Native;
use crate::request::Request;
use crate::routes::{self, Action, DOCUMENT_PATH, Route, Row};
use crate::{openapi, response, unary};

const PREFIX: &str = "/v1/admin/";

/// A method that changes anything must not have the verb GET, because any web page can make a browser send that.
#[rustfmt::skip]
const ROWS: &[Row] = &[
    ("getStatus", "GET", "admin/status", admin_service::STATUS.path(), Action::Query),
    ("getSlos", "GET", "admin/slos", admin_service::GET_SLOS.path(), Action::Query),
    ("cutDatacenter", "POST", "admin/datacenters/{datacenter}/cut", admin_service::CUT.path(), Action::Post),
    ("healDatacenter", "POST", "admin/datacenters/{datacenter}/heal", admin_service::HEAL.path(), Action::Post),
    ("declareDatacenter", "POST", "admin/datacenters/{datacenter}/declare", admin_service::DECLARE_DATACENTER.path(), Action::Post),
    ("stopNode", "POST", "admin/nodes/{node}/stop", admin_service::STOP_NODE.path(), Action::Post),
    ("startNode", "POST", "admin/nodes/{node}/start", admin_service::START_NODE.path(), Action::Post),
    ("confirmCommitTime", "POST", "admin/commit-time/confirm", admin_service::CONFIRM_COMMIT_TIME.path(), Action::Post),
    ("changeCluster", "POST", "admin/change", admin_service::CHANGE_CLUSTER.path(), Action::Post),
    ("getChange", "GET", "admin/change", admin_service::GET_CHANGE.path(), Action::Query),
    ("cancelChange", "POST", "admin/change/cancel", admin_service::CANCEL_CHANGE.path(), Action::Post),
    ("setChangeRate", "POST", "admin/change/rate", admin_service::SET_CHANGE_RATE.path(), Action::Post),
    ("scrub", "POST", "admin/scrub", admin_service::SCRUB.path(), Action::Post),
    ("finalizeUpgrade", "POST", "admin/upgrade/finalize", admin_service::FINALIZE_UPGRADE.path(), Action::Post),
    ("recoverCluster", "POST", "admin/recover", admin_service::RECOVER_CLUSTER.path(), Action::Post),
    ("setArchiveLocations", "POST", "admin/archive", admin_service::SET_ARCHIVE_LOCATIONS.path(), Action::Post),
    ("grant", "POST", "admin/grants", access_service::GRANT.path(), Action::Post),
    ("revoke", "POST", "admin/grants/revoke", access_service::REVOKE.path(), Action::Post),
    ("listGrants", "GET", "admin/grants", access_service::LIST_GRANTS.path(), Action::Query),
    ("setPrincipalQuota", "POST", "admin/quotas/principal", access_service::SET_PRINCIPAL_QUOTA.path(), Action::Post),
    ("setPrefixQuota", "POST", "admin/quotas/prefix", access_service::SET_PREFIX_QUOTA.path(), Action::Post),
    ("listQuotas", "GET", "admin/quotas", access_service::LIST_QUOTAS.path(), Action::Query),
    ("describeCaller", "GET", "admin/caller", access_service::DESCRIBE_CALLER.path(), Action::Query),
    ("addRevocation", "POST", "admin/revocations", access_service::ADD_REVOCATION.path(), Action::Post),
    ("deleteRevocation", "POST", "admin/revocations/delete", access_service::DELETE_REVOCATION.path(), Action::Post),
    ("listRevocations", "GET", "admin/revocations", access_service::LIST_REVOCATIONS.path(), Action::Query),
];

static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| ROWS.iter().copied().map(Route::new).collect());

const INTRODUCTION: &str = "The admin API of Trunkline, on the admin port. The descriptions are those of the gRPC package \
    `trunkline.admin.v1`, which writes a field such as `dryRun` as `dry_run`.";

const ERRORS: [(&str, &str); 6] = [
    ("400", "The request is invalid."),
    ("401", "The token is missing, invalid or expired."),
    ("403", "The principal lacks a permission, or a web page has made the request."),
    ("409", "The cluster cannot carry out the request in its current state."),
    ("429", "A limit of the server is reached."),
    ("5XX", "The server cannot serve the call now. Retry, or use another admin address."),
];

/// Returns the OpenAPI document of the admin API, as indented JSON.
pub fn admin_document() -> &'static str {
    static DOCUMENT: LazyLock<String> =
        LazyLock::new(|| openapi::generate("Trunkline administration", INTRODUCTION, &ROUTES, &ERRORS));
    &DOCUMENT
}

/// The HTTP API of an admin listener. It also serves its [OpenAPI document](admin_document).
#[derive(Clone, Copy, Debug)]
pub struct AdminGateway;

impl HttpApi for AdminGateway {
    fn route(&self, head: &Parts) -> Option<HttpRoute> {
        let path = head.uri.path();
        if path == DOCUMENT_PATH && head.method == Method::GET {
            let document = Bytes::from_static(admin_document().as_bytes());
            return Some(HttpRoute::Public(response::whole(response::JSON, document)));
        }
        if !path.starts_with(PREFIX) {
            return None;
        }
        Some(match routes::find(&ROUTES, head) {
            Ok(route) => HttpRoute::Call(call(route, head.clone())),
            Err(response) => HttpRoute::Public(*response),
        })
    }

    fn reject(&self, error: &Status) -> HttpResponse {
        response::error(error)
    }
}

fn call(route: &'static Route, head: Parts) -> HttpCall {
    HttpCall {
        method: route.method,
        ticket: None,
        serve: Box::new(move |body: Box<dyn HttpRequestBody>, backend: Arc<dyn HttpBackend>| {
            let (request, body) =
                (Request::parse(route, &head, None), route.action.has_body().then_some(body));
            async move { unary::serve(route, request?, body, Native(backend)).await }.boxed()
        }),
        finish: Box::new(|outcome: Outcome| outcome.unwrap_or_else(|error| response::error(&error))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use trunkline_wire::reflection::ADMIN;

    use super::*;

    #[test]
    fn every_method_has_one_route() {
        let mut methods = Vec::new();
        for service in ADMIN.services() {
            methods.extend(
                service.methods().map(|method| format!("/{}/{}", service.full_name(), method.name())),
            );
        }
        let mut routed: Vec<&str> = ROUTES.iter().map(|route| route.method).collect();
        methods.sort_unstable();
        routed.sort_unstable();
        assert_eq!(routed, methods);
    }

    #[test]
    fn only_reads_have_the_verb_get() {
        for route in ROUTES.iter() {
            let name = route.descriptor.name();
            let is_read = ["Status", "Get", "List", "Describe"].iter().any(|start| name.starts_with(start));
            assert_eq!(route.verb == "GET", is_read, "{name}");
        }
    }

    #[test]
    fn document_has_the_fields_of_a_report_in_its_node() {
        let document: Value = serde_json::from_str(admin_document()).unwrap();
        let node = document["components"]["schemas"]["NodeStatus"]["properties"].as_object().unwrap();
        assert!(node.contains_key("state") && node.contains_key("role"));
        assert!(!node.contains_key("status") && !node.contains_key("groups"));
    }
}
