//! Converts the denials of calls between nodes into errors that can be retried.

use futures::future::BoxFuture;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use trunkline_api::status::{self, reason};
use trunkline_api::{Code, Status};
use trunkline_rpc::{CallOptions, Peer, RawMessage, RawStream, Transport};

/// A node's transport, on which `UNAUTHENTICATED` and `PERMISSION_DENIED` from internal methods become `UNAVAILABLE`.
///
/// Such a denial concerns the node's certificate, not the client on whose behalf the node calls. It also ends when the
/// certificate is replaced, so the node and its clients must keep retrying.
#[derive(Debug)]
pub struct RetryableDenials<T>(pub T);

impl<T: Transport> Transport for RetryableDenials<T> {
    fn call(
        &self,
        to: &Peer,
        path: &'static str,
        request: RawMessage,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawMessage, Status>> {
        let address = to.address.clone();
        Box::pin(self.0.call(to, path, request, options).map_err(move |error| convert(&address, path, error)))
    }

    fn open(
        &self,
        to: &Peer,
        path: &'static str,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawStream, Status>> {
        let (opening, address) = (self.0.open(to, path, options), to.address.clone());
        Box::pin(async move {
            let RawStream { sender, receiver, is_in_process } =
                opening.await.map_err(|error| convert(&address, path, error))?;
            let receiver = receiver.map_err(move |error| convert(&address, path, error)).boxed();
            Ok(RawStream { sender, receiver, is_in_process })
        })
    }
}

fn convert(address: &str, path: &str, error: Status) -> Status {
    let is_denial = matches!(error.code(), Code::Unauthenticated | Code::PermissionDenied);
    if !is_denial || !path.starts_with("/trunkline.internal.") {
        return error;
    }
    tracing::warn!(address, method = path, error = error.message(), "another node denied a call");
    let message = format!("{address} denied a call between nodes: {}", error.message());
    let unavailable = status::unavailable(reason::UNREACHABLE, message);
    if status::is_not_stored(&error) { status::not_stored(&unavailable) } else { unavailable }
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1::push_service::PUSH;
    use trunkline_wire::internal::store_service::APPEND;

    use super::*;

    #[test]
    fn only_denials_of_internal_methods_are_converted() {
        let interrupted = status::maybe_stored(&status::unauthenticated("expired"));
        for (path, error, expected) in [
            (APPEND.path(), status::permission_denied("role"), (Code::Unavailable, true)),
            (APPEND.path(), interrupted, (Code::Unavailable, false)),
            (APPEND.path(), Status::not_found(""), (Code::NotFound, false)),
            (PUSH.path(), status::permission_denied("topic"), (Code::PermissionDenied, true)),
        ] {
            let converted = convert("store:1", path, error);
            assert_eq!((converted.code(), status::is_not_stored(&converted)), expected);
        }
    }
}
