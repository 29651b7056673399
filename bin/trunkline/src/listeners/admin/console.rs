//! Mounts the web console on an admin listener.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use trunkline_api::{Status, status};
use trunkline_auth::ProviderClient;
use trunkline_console::{Backend, Console, IdentityProvider, Options};
use trunkline_rpc::{Network, Process};
use trunkline_transport::{Credentials, GrpcTransport, Pages, Visitor};
use trunkline_types::DatacenterName;

use crate::environment::Environment;
use crate::environment::security::PROVIDER_LOOKUP;
use crate::startup_error::StartupError;

/// Adds the console to `pages`, unless it is turned off. `options.ca` must be set if the process has a certificate.
pub(super) fn mount(
    pages: Pages,
    options: &Options,
    datacenter: &DatacenterName,
    env: &Environment,
    process: &Process,
) -> Result<Pages, StartupError> {
    if !options.enabled {
        return Ok(pages);
    }
    let provider = env.security.as_ref().and_then(|security| security.sso_issuer()).map(|issuer| {
        Arc::new(Provider {
            name: issuer.name.clone(),
            audience: issuer.audience.clone(),
            client: ProviderClient::new(issuer, PROVIDER_LOOKUP),
        }) as Arc<dyn IdentityProvider>
    });
    let console =
        Console::new(options, &datacenter.0, process.clone(), provider).map_err(StartupError::new)?;
    // Neither transport has the node's certificate, so a user can never act as the node.
    let plaintext = env.grpc_transport(process, datacenter);
    let tls =
        options.ca.as_ref().map(|ca| plaintext.clone().with_credentials(&Credentials::default().ca(ca)));
    let tls = tls.transpose().map_err(|error| StartupError::new(format!("console.ca: {error}")))?;
    Ok(pages.with_site(move |visitor, request| {
        console.handle(Connection { visitor, plaintext: plaintext.clone(), tls: tls.clone() }, request)
    }))
}

#[derive(Debug)]
struct Provider {
    name: String,
    audience: String,
    client: ProviderClient,
}

impl IdentityProvider for Provider {
    fn name(&self) -> &str {
        &self.name
    }

    fn audience(&self) -> &str {
        &self.audience
    }

    fn discover(&self, field: &'static str) -> BoxFuture<'_, Result<Option<String>, String>> {
        Box::pin(self.client.discover(field))
    }

    fn post<'a>(&'a self, url: &'a str, form: String) -> BoxFuture<'a, Result<(u16, Bytes), String>> {
        Box::pin(self.client.post(url, form))
    }
}

/// A browser's connection, and the transports to the client listeners.
struct Connection {
    visitor: Visitor,
    plaintext: GrpcTransport,
    tls: Option<GrpcTransport>,
}

impl Backend for Connection {
    fn needs_token(&self) -> bool {
        self.visitor.needs_token()
    }

    fn authenticate(&self, token: &str) -> Result<String, Status> {
        self.visitor.authenticate(token)
    }

    fn call_admin<'a>(
        &'a self,
        token: Option<&'a str>,
        path: &'static str,
        request: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Status>> {
        Box::pin(self.visitor.call(token, path, request))
    }

    fn network(&self, token: Option<&str>) -> Result<Network, Status> {
        let Some(token) = token else { return Ok(Network::new(self.plaintext.clone())) };
        let tls = self.tls.as_ref().ok_or_else(|| Status::internal("console.ca is not set"))?;
        tls.with_token(token).map(Network::new).map_err(|error| status::unauthenticated(error.to_string()))
    }
}
