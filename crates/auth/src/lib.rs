//! Authentication: verifies bearer tokens, and issues tokens and certificates.
