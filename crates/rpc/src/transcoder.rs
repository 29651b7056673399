//! The translation between REST requests and unary calls.

use std::fmt;

use bytes::Bytes;
use trunkline_api::Status;

/// The method and the URL of a REST request. `path` and `query` are still percent-encoded.
#[derive(Clone, Copy, Debug)]
pub struct RestTarget<'a> {
    /// The HTTP method, such as `POST`.
    pub method: &'a str,
    /// The path of the URL.
    pub path: &'a str,
    /// The query of the URL, or an empty string.
    pub query: &'a str,
}

/// Translates REST requests with JSON bodies to unary calls, so that a listener can apply the same access control and
/// limits to both.
pub trait Transcoder: fmt::Debug + Send + Sync {
    /// Returns the start of the paths of its URLs, such as `/v1/`.
    fn prefix(&self) -> &'static str;

    /// Returns the path of the unary method that serves `target`.
    ///
    /// # Errors
    /// `NOT_FOUND` or `UNIMPLEMENTED` if there is none.
    fn route(&self, target: RestTarget<'_>) -> Result<&'static str, Status>;

    /// Returns the encoded request of that method.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if `body` or the query does not fit the method.
    fn request(&self, target: RestTarget<'_>, body: &[u8]) -> Result<Bytes, Status>;

    /// Returns the JSON form of an encoded response of the method at `path`.
    ///
    /// # Errors
    /// `INTERNAL` if the response has no JSON form.
    fn response(&self, path: &str, response: Bytes) -> Result<Bytes, Status>;

    /// Returns the HTTP status code and the JSON body for `error`.
    fn error(&self, error: &Status) -> (u16, Bytes);
}
