//! Encodes metrics for Prometheus.

use prometheus_client::registry::Registry;

/// The `content-type` of the text that [`encode`] returns.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Returns all metrics of `registry` in the OpenMetrics text format.
///
/// # Errors
/// Fails if a collector cannot encode its values.
pub fn encode(registry: &Registry) -> Result<String, std::fmt::Error> {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;

    use super::*;

    #[test]
    fn encodes_openmetrics_text() {
        let mut registry = Registry::with_prefix("trunkline");
        let pushes = Counter::<u64>::default();
        registry.register("pushes", "Messages pushed", pushes.clone());
        pushes.inc_by(3);
        let text = encode(&registry).unwrap();
        assert!(text.contains("# TYPE trunkline_pushes counter"), "{text}");
        assert!(text.contains("trunkline_pushes_total 3"), "{text}");
        assert!(text.ends_with("# EOF\n"), "{text}");
    }
}
