//! Writes the audit records of listeners: one for each administrative call and each sign-in, and rate-limited ones for
//! denials and for calls that were rejected without a permission check.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio::time::{Instant, sleep};
use trunkline_api::status::reason;
use trunkline_api::{Code, Status, status};
use trunkline_rpc::caller::AUDIT_TARGET;
use trunkline_rpc::{AuditRecord, Authentication, Caller, SeenSet};
use trunkline_types::access::{CredentialId, IssuedCredential, PROBE_PRINCIPAL, PROBE_TOPIC_PREFIX};
use trunkline_types::{MutexExt as _, RateLimiter};

/// The key in the `ErrorInfo` metadata of the error for a revoked credential. Its value is the credential's ID.
pub(super) const REVOKED_CREDENTIAL: &str = "revoked_credential";
/// The rate of denial records of one [`Source`].
const SOURCE_PER_SECOND: u64 = 5;
/// The time whose records a source may save up.
const SOURCE_BURST: Duration = Duration::from_secs(10);
/// The rate of denial records of all sources of one [`Limiter`].
const TOTAL_PER_SECOND: u64 = 200;
/// Sources whose rate is tracked. Further sources are limited only by [`TOTAL_PER_SECOND`].
const SOURCES_MAX: usize = 4_096;
const SUMMARY_INTERVAL: Duration = Duration::from_secs(1);
/// Callers that get a summary of their own in one interval.
const SUMMARIES_MAX: usize = 64;
/// How often a credential that stays in use gets another sign-in record.
const SIGN_IN_INTERVAL: Duration = Duration::from_secs(3_600);
/// Maximum length of a field that a caller can influence. Longer text is truncated.
const ACTION_BYTES_MAX: usize = 128;
const ERROR_BYTES_MAX: usize = 1_024;
/// Applies only to calls without an effect. It exceeds the valid names of any call of a client.
const RESOURCE_BYTES_MAX: usize = 4_096;

/// The administrative calls that probes make all the time.
const PROBE_ACTIONS: [&str; 5] = [
    "PopService/Subscribe",
    "PopService/DeleteSubscription",
    "TopicService/CreateTopic",
    "TopicService/UpdateTopic",
    "TopicService/DeleteTopic",
];
const HANDSHAKE: &str = "TLS handshake";
const UNAUTHENTICATED: [(&str, &str); 1] = [("reason", "unauthenticated")];
const PERMISSION_DENIED: [(&str, &str); 1] = [("reason", "permission-denied")];
const REVOKED: [(&str, &str); 1] = [("reason", "revoked")];

/// The origin of rate-limited records.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    /// A principal, from any address. Its administrative calls are limited separately, so that it cannot hide a denied
    /// change among denied reads.
    Principal { tag: u64, is_administrative: bool },
    /// The IP address and the identity of any other caller. Behind a trusted proxy, it is the client's address. A failed
    /// handshake has no identity.
    Other(Option<IpAddr>, Option<String>),
}

/// The use of one credential from one address.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SignIn {
    credential: CredentialId,
    /// Distinguishes tickets from their token, which has the same ID.
    kind: &'static str,
    address: Option<IpAddr>,
    action: &'static str,
}

/// The audit log of all listeners of a process. Clones share the rate limits and the metrics. The default records no
/// sign-ins.
#[derive(Clone, Debug, Default)]
pub struct AuditLog(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// `None` if sign-ins are not recorded.
    sign_ins: Option<SeenSet<SignIn>>,
    /// Principals have their own limits, so that anonymous callers cannot suppress their records.
    principals: Mutex<Limiter>,
    others: Mutex<Limiter>,
    /// The number of records that were suppressed since the last summary, by caller.
    suppressed: Mutex<BTreeMap<String, u64>>,
    calls: Family<[(&'static str, &'static str); 1], Counter>,
    handshakes: Counter,
}

#[derive(Debug)]
struct Limiter {
    by_source: BTreeMap<Source, RateLimiter<Instant>>,
    total: RateLimiter<Instant>,
}

