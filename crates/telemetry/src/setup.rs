//! Installs the global logging subscriber, and starts the exporter of traces.

use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal as _, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fmt, fs};

use anyhow::Context as _;
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider, TracerProviderBuilder,
};
use tracing::{Metadata, Subscriber};
use tracing_subscriber::filter::{EnvFilter, FilterExt as _, LevelFilter, filter_fn};
use tracing_subscriber::layer::{Filter, Layer, SubscriberExt as _};
use tracing_subscriber::registry::{LookupSpan, Registry};
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt as _;
use trunkline_rpc::caller::AUDIT_TARGET;
use trunkline_types::MutexExt as _;

use crate::format::NodeFormat;
use crate::options::{LogFormat, Options, filter};
use crate::trace::{BURST, Tracer};
use crate::variables::{Resolved, resolve, service_name, variable};

const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The exporter's queue holds this many bursts of one principal, so that one leaves room for the others.
const QUEUED_BURSTS: u64 = 4;
/// The minimum size of that queue, in spans.
const QUEUED_SPANS_MIN: usize = 2_048;

/// The target of the lines that report the result of SIGHUP. No log filter hides them, because an operator waits for
/// them.
pub const RELOAD_TARGET: &str = "trunkline::reload";

/// Controls the installed logging, and flushes buffered traces when it is dropped. Keep it until the end of `main`.
#[must_use = "traces are flushed when it is dropped"]
pub struct Guard {
    traces: Option<SdkTracerProvider>,
    tracer: Tracer,
    log_filter: reload::Handle<EnvFilter, Registry>,
    audit_file: Option<Arc<AuditFile>>,
}

impl Guard {
    /// Returns the tracer of the process. It records nothing unless an endpoint is configured.
    pub fn tracer(&self) -> Tracer {
        self.tracer.clone()
    }

    /// Replaces the log filter. If `directives` are invalid, logs an error and keeps the filter.
    pub fn set_log_filter(&self, directives: &str) {
        let reload = |new| self.log_filter.reload(with_reload_target(new)).map_err(|error| error.to_string());
        if let Err(error) = filter(directives).and_then(reload) {
            tracing::error!(target: RELOAD_TARGET, error, "cannot change the log filter");
        }
    }

    /// Creates the audit file again if log rotation has renamed it. Logs an error if that fails.
    pub fn reopen_audit_file(&self) {
        if let Some(Err(error)) = self.audit_file.as_ref().map(|file| file.current().map(drop)) {
            tracing::error!(target: RELOAD_TARGET, %error, "cannot reopen telemetry.audit-file");
        }
    }
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard").field("traces", &self.traces.is_some()).finish()
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(traces) = &self.traces {
            // The process is exiting, so an error cannot be handled.
            let _ = traces.shutdown_with_timeout(FLUSH_TIMEOUT);
        }
    }
}

/// Installs logging and, if an endpoint is configured, tracing. Call it once per process.
///
/// `service` is the default of the OpenTelemetry service name. Tracing requires a multi-threaded
/// Tokio runtime.
///
/// # Errors
/// Fails if the log filter or the endpoint is invalid, if the audit file cannot be opened, or if it has already been
/// called.
pub fn init(options: &Options, service: &'static str) -> anyhow::Result<Guard> {
    let filter = match std::env::var("RUST_LOG") {
        Ok(directives) if !directives.is_empty() => {
            EnvFilter::try_new(directives).context("RUST_LOG is invalid")?
        }
        _ => filter(&options.log_filter).map_err(anyhow::Error::msg)?,
    };
    let is_configured = options.otlp_endpoint.is_some();
    let Resolved { options, mut warning } = resolve(options, variable);
    let traces = match options.otlp_endpoint.as_ref().map(|endpoint| provider(endpoint, &options, service)) {
        Some(Err(_)) if !is_configured => {
            warning = Some("tracing is off, because OTEL_EXPORTER_OTLP_ENDPOINT is invalid");
            None
        }
        traces => traces.transpose()?,
    };
    let open = |path: &Path| {
        AuditFile::open(path).with_context(|| format!("telemetry.audit-file {}", path.display()))
    };
    let audit_file = options.audit_file.as_deref().map(open).transpose()?.map(Arc::new);
    let (filter, log_filter) = reload::Layer::<EnvFilter, Registry>::new(with_reload_target(filter));
    let mut layers = vec![log_layer(options.log_format, filter, audit_file.is_none())];
    layers.extend(audit_file.clone().map(audit_layer));
    tracing_subscriber::registry().with(layers).try_init().context("logging is already initialized")?;
    if let Some(warning) = warning {
        tracing::warn!("{warning}");
    }
    let tracer = traces.as_ref().map(|provider| Tracer::new(provider, &options)).unwrap_or_default();
    Ok(Guard { traces, tracer, log_filter, audit_file })
}

