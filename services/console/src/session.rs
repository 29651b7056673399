//! The calls of a signed-in user.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::FromRequestParts;
use axum::extract::rejection::ExtensionRejection;
use axum::http::request::Parts;
use tokio::time::timeout;
use trunkline_api::method::Unary;
use trunkline_api::{Message, Status};
use trunkline_client::api::ListTopicsRequest;
use trunkline_client::{Client, Endpoints};
use trunkline_rpc::{Budget, Process, Reservation};
use trunkline_types::hash64;

use crate::backend::Backend;
use crate::sso::SingleSignOn;

/// The time limit of a call to the public API, including its retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that a request waits to learn whether its datacenter is cut off.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that all sessions of a console share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) endpoints: Option<Endpoints>,
    pub(crate) process: Process,
    /// The bytes of the payloads that are being downloaded.
    pub(crate) downloads: Budget,
    pub(crate) session_lifetime_ms: u64,
    pub(crate) sso: Option<SingleSignOn>,
}

/// The user of one request, who has signed in or does not need to.
#[derive(Clone)]
pub(crate) struct Session {
    backend: Arc<dyn Backend>,
    shared: Arc<Shared>,
    token: Option<String>,
    principal: Option<String>,
    is_cut_off: bool,
}

impl FromRequestParts<()> for Session {
    type Rejection = ExtensionRejection;

    async fn from_request_parts(parts: &mut Parts, state: &()) -> Result<Self, Self::Rejection> {
        Ok(Extension::<Self>::from_request_parts(parts, state).await?.0)
    }
}

impl Session {
    /// `token` must be verified. It and its `principal` are `None` if the cluster has no authentication.
    pub(crate) fn new(
        backend: Arc<dyn Backend>,
        shared: Arc<Shared>,
        token: Option<String>,
        principal: Option<String>,
    ) -> Self {
        Self { backend, shared, token, principal, is_cut_off: false }
    }

    /// Finds out whether the datacenter that serves this user's calls is cut off. The page reports any failure by itself.
    pub(crate) async fn detect_cut_off(&mut self) {
        let Ok(client) = self.client() else { return };
        let request = ListTopicsRequest { page_size: 1, ..ListTopicsRequest::default() };
        let listed = timeout(CUT_OFF_TIMEOUT, client.list_topics(&request)).await;
        self.is_cut_off = matches!(listed, Ok(Ok(page)) if page.cut_off);
    }

    /// Returns the result of [`Self::detect_cut_off`].
    pub(crate) fn is_cut_off(&self) -> bool {
        self.is_cut_off
    }

    /// Returns the user's name, or `None` if the cluster has no authentication.
    pub(crate) fn principal(&self) -> Option<&str> {
        self.principal.as_deref()
    }

    /// Returns a client of the public API that has the user's token. A long wait for a quota is an error, so that the page
    /// can show the reason.
    pub(crate) fn client(&self) -> Result<Client, Status> {
        self.new_client(false)
    }

    /// Like [`Self::client`], for a change that takes many calls and would stop halfway if a quota rejected one.
    pub(crate) fn waiting_client(&self) -> Result<Client, Status> {
        self.new_client(true)
    }

    fn new_client(&self, wait_for_quota: bool) -> Result<Client, Status> {
        let Some(endpoints) = &self.shared.endpoints else {
            return Err(Status::unavailable(
                "this process does not know the client addresses of the cluster; set `console.endpoints`, or open the \
                 console of a process that runs the push and pop roles",
            ));
        };
        let options = trunkline_client::Options {
            deadline: CALL_TIMEOUT,
            prefer_configured_order: true,
            wait_for_quota,
            download_payloads: false,
            ..trunkline_client::Options::default()
        };
        let network = self.backend.network(self.token.as_deref())?;
        Ok(Client::with_network(network, self.shared.process.clone(), endpoints, options))
    }

    /// Calls the admin API with the user's token.
    pub(crate) async fn admin<Q: Message, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        let request = request.encode_to_vec().into();
        let response = self.backend.call_admin(self.token.as_deref(), method.path(), request).await?;
        A::decode(response).map_err(|error| Status::internal(format!("malformed response: {error}")))
    }

    /// Returns the ID under which the user has a share of a [`Budget`].
    pub(crate) fn budget_owner(&self) -> u64 {
        hash64(self.principal().unwrap_or_default().as_bytes())
    }

    /// Reserves the memory for a payload of `bytes`.
    pub(crate) fn reserve_download(&self, bytes: u64) -> Result<Reservation, Status> {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let reservation = self.shared.downloads.try_reserve(self.budget_owner(), bytes);
        reservation.ok_or_else(|| {
            Status::resource_exhausted("the console is serving too many other downloads; try again")
        })
    }

    /// Returns the milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.shared.process.wall_clock_ms()
    }
}