impl Default for Limiter {
    fn default() -> Self {
        let total = RateLimiter::new(TOTAL_PER_SECOND, Duration::from_secs(1), Instant::now()).filled();
        Self { by_source: BTreeMap::new(), total }
    }
}

impl Limiter {
    /// Checks the source's own limit first, so that one source cannot use up the total rate.
    fn admits(&mut self, source: Source) -> bool {
        let now = Instant::now();
        let unused = RateLimiter::new(SOURCE_PER_SECOND, SOURCE_BURST, now).filled();
        (self.by_source.len() >= SOURCES_MAX
            || self.by_source.entry(source).or_insert(unused).try_charge(1, now))
            && self.total.try_charge(1, now)
    }
}

impl AuditLog {
    /// Creates an audit log.
    pub fn new(records_sign_ins: bool) -> Self {
        Self(Arc::new(Shared { sign_ins: records_sign_ins.then(SeenSet::default), ..Shared::default() }))
    }

    /// Reports the number of suppressed records of each caller once per second, and forgets inactive sources and old
    /// sign-ins. Never returns.
    pub async fn run(self) {
        let mut sign_ins_since = Instant::now();
        loop {
            sleep(SUMMARY_INTERVAL).await;
            if let Some(sign_ins) = &self.0.sign_ins
                && sign_ins_since.elapsed() >= SIGN_IN_INTERVAL
            {
                sign_ins.clear();
                sign_ins_since = Instant::now();
            }
            for limiter in [&self.0.principals, &self.0.others] {
                limiter.locked().by_source.retain(|_, rate| !rate.is_full(Instant::now()));
            }
            let summaries = std::mem::take(&mut *self.0.suppressed.locked());
            for (caller, suppressed) in summaries {
                tracing::info!(target: AUDIT_TARGET, action = "suppressed denials", caller, suppressed);
            }
        }
    }

    /// Adds the counters of denied calls and failed handshakes to `registry`.
    pub fn register(&self, registry: &mut Registry) {
        for labels in [UNAUTHENTICATED, PERMISSION_DENIED, REVOKED] {
            self.0.calls.get_or_create(&labels).inc_by(0);
        }
        let help = "Calls and page requests that were denied. `reason` is `unauthenticated`, `revoked` or `permission-denied`";
        registry.register("auth_denials", help, self.0.calls.clone());
        let help = "Incoming connections whose TLS handshake failed or timed out";
        registry.register("tls_handshake_failures", help, self.0.handshakes.clone());
    }

    /// Records a failed action other than a call, if `error` is a [denial](is_denial).
    pub(super) fn denied(&self, caller: &Caller, action: &str, error: &Status) {
        if !is_denial(caller, error) {
            return;
        }
        self.count_denial(error);
        if self.admits(source(caller, false), caller) {
            write(caller, action, "", Err(error));
        }
    }

    /// Records a successful action that a caller can repeat at no cost. Its records have the rate limit of denials.
    pub(super) fn allowed(&self, caller: &Caller, action: &str) {
        if self.admits(source(caller, false), caller) {
            write(caller, action, "", Ok(()));
        }
    }

    /// Records `action` if `caller` is a principal that has not recently used its credential for it, from this address.
    /// No rate limit applies, because a principal could use it to hide a sign-in.
    pub(super) fn signed_in(&self, caller: &Caller, action: &'static str, kind: &'static str) {
        if let Some(sign_ins) = &self.0.sign_ins
            && let Some(IssuedCredential { id: credential, .. }) = caller.credential
            && sign_ins.insert(SignIn { credential, kind, address: caller.client_ip(), action })
        {
            write(caller, action, &format!("kind={kind}"), Ok(()));
        }
    }

    fn count_denial(&self, error: &Status) {
        let labels = match error.code() {
            Code::PermissionDenied => PERMISSION_DENIED,
            _ if status::metadata_of(error, REVOKED_CREDENTIAL).is_some() => REVOKED,
            _ => UNAUTHENTICATED,
        };
        self.0.calls.get_or_create(&labels).inc();
    }

