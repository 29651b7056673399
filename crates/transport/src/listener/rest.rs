//! REST requests to a client listener. Each passes through the layers as the unary call that a [`Transcoder`] makes of it.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode, Uri, Version};
use tonic::body::Body;
use trunkline_api::{Status, status};
use trunkline_rpc::{RestTarget, Transcoder};

use super::headers::{check_site, has_grpc_type};
use crate::admission::{Peer, TLS_REQUIRED};

/// The REST form of one call.
#[derive(Debug)]
pub(super) struct RestCall {
    transcoder: Arc<dyn Transcoder>,
    method: Method,
    uri: Uri,
}

impl RestCall {
    /// Returns `None` if `head` belongs to a gRPC call. The first transcoder answers an HTTP/1.1 request that has none of
    /// the prefixes.
    pub(super) fn new(transcoders: &[Arc<dyn Transcoder>], head: &Parts) -> Option<Arc<Self>> {
        let matching =
            || transcoders.iter().find(|transcoder| head.uri.path().starts_with(transcoder.prefix()));
        let transcoder = match head.version < Version::HTTP_2 {
            true => matching().or(transcoders.first())?,
            false if has_grpc_type(&head.headers) => return None,
            false => matching()?,
        };
        Some(Arc::new(Self {
            transcoder: transcoder.clone(),
            method: intended_method(head),
            uri: head.uri.clone(),
        }))
    }

    fn target(&self) -> RestTarget<'_> {
        RestTarget {
            method: self.method.as_str(),
            path: self.uri.path(),
            query: self.uri.query().unwrap_or_default(),
        }
    }

    /// Replaces the URL in `head` by the path of the unary method.
    pub(super) fn route(&self, peer: &Peer, head: &mut Parts) -> Result<(), Status> {
        check_site(peer, head)?;
        head.uri =
            Uri::from_static(self.transcoder.route(self.target()).map_err(|error| {
                if peer.lacks_tls() { status::unauthenticated(TLS_REQUIRED) } else { error }
            })?);
        Ok(())
    }

    /// Returns the encoded request that `body` describes.
    pub(super) fn request(&self, body: &[u8]) -> Result<Bytes, Status> {
        self.transcoder.request(self.target(), body)
    }

    /// Returns the JSON form of an encoded response.
    pub(super) fn response(&self, response: Bytes) -> Result<Bytes, Status> {
        self.transcoder.response(self.transcoder.route(self.target())?, response)
    }

    pub(super) fn error_response(&self, error: &Status) -> Response<Body> {
        let (code, body) = self.transcoder.error(error);
        let mut response = json_response(body);
        *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        if response.status() == StatusCode::UNAUTHORIZED {
            response
                .headers_mut()
                .insert(WWW_AUTHENTICATE, HeaderValue::from_static(r#"Bearer realm="trunkline""#));
        }
        response
    }
}

/// Returns the method of a request. Java's HTTP client cannot send PATCH, so it sends POST and names the method in a header.
fn intended_method(head: &Parts) -> Method {
    let named = head.headers.get("x-http-method-override").filter(|_| head.method == Method::POST);
    named.and_then(|name| Method::from_bytes(name.as_bytes()).ok()).unwrap_or_else(|| head.method.clone())
}

pub(super) fn json_response(body: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::new(http_body_util::Full::new(body)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json; charset=UTF-8"));
    response
}
