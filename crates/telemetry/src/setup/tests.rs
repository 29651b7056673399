use std::sync::{Arc, Mutex, MutexGuard};

use super::*;

/// Serializes the tests, because `tracing` caches per call site and process whether an event is enabled.
static SERIAL: Mutex<()> = Mutex::new(());

fn serialize() -> MutexGuard<'static, ()> {
    SERIAL.locked()
}

#[test]
fn audit_records_bypass_the_log_filter() {
    let _serial = serialize();
    for (filter, has_audit) in [("off", true), ("trace", false)] {
        let subscriber = tracing_subscriber::registry().with(log_layer(
            LogFormat::Text,
            EnvFilter::new(filter),
            has_audit,
        ));
        let is_logged = || tracing::enabled!(target: AUDIT_TARGET, tracing::Level::INFO);
        assert_eq!(tracing::subscriber::with_default(subscriber, is_logged), has_audit);
    }
}

#[test]
fn audit_file_has_one_line_per_record_and_follows_rotation() {
    let _serial = serialize();
    let directory = tempfile::tempdir().unwrap();
    let [path, rotated] = ["audit.log", "audit.log.1"].map(|name| directory.path().join(name));
    let subscriber =
        tracing_subscriber::registry().with(audit_layer(Arc::new(AuditFile::open(&path).unwrap())));
    tracing::subscriber::with_default(subscriber, || {
        tracing::warn!("not an audit record");
        trunkline_rpc::Caller::UNRESTRICTED.audit("first", "two\nlines", Ok(()));
        fs::rename(&path, &rotated).unwrap();
        trunkline_rpc::Caller::UNRESTRICTED.audit("second", "", Ok(()));
    });
    for (file, action) in [(rotated, r#""action":"first""#), (path, r#""action":"second""#)] {
        let text = fs::read_to_string(file).unwrap();
        assert!(text.lines().count() == 1 && text.contains(action), "{text}");
    }
}