    /// Records a failed TLS handshake.
    pub(super) fn handshake_failed(&self, address: Option<SocketAddr>, cause: &str) {
        self.0.handshakes.inc();
        let caller = Caller { address, ..Caller::new(Authentication::Anonymous) };
        if self.admits(Source::Other(address.map(|address| address.ip()), None), &caller) {
            write(&caller, HANDSHAKE, "", Err(&Status::unauthenticated(cause)));
        }
    }

    /// Returns whether a denial of `source` gets a record, and otherwise counts it for `caller`.
    fn admits(&self, source: Source, caller: &Caller) -> bool {
        let limiter = match source {
            Source::Principal { .. } => &self.0.principals,
            Source::Other(..) => &self.0.others,
        };
        let is_admitted = limiter.locked().admits(source);
        if !is_admitted {
            let (mut suppressed, name) = (self.0.suppressed.locked(), caller.authentication.to_string());
            let has_room = suppressed.len() < SUMMARIES_MAX || suppressed.contains_key(&name);
            *suppressed.entry(if has_room { name } else { "(others)".to_owned() }).or_default() += 1;
        }
        is_admitted
    }
}

/// Returns whether `error` rejects the credential of `caller`, or reports a missing permission.
///
/// An anonymous caller gets `UNAVAILABLE` if no known key verifies its token. This counts too, because a forged token
/// of an identity provider gets no other error unless it is sent again.
fn is_denial(caller: &Caller, error: &Status) -> bool {
    match error.code() {
        Code::Unauthenticated | Code::PermissionDenied => true,
        Code::Unavailable => caller.authentication == Authentication::Anonymous,
        _ => false,
    }
}

fn source(caller: &Caller, is_administrative: bool) -> Source {
    match caller.principal() {
        Some(principal) => Source::Principal { tag: principal.tag().get(), is_administrative },
        None => Source::Other(caller.client_ip(), Some(caller.authentication.to_string())),
    }
}

fn write(caller: &Caller, action: &str, resource: &str, outcome: Result<(), &Status>) {
    let error = outcome.err().map(|error| match error.code() {
        // These messages can quote any part of the request, such as a label.
        Code::InvalidArgument | Code::AlreadyExists => Status::new(error.code(), ""),
        code => Status::new(code, truncate(error.message(), ERROR_BYTES_MAX)),
    });
    caller.audit(truncate(action, ACTION_BYTES_MAX), resource, error.as_ref().map_or(Ok(()), Err));
}

