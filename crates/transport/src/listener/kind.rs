//! The kinds of listeners, and the HTTP pages of an admin listener.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::limits::ClientLimits;

/// The kind of traffic that a listener accepts: from other nodes, from clients or from operators. It determines
/// whether the listener offers gRPC reflection, enforces client limits or serves HTTP pages.
#[derive(Clone, Debug)]
pub enum ListenerKind {
    /// Calls from other nodes.
    Internal,
    /// Calls from clients, with server reflection and limits on calls and memory.
    Clients(ClientLimits),
    /// Calls from operators, with pages over plain HTTP in addition to gRPC.
    Admin(Pages),
}

/// A response to a plain HTTP GET from a browser or a metrics scraper.
#[derive(Clone, Debug)]
pub struct Page {
    /// The HTTP status code.
    pub status: u16,
    /// The value of the `Content-Type` header.
    pub content_type: &'static str,
    /// The response body.
    pub body: Bytes,
}

type FindPage = Arc<dyn Fn(&str) -> Option<Page> + Send + Sync>;

/// The plain HTTP pages, such as `/metrics`, that a node serves to operators. It wraps a function that returns the
/// page for a URL path.
#[derive(Clone)]
pub struct Pages(FindPage);

impl Pages {
    /// Creates the pages from a lookup function. `find` takes a URL path and returns its page, or `None` for a 404
    /// response.
    pub fn new(find: impl Fn(&str) -> Option<Page> + Send + Sync + 'static) -> Self {
        Self(Arc::new(find))
    }

    pub(super) fn find(&self, path: &str) -> Option<Page> {
        (self.0)(path)
    }
}

impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pages")
    }
}
