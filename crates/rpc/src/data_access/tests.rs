use std::fmt::Debug;
use std::iter::from_fn;
use std::net::Ipv4Addr;

use tracing::field::Field;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use trunkline_types::access::{IssuedCredential, Principal};

use super::*;
use crate::caller::Authentication;

const ONE: [Amount; 1] = [Amount { messages: 1, bytes: 10 }];
const INTERVAL: Duration = Duration::from_secs(60);

/// Collects each record as one line.
#[derive(Clone, Default)]
struct Records(Arc<Mutex<Vec<String>>>);

impl<S: tracing::Subscriber> Layer<S> for Records {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let mut values = Vec::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if ["principal", "action", "resource", "messages", "bytes"].contains(&field.name()) {
                values.push(format!("{value:?}").replace('"', ""));
            }
        });
        lock(&self.0).push(values.join(" "));
    }
}

impl Records {
    fn install() -> (Self, DefaultGuard) {
        let records = Self::default();
        let guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(records.clone()));
        (records, guard)
    }

    /// Returns the records since the last call, sorted.
    fn take(&self) -> Vec<String> {
        let mut records = std::mem::take(&mut *lock(&self.0));
        records.sort();
        records
    }
}

fn principal(name: &str) -> Caller {
    Caller::new(Authentication::Principal(Arc::new(Principal::new(name.parse().unwrap(), false))))
}

fn topic(name: &str) -> TopicName {
    TopicName::new(name).unwrap()
}

#[tokio::test(start_paused = true)]
async fn each_interval_has_one_summary_per_principal_topic_and_operation() {
    let ((records, _guard), log) = (Records::install(), DataAccessLog::new(true));
    let mut running = std::pin::pin!(log.clone().run(INTERVAL));
    for _ in 0..2 {
        for _ in 0..3 {
            log.push(&principal("alice"), &topic("a"), ONE);
        }
        log.push(&principal("alice"), &topic("b"), ONE);
        log.read(&principal("alice"), &topic("a"), false, ONE);
        log.read(&Caller::UNRESTRICTED, &topic("a"), true, ONE);
        log.read(&principal("idle"), &topic("a"), true, []);
        assert!(records.take().is_empty());
        tokio::time::timeout(INTERVAL + Duration::from_secs(1), &mut running).await.unwrap_err();
        let expected = [
            "(anonymous) read summary topic=a 1 10",
            "alice push summary topic=a 3 30",
            "alice push summary topic=b 1 10",
            "alice read summary topic=a 1 10",
        ];
        assert_eq!(records.take(), expected);
    }
}

#[test]
fn other_work_is_not_even_measured_by_default() {
    let ((records, _guard), log) = (Records::install(), DataAccessLog::new(false));
    let amounts = || from_fn(|| -> Option<Amount> { panic!("the messages were measured") });
    log.push(&principal("root"), &topic("a"), amounts());
    log.read(&principal("alice"), &topic("a"), false, amounts());
    log.read(&Caller::UNRESTRICTED, &topic("a"), true, amounts());
    log.flush();
    assert!(records.take().is_empty());
}

#[test]
fn first_read_of_an_administrator_is_written_at_once() {
    let ((records, _guard), log) = (Records::install(), DataAccessLog::new(false));
    let elsewhere = Caller { forwarded_for: Some(Ipv4Addr::LOCALHOST.into()), ..principal("root") };
    let credential = Some(IssuedCredential { id: CredentialId::new(b"other", 1), issued_at: 0 });
    let other_token = Caller { credential, ..principal("root") };
    for _ in 0..2 {
        for (caller, name) in [
            (principal("root"), "a"),
            (principal("root"), "b"),
            (elsewhere.clone(), "a"),
            (other_token.clone(), "a"),
        ] {
            log.read(&caller, &topic(name), true, ONE);
            assert_eq!(records.take(), [format!("root administrator read topic={name}")]);
            log.read(&caller, &topic(name), true, ONE);
            assert!(records.take().is_empty());
        }
        log.flush();
        assert_eq!(records.take(), ["root read summary topic=a 6 60", "root read summary topic=b 2 20"]);
    }
}

#[test]
fn flood_of_topics_loses_no_count_and_evicts_no_other_principal() {
    let ((records, _guard), log) = (Records::install(), DataAccessLog::new(true));
    let (alice, flooder) = (principal("alice"), principal("flooder"));
    for number in 0..SUMMARIES_MAX + 100 {
        log.read(&flooder, &topic(&format!("t{number}")), false, ONE);
        log.read(&alice, &topic("a"), false, ONE);
    }
    log.read(&alice, &topic("b"), false, ONE);
    let early = records.take();
    assert_eq!(early.len(), 102);
    assert!(early.iter().all(|record| record.starts_with("flooder ")));
    log.flush();
    let (rest, count) = (records.take(), SUMMARIES_MAX + 100);
    assert_eq!(rest.len(), SUMMARIES_MAX);
    assert_eq!(rest[0], format!("alice read summary topic=a {count} {count}0"));
    assert_eq!(rest[1], "alice read summary topic=b 1 10");
}