fn truncate(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

/// Collects the facts about one call, and writes its audit record.
///
/// An administrative call that is dropped without an outcome is recorded as cancelled.
#[derive(Debug)]
pub(super) struct CallRecord {
    log: AuditLog,
    path: Box<str>,
    is_administrative: bool,
    caller: Caller,
    state: Mutex<RecordState>,
}

#[derive(Debug, Default)]
struct RecordState {
    /// `None` until the request of an administrative call has been read.
    resource: Option<String>,
    is_written: bool,
}

impl CallRecord {
    /// Starts the record of a call of the method at `path`. Unless the call is administrative, only a denial is written.
    pub(super) fn new(log: AuditLog, path: &str, is_administrative: bool, caller: Caller) -> Arc<Self> {
        let path = truncate(path, ACTION_BYTES_MAX).into();
        Arc::new(Self { log, path, is_administrative, caller, state: Mutex::default() })
    }

    pub(super) fn is_administrative(&self) -> bool {
        self.is_administrative
    }

    /// Writes the record, if the call needs one. Only the first outcome counts.
    pub(super) fn finish(&self, outcome: Result<(), &Status>) {
        let denial = outcome.err().filter(|error| is_denial(&self.caller, error));
        if denial.is_none() && !self.is_administrative {
            return;
        }
        let mut state = self.state.locked();
        if std::mem::replace(&mut state.is_written, true) {
            return;
        }
        let (caller, target) = (&self.caller, state.resource.as_deref());
        // `/trunkline.v1.TopicService/DeleteTopic` becomes `TopicService/DeleteTopic`.
        let package_end = self.path.rsplit_once('/').and_then(|(service, _)| service.rfind('.'));
        let action = &self.path[package_end.map_or(0, |dot| dot + 1)..];
        // Only administrative requests are decoded here. For other calls, the service's denial names the topic.
        let denied_topic = denial
            .and_then(|error| status::metadata_of(error, "topic"))
            .map(|topic| format!("topic={topic}"));
        let denied_name = ["consumer_group", "transactional_id"].into_iter().find_map(|key| {
            Some(trunkline_rpc::declaration::target(key, &status::metadata_of(denial?, key)?))
        });
        let resource = target.or(denied_topic.as_deref()).or(denied_name.as_deref()).unwrap_or_default();
        let is_limited = match denial {
            Some(error) => {
                self.log.count_denial(error);
                // A credential can become invalid during a call that has taken effect.
                !self.is_administrative || target.is_none() || status::is_not_stored(error)
            }
            None if is_routine_of_probe(caller, action, resource) => return,
            // Nothing has changed unless there is a target. A gateway's request can even succeed without one, if it is empty.
            None => target.is_none() || outcome.is_err_and(is_rejection),
        };
        if !is_limited {
            write(caller, action, resource, outcome);
        } else if self.log.admits(source(caller, self.is_administrative), caller) {
            write(caller, action, truncate(resource, RESOURCE_BYTES_MAX), outcome);
        }
    }
}

impl AuditRecord for CallRecord {
    fn add(&self, fields: &str) {
        let mut state = self.state.locked();
        state.resource = Some(match &state.resource {
            Some(resource) if format!(" {resource} ").contains(&format!(" {fields} ")) => return,
            Some(resource) => format!("{resource} {fields}").trim().to_owned(),
            None => fields.to_owned(),
        });
        // A handler can run for a moment after the deadline of its call. The call then gets a second record.
        state.is_written = false;
    }
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        if self.is_administrative {
            self.finish(Err(&status::cancelled()));
        }
    }
}

/// Returns whether a call has failed without effect, in a way that a caller can repeat at no cost.
fn is_rejection(error: &Status) -> bool {
    matches!(error.code(), Code::InvalidArgument | Code::Unimplemented)
        || (status::is_not_stored(error)
            && matches!(
                status::reason_of(error).as_deref(),
                Some(reason::OVERLOADED | reason::QUOTA_EXCEEDED)
            ))
}

