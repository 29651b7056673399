//! Applies OpenTelemetry's environment variables to the settings that the configuration leaves at their defaults.
//!
//! A platform may set them for all of its programs, so a value that cannot be used is never an error.

use crate::options::Options;

/// The tracing settings that result from the configuration and the variables.
#[derive(Debug, PartialEq)]
pub(crate) struct Resolved {
    pub(crate) options: Options,
    /// Explains why the endpoint of a variable is not used.
    pub(crate) warning: Option<&'static str>,
}

/// Returns the value of an environment variable. An empty one counts as unset.
pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

pub(crate) fn resolve(configured: &Options, get: impl Fn(&str) -> Option<String>) -> Resolved {
    let (mut options, mut warning) = (configured.clone(), None);
    let has_value =
        |name: &str, value: &str| get(name).is_some_and(|found| found.eq_ignore_ascii_case(value));
    let of_exporter = |key: &str| {
        get(&format!("OTEL_EXPORTER_OTLP_TRACES_{key}")).or_else(|| get(&format!("OTEL_EXPORTER_OTLP_{key}")))
    };
    if has_value("OTEL_SDK_DISABLED", "true") || has_value("OTEL_TRACES_EXPORTER", "none") {
        options.otlp_endpoint = None;
    } else if let Some(endpoint) = of_exporter("ENDPOINT").filter(|_| options.otlp_endpoint.is_none()) {
        let is_grpc = of_exporter("PROTOCOL").is_none_or(|protocol| protocol.eq_ignore_ascii_case("grpc"));
        if is_grpc && endpoint.starts_with("http://") {
            options.otlp_endpoint = Some(endpoint);
        } else {
            warning = Some(
                "tracing is off, because it needs the protocol grpc and an http:// endpoint; set telemetry.otlp-endpoint",
            );
        }
    }
    if options.trace_sample_ratio >= 1.0 {
        let sampler = get("OTEL_TRACES_SAMPLER").unwrap_or_default().to_ascii_lowercase();
        let ratio = match sampler.trim_start_matches("parentbased_") {
            "always_off" => Some(0.0),
            "traceidratio" => get("OTEL_TRACES_SAMPLER_ARG").and_then(|ratio| ratio.parse::<f64>().ok()),
            _ => None,
        };
        options.trace_sample_ratio = ratio.filter(|ratio| (0.0..=1.0).contains(ratio)).unwrap_or(1.0);
    }
    Resolved { options, warning }
}

/// Returns the service name that the variables define.
pub(crate) fn service_name(get: impl Fn(&str) -> Option<String>) -> Option<String> {
    get("OTEL_SERVICE_NAME").or_else(|| {
        let attributes = get("OTEL_RESOURCE_ATTRIBUTES")?;
        let mut pairs = attributes.split(',').filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, _)| key.trim() == "service.name").map(|(_, name)| name.trim().to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `NAME=VALUE` pairs whose names lack the prefix `OTEL_`.
    fn environment(pairs: &'static str) -> impl Fn(&str) -> Option<String> {
        move |wanted: &str| {
            let mut pairs = pairs.split(' ').filter_map(|pair| pair.split_once('='));
            pairs.find(|(name, _)| format!("OTEL_{name}") == wanted).map(|(_, value)| value.to_owned())
        }
    }

    #[test]
    fn endpoint_comes_from_the_setting_or_from_a_usable_variable() {
        for (setting, variables, endpoint, warns) in [
            (None, "", None, false),
            (
                None,
                "EXPORTER_OTLP_ENDPOINT=http://a EXPORTER_OTLP_TRACES_ENDPOINT=http://b",
                Some("http://b"),
                false,
            ),
            (Some("http://c"), "EXPORTER_OTLP_ENDPOINT=https://a", Some("http://c"), false),
            (None, "EXPORTER_OTLP_ENDPOINT=https://a", None, true),
            (None, "EXPORTER_OTLP_ENDPOINT=http://a EXPORTER_OTLP_PROTOCOL=http/protobuf", None, true),
            (None, "EXPORTER_OTLP_ENDPOINT=http://a TRACES_EXPORTER=none", None, false),
            (Some("http://c"), "SDK_DISABLED=TRUE", None, false),
        ] {
            let configured = Options { otlp_endpoint: setting.map(str::to_owned), ..Options::default() };
            let Resolved { options, warning } = resolve(&configured, environment(variables));
            assert_eq!(
                (options.otlp_endpoint.as_deref(), warning.is_some()),
                (endpoint, warns),
                "{variables}"
            );
        }
    }

    #[test]
    fn sampler_replaces_only_the_default_ratio() {
        for (setting, variables, expected) in [
            (1.0, "TRACES_SAMPLER=parentbased_traceidratio TRACES_SAMPLER_ARG=0.25", 0.25),
            (1.0, "TRACES_SAMPLER=always_off", 0.0),
            (1.0, "TRACES_SAMPLER=traceidratio TRACES_SAMPLER_ARG=7", 1.0),
            (0.5, "TRACES_SAMPLER=always_off", 0.5),
        ] {
            let configured = Options { trace_sample_ratio: setting, ..Options::default() };
            assert_eq!(resolve(&configured, environment(variables)).options.trace_sample_ratio, expected);
        }
    }

    #[test]
    fn service_name_precedes_the_resource_attribute() {
        for (variables, expected) in [
            ("RESOURCE_ATTRIBUTES=a=b", None),
            ("RESOURCE_ATTRIBUTES=a=b,service.name=c", Some("c")),
            ("RESOURCE_ATTRIBUTES=service.name=c SERVICE_NAME=d", Some("d")),
        ] {
            assert_eq!(service_name(environment(variables)).as_deref(), expected);
        }
    }
}
