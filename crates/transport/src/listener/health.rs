//! The grpc.health.v1 service, which evaluates the node's health on every check.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt as _, unfold};
use tokio::time::sleep;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health as Served, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::routes::Routes;

/// The service name for liveness probes. It is always `SERVING`, because restarting a node that waits for
/// other nodes does not help.
const ALIVE: &str = "alive";
/// How often `Watch` checks for a change.
const WATCH_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) const WATCH: &str = "/grpc.health.v1.Health/Watch";

/// Returns whether `path` is a method of the health service. These methods need no credential.
pub(super) fn is_health_method(path: &str) -> bool {
    matches!(path, "/grpc.health.v1.Health/Check" | WATCH)
}

#[derive(Clone)]
pub(super) struct Health {
    routes: Routes,
    healthy: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl Health {
    pub(super) fn new(routes: Routes, healthy: Arc<dyn Fn() -> bool + Send + Sync>) -> Self {
        Self { routes, healthy }
    }

    pub(super) fn into_service(self) -> HealthServer<Self> {
        HealthServer::new(self)
    }

    /// Returns `None` if the service is not served here. The empty name stands for the whole node.
    fn status(&self, service: &str) -> Option<ServingStatus> {
        if service == ALIVE {
            return Some(ServingStatus::Serving);
        }
        let is_served = service.is_empty() || self.routes.has_service(service);
        let status = if (self.healthy)() { ServingStatus::Serving } else { ServingStatus::NotServing };
        is_served.then_some(status)
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl Served for Health {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match self.status(&request.get_ref().service) {
            Some(status) => Ok(Response::new(response(status))),
            None => Err(Status::not_found(format!(
                "service \"{}\" is not served here",
                request.get_ref().service
            ))),
        }
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (health, service) = (self.clone(), request.into_inner().service);
        let changes = unfold(None, move |last_sent| {
            let (health, service) = (health.clone(), service.clone());
            async move {
                loop {
                    let current = health.status(&service).unwrap_or(ServingStatus::ServiceUnknown);
                    if last_sent != Some(current) {
                        return Some((Ok(response(current)), Some(current)));
                    }
                    sleep(WATCH_POLL_INTERVAL).await;
                }
            }
        });
        Ok(Response::new(changes.boxed()))
    }
}
