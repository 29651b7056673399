//! Writes the audit records of listeners: one for each administrative call, and rate-limited ones for denials and for
//! calls that were rejected without a permission check.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use governor::{DefaultDirectRateLimiter, DefaultKeyedRateLimiter, Quota, RateLimiter};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio::time::sleep;
use trunkline_api::{Code, Status, status};
use trunkline_rpc::caller::AUDIT_TARGET;
use trunkline_rpc::{Authentication, Caller};

/// The rate of denial records of one [`Source`].
const SOURCE_QUOTA: Quota =
    Quota::per_second(NonZeroU32::new(5).unwrap()).allow_burst(NonZeroU32::new(50).unwrap());
/// The rate of denial records of all sources together.
const TOTAL_QUOTA: Quota = Quota::per_second(NonZeroU32::new(200).unwrap());
/// Sources whose rate is tracked. Further sources are limited only by [`TOTAL_QUOTA`].
const SOURCES_MAX: usize = 4_096;
const SUMMARY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum length of a field that a caller can influence. Longer text is truncated.
const ACTION_BYTES_MAX: usize = 128;
const TEXT_BYTES_MAX: usize = 1_024;

const HANDSHAKE: &str = "TLS handshake";
const UNAUTHENTICATED: [(&str, &str); 1] = [("reason", "unauthenticated")];
const PERMISSION_DENIED: [(&str, &str); 1] = [("reason", "permission-denied")];

/// The IP address and identity of a denied caller. A failed handshake has no identity.
type Source = (Option<IpAddr>, Option<String>);

/// The audit log of all listeners of a process. Clones share the rate limits and the metrics.
#[derive(Clone, Debug)]
pub struct AuditLog(Arc<Denials>);

#[derive(Debug)]
struct Denials {
    by_source: DefaultKeyedRateLimiter<Source>,
    total: DefaultDirectRateLimiter,
    /// Denials without a record since the last summary.
    suppressed: AtomicU64,
    calls: Family<[(&'static str, &'static str); 1], Counter>,
    handshakes: Counter,
}

impl Default for AuditLog {
    fn default() -> Self {
        Self(Arc::new(Denials {
            by_source: RateLimiter::keyed(SOURCE_QUOTA),
            total: RateLimiter::direct(TOTAL_QUOTA),
            suppressed: AtomicU64::new(0),
            calls: Family::default(),
            handshakes: Counter::default(),
        }))
    }
}

impl AuditLog {
    /// Reports the number of suppressed records once per second, and forgets inactive sources. Never returns.
    pub async fn run(self) {
        loop {
            sleep(SUMMARY_INTERVAL).await;
            self.0.by_source.retain_recent();
            let suppressed = self.0.suppressed.swap(0, Ordering::Relaxed);
            if suppressed > 0 {
                tracing::info!(target: AUDIT_TARGET, action = "suppressed denials", suppressed);
            }
        }
    }

    /// Adds the counters of denied calls and failed handshakes to `registry`.
    pub fn register(&self, registry: &mut Registry) {
        for labels in [UNAUTHENTICATED, PERMISSION_DENIED] {
            self.0.calls.get_or_create(&labels).inc_by(0);
        }
        let help =
            "Calls and page requests that were denied. `reason` is `unauthenticated` or `permission-denied`";
        registry.register("auth_denials", help, self.0.calls.clone());
        let help = "Incoming connections whose TLS handshake failed or timed out";
        registry.register("tls_handshake_failures", help, self.0.handshakes.clone());
    }

    /// Records a call that ended with `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    pub(super) fn denied(&self, caller: &Caller, action: &str, resource: &str, error: &Status) {
        self.count_denial(error);
        self.write_limited(caller, action, resource, Err(error));
    }

    fn count_denial(&self, error: &Status) {
        let labels = if error.code() == Code::Unauthenticated { UNAUTHENTICATED } else { PERMISSION_DENIED };
        self.0.calls.get_or_create(&labels).inc();
    }

    /// Writes a record unless `caller` has exceeded its rate.
    fn write_limited(&self, caller: &Caller, action: &str, resource: &str, outcome: Result<(), &Status>) {
        if self.admits((caller.address.map(|address| address.ip()), Some(caller.authentication.to_string())))
        {
            write(caller, action, resource, outcome);
        }
    }

    /// Records a failed TLS handshake.
    pub(super) fn handshake_failed(&self, address: Option<SocketAddr>, cause: &str) {
        self.0.handshakes.inc();
        if self.admits((address.map(|address| address.ip()), None)) {
            let caller = Caller { address, ..Caller::new(Authentication::Anonymous) };
            write(&caller, HANDSHAKE, "", Err(&Status::unauthenticated(cause)));
        }
    }

    /// Returns whether a denial of `source` gets a record. The source's own limit is checked first, so that one
    /// source cannot use up the total rate.
    fn admits(&self, source: Source) -> bool {
        let Denials { by_source, total, suppressed, .. } = &*self.0;
        let is_admitted =
            (by_source.len() >= SOURCES_MAX || by_source.check_key(&source).is_ok()) && total.check().is_ok();
        if !is_admitted {
            suppressed.fetch_add(1, Ordering::Relaxed);
        }
        is_admitted
    }
}

