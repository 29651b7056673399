//! TLS for clients and nodes: certificates that reload, and the identity that a certificate states.
