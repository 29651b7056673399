//! Tests of reloading, identities and error messages, with generated certificates.
