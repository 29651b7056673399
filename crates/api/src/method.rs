//! Typed gRPC method names. Each combines a path with its request type `Q` and response type `A`, so that the
//! compiler checks that callers and handlers agree.

use std::fmt;
use std::marker::PhantomData;

/// Returns the topic and the consumer that a request names. Each is empty if the request has no such field.
pub type Names<Q> = fn(&Q) -> (&str, &str);

macro_rules! method {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        pub struct $name<Q, A> {
            path: &'static str,
            names: Option<Names<Q>>,
            types: PhantomData<fn(Q) -> A>,
        }

        impl<Q, A> $name<Q, A> {
            /// Creates a typed name for the gRPC method at `path`, which has the form `/package.Service/Method`.
            pub const fn new(path: &'static str) -> Self {
                Self { path, names: None, types: PhantomData }
            }

            /// Like [`Self::new`], for a method whose request may name a topic or a consumer. Called by the code that
            /// is generated from proto/.
            pub const fn with_names(path: &'static str, names: Names<Q>) -> Self {
                Self { path, names: Some(names), types: PhantomData }
            }

            /// Returns the topic and the consumer that `request` names, without validating them. See [`Names`].
            pub fn names<'a>(&self, request: &'a Q) -> (&'a str, &'a str) {
                self.names.map_or(("", ""), |names| names(request))
            }

            /// Returns the HTTP/2 path, in the form `/package.Service/Method`.
            pub const fn path(&self) -> &'static str {
                self.path
            }
        }

        impl<Q, A> Clone for $name<Q, A> {
            fn clone(&self) -> Self {
                *self
            }
        }

        impl<Q, A> Copy for $name<Q, A> {}

        impl<Q, A> fmt::Debug for $name<Q, A> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.path)
            }
        }
    };
}

method! {
    /// A method with one request and one response.
    Unary
}
method! {
    /// A method that streams in at least one direction. A side that does not stream sends one message and
    /// closes its half.
    Streaming
}