/// Checks that [`init`] can use the audit file and the endpoint, without creating a file or connecting. Must be called
/// inside a Tokio runtime.
///
/// # Errors
/// Returns an error that names the configuration key.
pub fn check(options: &Options) -> anyhow::Result<()> {
    if let Some(path) = &options.audit_file {
        let has_directory =
            || std::path::absolute(path).is_ok_and(|path| path.parent().is_some_and(Path::is_dir));
        match File::options().append(true).open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && has_directory() => {}
            opened => drop(opened.with_context(|| format!("telemetry.audit-file {}", path.display()))?),
        }
    }
    options.otlp_endpoint.as_deref().map(exporter).transpose().map(drop)
}

fn with_reload_target(filter: EnvFilter) -> EnvFilter {
    filter.add_directive(format!("{RELOAD_TARGET}=info").parse().expect("a valid directive"))
}

fn exporter(endpoint: &str) -> anyhow::Result<SpanExporter> {
    let mut builder = SpanExporter::builder().with_tonic().with_endpoint(endpoint);
    // The library reads its variables only for the values that are not set here.
    if variable("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT")
        .or_else(|| variable("OTEL_EXPORTER_OTLP_TIMEOUT"))
        .is_none()
    {
        builder = builder.with_timeout(EXPORT_TIMEOUT);
    }
    builder.build().with_context(|| format!("telemetry.otlp-endpoint {endpoint:?}"))
}

fn provider(endpoint: &str, options: &Options, service: &'static str) -> anyhow::Result<SdkTracerProvider> {
    let queued_spans = usize::try_from(QUEUED_BURSTS * BURST.as_secs() * options.trace_spans_per_second)?;
    let mut config = BatchConfigBuilder::default();
    if variable("OTEL_BSP_MAX_QUEUE_SIZE").is_none() {
        config = config.with_max_queue_size(queued_spans.max(QUEUED_SPANS_MIN));
    }
    let processor =
        BatchSpanProcessor::builder(exporter(endpoint)?).with_batch_config(config.build()).build();
    Ok(provider_builder(service).with_span_processor(processor).build())
}

/// Returns a builder whose provider records every span, because only sampled ones are started.
pub(crate) fn provider_builder(service: &'static str) -> TracerProviderBuilder {
    let service = service_name(variable).unwrap_or_else(|| service.to_owned());
    SdkTracerProvider::builder()
        .with_sampler(Sampler::AlwaysOn)
        .with_resource(Resource::builder().with_service_name(service).build())
}

/// Returns the layer that writes to standard error. `filter` does not apply to audit records: the layer writes all of
/// them if `has_audit` is true, and none otherwise.
fn log_layer<S>(
    format: LogFormat,
    filter: impl Filter<S> + Send + Sync + 'static,
    has_audit: bool,
) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let lines = tracing_subscriber::fmt::layer().with_writer(io::stderr);
    let logs = filter_fn(|metadata| !is_audit(metadata));
    let audit = filter_fn(move |metadata| has_audit && is_audit(metadata));
    let filter = filter
        .and(logs.with_max_level_hint(LevelFilter::TRACE))
        .or(audit.with_max_level_hint(LevelFilter::INFO));
    match format {
        LogFormat::Text => {
            let is_terminal = io::stderr().is_terminal();
            let lines = lines.with_ansi(is_terminal);
            let lines = lines.map_event_format(|text| NodeFormat::new(text.with_ansi(is_terminal), format));
            lines.with_filter(filter).boxed()
        }
        LogFormat::Json => {
            let lines = lines.json().flatten_event(true);
            lines.map_event_format(|json| NodeFormat::new(json, format)).with_filter(filter).boxed()
        }
    }
}

fn audit_layer<S>(file: Arc<AuditFile>) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let lines = tracing_subscriber::fmt::layer().with_writer(file).json().flatten_event(true);
    lines.with_filter(filter_fn(is_audit).with_max_level_hint(LevelFilter::INFO)).boxed()
}

fn is_audit(metadata: &Metadata<'_>) -> bool {
    metadata.target() == AUDIT_TARGET
}

// The file that receives audit records.

/// An append-only file that is created again after it has been renamed or deleted, as log rotation does.
#[derive(Debug)]
pub(crate) struct AuditFile {
    path: PathBuf,
    file: Mutex<File>,
}

impl AuditFile {
    /// Opens the file at `path` for appending. A new file is readable only by its owner and group.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), file: Mutex::new(open_for_appending(path)?) })
    }

    /// Returns the file that is now at the path. Creates it if necessary.
    pub(crate) fn current(&self) -> io::Result<MutexGuard<'_, File>> {
        let mut file = self.file.locked();
        let inode = file.metadata()?.ino();
        if !fs::metadata(&self.path).is_ok_and(|current| current.ino() == inode) {
            *file = open_for_appending(&self.path)?;
        }
        Ok(file)
    }
}

fn open_for_appending(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o640).open(path)
}

impl Write for &AuditFile {
    /// Writes one record. If that fails, for example because the disk is full, the record goes to standard error.
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let appended = self.current().and_then(|mut file| file.write_all(record));
        appended.or_else(|_| io::stderr().write_all(record)).map(|()| record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