fn write(caller: &Caller, action: &str, resource: &str, outcome: Result<(), &Status>) {
    let error = outcome.err().map(|error| match error.code() {
        // These messages can quote any part of the request, such as a label.
        Code::InvalidArgument | Code::AlreadyExists => Status::new(error.code(), ""),
        code => Status::new(code, truncate(error.message(), TEXT_BYTES_MAX)),
    });
    let (action, resource) = (truncate(action, ACTION_BYTES_MAX), truncate(resource, TEXT_BYTES_MAX));
    caller.audit(action, resource, error.as_ref().map_or(Ok(()), Err));
}

fn truncate(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

/// Collects the facts about one call, and writes at most one audit record.
///
/// An administrative call that is dropped without an outcome is recorded as cancelled.
#[derive(Debug)]
pub(super) struct CallRecord {
    log: AuditLog,
    path: Box<str>,
    is_administrative: bool,
    caller: Caller,
    resource: OnceLock<String>,
    is_finished: OnceLock<()>,
}

impl CallRecord {
    /// Starts the record of a call of the method at `path`. Unless the call is administrative, only a denial is written.
    pub(super) fn new(log: AuditLog, path: &str, is_administrative: bool, caller: Caller) -> Arc<Self> {
        Arc::new(Self {
            log,
            path: truncate(path, ACTION_BYTES_MAX).into(),
            is_administrative,
            caller,
            resource: OnceLock::new(),
            is_finished: OnceLock::new(),
        })
    }

    /// Sets the target of an administrative call.
    pub(super) fn set_resource(&self, describe: impl FnOnce() -> String) {
        if self.is_administrative {
            self.resource.get_or_init(describe);
        }
    }

    /// Writes the record, if the call needs one. Only the first outcome counts.
    pub(super) fn finish(&self, outcome: Result<(), &Status>) {
        let denial = outcome
            .err()
            .filter(|error| matches!(error.code(), Code::Unauthenticated | Code::PermissionDenied));
        if (denial.is_none() && !self.is_administrative) || self.is_finished.set(()).is_err() {
            return;
        }
        let caller = &self.caller;
        // `/trunkline.v1.TopicService/DeleteTopic` becomes `TopicService/DeleteTopic`.
        let package_end = self.path.rsplit_once('/').and_then(|(service, _)| service.rfind('.'));
        let action = &self.path[package_end.map_or(0, |dot| dot + 1)..];
        // Only administrative requests are decoded here. For other calls, the service's denial names the topic.
        let denied_topic = denial
            .and_then(|error| status::metadata_of(error, "topic"))
            .map(|topic| format!("topic={topic}"));
        let resource = self.resource.get().or(denied_topic.as_ref()).map_or("", String::as_str);
        match denial {
            // The credential became invalid during the call, which may have taken effect.
            Some(error) if self.is_administrative && !status::is_not_stored(error) => {
                self.log.count_denial(error);
                write(caller, action, resource, outcome);
            }
            Some(error) => self.log.denied(caller, action, resource, error),
            None if outcome.is_err_and(|error| self.may_be_unchecked(error)) => {
                self.log.write_limited(caller, action, resource, outcome);
            }
            None => write(caller, action, resource, outcome),
        }
    }

    /// Returns whether the call has failed without effect, in a way that a caller without grants can also cause.
    fn may_be_unchecked(&self, error: &Status) -> bool {
        // Administrative methods are unary, so no handler has run unless `set_resource` was called.
        self.resource.get().is_none()
            || matches!(error.code(), Code::InvalidArgument | Code::Unimplemented)
            || (status::is_not_stored(error)
                && status::reason_of(error).as_deref() == Some(status::reason::OVERLOADED))
    }
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        if self.is_administrative {
            self.finish(Err(&Status::cancelled("the caller disconnected; the call may have taken effect")));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;
    use std::sync::Mutex;

    use tracing::field::Field;
    use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

    use super::*;

    /// Collects the fields `action`, `outcome` and `error` of all events.
    #[derive(Clone, Default)]
    struct Fields(Arc<Mutex<Vec<String>>>);

    impl<S: tracing::Subscriber> Layer<S> for Fields {
        fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
            event.record(&mut |field: &Field, value: &dyn Debug| {
                if matches!(field.name(), "action" | "outcome" | "error") {
                    self.0.lock().unwrap().push(format!("{value:?}").replace('"', ""));
                }
            });
        }
    }

    #[test]
    fn administrative_calls_have_one_record_even_if_cancelled() {
        let fields = Fields::default();
        let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(fields.clone()));
        let call = |is_administrative, outcome: Option<Result<(), &Status>>| {
            let record = CallRecord::new(
                AuditLog::default(),
                "/a.Service/Method",
                is_administrative,
                Caller::UNRESTRICTED,
            );
            outcome.into_iter().for_each(|outcome| record.finish(outcome));
            drop(record);
            std::mem::take(&mut *fields.0.lock().unwrap())
        };
        let (action, invalid) = ("Service/Method", Status::invalid_argument("a label"));
        assert_eq!(call(true, Some(Ok(()))), [action, "Ok"]);
        assert_eq!(call(true, Some(Err(&invalid))), [action, "InvalidArgument", ""]);
        assert_eq!(call(true, None)[..2], [action, "Cancelled"]);
        assert!(call(false, Some(Ok(()))).is_empty());
    }

    #[test]
    fn one_source_cannot_suppress_the_denials_of_another() {
        let log = AuditLog::default();
        let source = |last: u8| (Some(IpAddr::from([192, 0, 2, last])), None);
        let admitted = (0..1_000).filter(|_| log.admits(source(1))).count() as u64;
        assert!((50..200).contains(&admitted), "{admitted}");
        assert_eq!(log.0.suppressed.load(Ordering::Relaxed), 1_000 - admitted);
        assert!(log.admits(source(2)));
    }

    #[test]
    fn tracked_sources_are_bounded() {
        let log = AuditLog::default();
        for address in 0..10_000 {
            log.admits((Some(std::net::Ipv4Addr::from_bits(address).into()), None));
        }
        assert_eq!(log.0.by_source.len(), SOURCES_MAX);
    }

    #[test]
    fn only_calls_without_effect_are_suppressed() {
        // Without a subscriber, tracing could disable the audit event for the tests on other threads.
        let _guard = tracing::subscriber::set_default(tracing_subscriber::registry());
        let operator = Authentication::Node("operator".into());
        let expired = status::unauthenticated("expired");
        for (authentication, error, has_request, is_limited) in [
            (Authentication::Anonymous, Status::unavailable("no keys"), false, true),
            (operator.clone(), Status::unimplemented("not served"), false, true),
            (operator.clone(), Status::cancelled("disconnected"), false, true),
            (operator.clone(), status::invalid("topic", "is empty"), true, true),
            (operator.clone(), status::overloaded("busy", SUMMARY_INTERVAL), true, true),
            (operator.clone(), expired.clone(), true, true),
            (operator.clone(), status::maybe_stored(&expired), true, false),
            (operator.clone(), Status::cancelled("disconnected"), true, false),
            (operator, Status::unavailable("no quorum"), true, false),
        ] {
            let (log, caller) = (AuditLog::default(), Caller::new(authentication));
            for _ in 0..1_000 {
                let record = CallRecord::new(log.clone(), "/a.Service/Method", true, caller.clone());
                if has_request {
                    record.set_resource(String::new);
                }
                record.finish(Err(&error));
            }
            let denials =
                [UNAUTHENTICATED, PERMISSION_DENIED].map(|labels| log.0.calls.get_or_create(&labels).get());
            assert_eq!(denials != [0, 0], error.code() == Code::Unauthenticated, "{error}");
            assert_eq!(log.0.suppressed.load(Ordering::Relaxed) > 0, is_limited, "{error}");
        }
    }
}
