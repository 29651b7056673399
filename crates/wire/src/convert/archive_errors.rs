//! The errors with which a store reports the state of an archived object to a pop server.

use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_types::limits::OVERLOAD_RETRY;

/// The key in `ErrorInfo.metadata`.
const KEY: &str = "archive";
const LOADING: &str = "loading";
const UNREADABLE: &str = "unreadable";

/// Returns the error of a store that is still loading archived messages. The caller should repeat the call at the same store, because
/// any other would start its own requests.
pub fn archive_loading(message: impl Into<String>) -> Status {
    status::with_metadata(&status::overloaded(message, OVERLOAD_RETRY), KEY, LOADING)
}

/// Returns whether `error` comes from [`archive_loading`].
pub fn is_archive_loading(error: &Status) -> bool {
    status::metadata_of(error, KEY).is_some_and(|state| state == LOADING)
}

/// Returns the error of a store that cannot read an object. Its reason shows that the store itself is reachable.
pub fn archive_unreadable(message: impl Into<String>) -> Status {
    status::with_metadata(&status::unavailable(reason::REFUSED, message), KEY, UNREADABLE)
}

/// Returns whether `error` comes from [`archive_unreadable`].
pub fn is_archive_unreadable(error: &Status) -> bool {
    status::metadata_of(error, KEY).is_some_and(|state| state == UNREADABLE)
}
