//! The port at which users call a method, for errors that name it.

/// Returns the name and the default number of the port at which users call the method `path`. Returns `None` for a
/// method that only nodes call, and for gRPC's standard services.
pub(crate) fn port_of(path: &str) -> Option<(&'static str, u16)> {
    match path.strip_prefix('/')?.split_once('/')?.0 {
        "trunkline.internal.v1.AdminService" | "trunkline.internal.v1.AccessService" => Some(("admin", 7120)),
        service if service.starts_with("trunkline.internal.") || service.starts_with("grpc.") => None,
        service => service.contains('.').then_some(("client", 7101)),
    }
}
