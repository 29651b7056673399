//! Conformance tests that check every implementation of a port against the port's contract. The tests are in
//! `tests/`.