/// Returns whether a probe makes this call all the time, and it concerns nothing but one of the probes' own topics.
/// Without authentication, only the topic identifies a probe.
fn is_routine_of_probe(caller: &Caller, action: &str, resource: &str) -> bool {
    let is_probe = caller.authentication == Authentication::Disabled
        || caller.principal().is_some_and(|principal| principal.name().as_str() == PROBE_PRINCIPAL);
    let is_own = |field: &str| match field.split_once('=') {
        Some(("topic", topic)) => topic.starts_with(PROBE_TOPIC_PREFIX),
        Some(("consumer", _)) => true,
        _ => false,
    };
    is_probe && PROBE_ACTIONS.contains(&action) && resource.split(' ').all(is_own)
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use tracing::field::Field;
    use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
    use trunkline_types::access::Principal;

    use super::*;

    /// Collects the fields with the given names from all events.
    #[derive(Clone)]
    struct Fields(&'static [&'static str], Arc<Mutex<Vec<String>>>);

    impl<S: tracing::Subscriber> Layer<S> for Fields {
        fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
            event.record(&mut |field: &Field, value: &dyn Debug| {
                if self.0.contains(&field.name()) {
                    self.1.lock().unwrap().push(format!("{value:?}").replace('"', ""));
                }
            });
        }
    }

    /// Returns the fields `names` of the records that `act` writes.
    fn written(names: &'static [&'static str], act: impl FnOnce()) -> Vec<String> {
        let fields = Fields(names, Arc::default());
        tracing::subscriber::with_default(tracing_subscriber::registry().with(fields.clone()), act);
        std::mem::take(&mut *fields.1.lock().unwrap())
    }

    fn principal(name: &str) -> Caller {
        Caller::new(Authentication::Principal(Arc::new(Principal::new(name.parse().unwrap(), false))))
    }

    fn from_address(number: u32, caller: Caller) -> Caller {
        Caller { address: Some((std::net::Ipv4Addr::from_bits(number), 1).into()), ..caller }
    }

    #[test]
    fn administrative_calls_have_one_record_even_if_cancelled() {
        let call = |is_administrative, outcome: Option<Result<(), &Status>>| {
            written(&["action", "outcome", "error"], || {
                let record = CallRecord::new(
                    AuditLog::default(),
                    "/a.Service/Method",
                    is_administrative,
                    Caller::UNRESTRICTED,
                );
                outcome.into_iter().for_each(|outcome| record.finish(outcome));
            })
        };
        let (action, invalid) = ("Service/Method", Status::invalid_argument("a label"));
        assert_eq!(call(true, Some(Ok(()))), [action, "Ok"]);
        assert_eq!(call(true, Some(Err(&invalid))), [action, "InvalidArgument", ""]);
        assert_eq!(call(true, None)[..2], [action, "Cancelled"]);
        assert!(call(false, Some(Ok(()))).is_empty());
    }

    #[test]
    fn sign_in_is_recorded_once_per_credential_address_and_action() {
        let log = AuditLog::new(true);
        let alice = |address: u32, number: u32| Caller {
            credential: Some(IssuedCredential {
                id: CredentialId::new(&number.to_be_bytes(), 1),
                issued_at: 0,
            }),
            ..from_address(address, principal("alice"))
        };
        let is_recorded = |log: &AuditLog, caller: &Caller, action: &'static str, kind: &'static str| {
            written(&["resource"], || log.signed_in(caller, action, kind)) == [format!("kind={kind}")]
        };
        for (caller, action, kind) in [
            (alice(1, 1), "sign-in", "token"),
            (alice(1, 2), "sign-in", "token"),
            (alice(2, 1), "sign-in", "token"),
            (alice(1, 1), "console sign-in", "token"),
            (alice(1, 1), "sign-in", "ticket"),
        ] {
            assert!(is_recorded(&log, &caller, action, kind), "{caller:?} {action} {kind}");
            assert!(!is_recorded(&log, &caller, action, kind), "{caller:?} {action} {kind}");
        }
        assert!((3..1_000).all(|number| is_recorded(&log, &alice(1, number), "sign-in", "token")));
        let node = Caller::new(Authentication::Node("pop".into()));
        assert!(!is_recorded(&log, &node, "sign-in", "certificate"));
        assert!(!is_recorded(&AuditLog::new(false), &alice(1, 1), "sign-in", "token"));
    }

    #[test]
    fn token_that_no_key_verifies_is_a_denial() {
        let (log, error) = (AuditLog::default(), status::unavailable(reason::UNREACHABLE, "retry later"));
        let outcomes = written(&["outcome"], || {
            for caller in [Caller::new(Authentication::Anonymous), principal("alice")] {
                log.denied(&caller, "token request", &error);
                CallRecord::new(log.clone(), "/a.B/C", false, caller).finish(Err(&error));
            }
        });
        assert_eq!((outcomes.len(), log.0.calls.get_or_create(&UNAUTHENTICATED).get()), (2, 2));
    }

    #[test]
    fn resources_are_complete_even_if_found_after_the_deadline() {
        let long = format!("name={}", "n".repeat(2 * RESOURCE_BYTES_MAX));
        let resources = written(&["resource"], || {
            let record = CallRecord::new(AuditLog::default(), "/a.Service/Method", true, principal("alice"));
            record.add(&long);
            record.add(&long);
            record.finish(Err(&status::deadline_exceeded()));
            record.add("topic=orders");
        });
        assert_eq!(resources, [long.clone(), format!("{long} topic=orders")]);
    }

    #[test]
    fn only_routine_calls_of_probes_have_no_record() {
        let (own, denied) = ("topic=trunkline-probe.nyc.0 consumer=c", status::permission_denied(""));
        let with_dead_letters = format!("{own} dead_letter_topic=trunkline-probe.x");
        for (name, method, resource, outcome, is_recorded) in [
            (PROBE_PRINCIPAL, "Subscribe", own, Ok(()), false),
            (PROBE_PRINCIPAL, "Subscribe", own, Err(&denied), true),
            (PROBE_PRINCIPAL, "Subscribe", with_dead_letters.as_str(), Ok(()), true),
            (PROBE_PRINCIPAL, "Subscribe", "topic=orders consumer=c", Ok(()), true),
            (PROBE_PRINCIPAL, "Seek", own, Ok(()), true),
            ("alice", "Subscribe", own, Ok(()), true),
        ] {
            let actions = written(&["action"], || {
                let path = format!("/trunkline.v1.PopService/{method}");
                let record = CallRecord::new(AuditLog::default(), &path, true, principal(name));
                record.add(resource);
                record.finish(outcome);
            });
            assert_eq!(actions.len(), usize::from(is_recorded), "{name} {method} {resource}");
        }
    }

    #[test]
    fn no_flood_suppresses_the_denials_of_another_source() {
        let log = AuditLog::default();
        let admits =
            |caller: &Caller, is_administrative| log.admits(source(caller, is_administrative), caller);
        for address in 0..10_000 {
            admits(&from_address(address, Caller::new(Authentication::Anonymous)), false);
        }
        assert_eq!(log.0.others.locked().by_source.len(), SOURCES_MAX);
        let flood = (0..1_000).filter(|address| admits(&from_address(*address, principal("flooder")), false));
        let admitted = flood.count() as u64;
        assert!((50..150).contains(&admitted), "{admitted}");
        assert_eq!(log.0.suppressed.locked()["flooder"], 1_000 - admitted);
        assert!(admits(&principal("flooder"), true) && admits(&principal("alice"), false));
    }

    #[test]
    fn anonymous_clients_of_a_proxy_are_separate_sources() {
        let [first, second] = [1, 2].map(|number| Caller {
            forwarded_for: Some(std::net::Ipv4Addr::from_bits(number).into()),
            ..from_address(9, Caller::new(Authentication::Anonymous))
        });
        assert_ne!(source(&first, false), source(&second, false));
    }

    #[test]
    fn empty_requests_cannot_flood_the_log() {
        let _guard = tracing::subscriber::set_default(tracing_subscriber::registry());
        let log = AuditLog::default();
        for _ in 0..1_000 {
            CallRecord::new(log.clone(), "/kafka/DeleteTopics", true, principal("flooder")).finish(Ok(()));
        }
        assert!(log.0.suppressed.locked()["flooder"] > 500);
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
            (operator.clone(), status::quota_exceeded("quota", SUMMARY_INTERVAL), true, true),
            (operator.clone(), expired.clone(), true, true),
            (operator.clone(), status::maybe_stored(&expired), true, false),
            (operator.clone(), Status::cancelled("disconnected"), true, false),
            (operator, Status::unavailable("no quorum"), true, false),
        ] {
            let (log, caller) = (AuditLog::default(), Caller::new(authentication));
            for _ in 0..1_000 {
                let record = CallRecord::new(log.clone(), "/a.Service/Method", true, caller.clone());
                if has_request {
                    record.add("");
                }
                record.finish(Err(&error));
            }
            let denials =
                [UNAUTHENTICATED, PERMISSION_DENIED].map(|labels| log.0.calls.get_or_create(&labels).get());
            let is_denied = error.code() == Code::Unauthenticated || error.message() == "no keys";
            assert_eq!(denials != [0, 0], is_denied, "{error}");
            assert_eq!(!log.0.suppressed.locked().is_empty(), is_limited, "{error}");
        }
    }
}
