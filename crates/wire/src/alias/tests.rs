use prost::Message as _;
use trunkline_types::{Bucket, Incarnation, Lane, LogId, NodeId, Ordinal};

use super::*;
use crate::internal::{
    DurableAck, LogProgress, LogReport, ReplicateRequest, Report, SessionRequest, StoreProgress,
    forwarded_report, session_request,
};

fn log(ordinal: u32) -> LogId {
    let incarnation = Incarnation { counter: 3, random: 4 };
    LogId { bucket: Bucket(1), node: NodeId(2), incarnation, lane: Lane(0), ordinal: Ordinal(ordinal) }
}

fn report(ordinals: &[u32]) -> SessionRequest {
    let entry =
        |&ordinal: &u32| LogReport { log: Some(log(ordinal).into()), durable_end: 9, ..LogReport::default() };
    let report = Report { group: 1, logs: ordinals.iter().map(entry).collect(), ..Report::default() };
    SessionRequest { kind: Some(session_request::Kind::Report(report)) }
}

fn frame(store: u64, ordinals: &[u32]) -> ForwardedReport {
    let entry = |&ordinal: &u32| LogProgress { log: Some(log(ordinal).into()), durable_end: 9 };
    let progress =
        StoreProgress { group: 1, ended: ordinals.iter().map(entry).collect(), ..StoreProgress::default() };
    let incarnation = Some(Incarnation { counter: 7, random: store }.into());
    ForwardedReport {
        store,
        incarnation,
        kind: Some(forwarded_report::Kind::Progress(progress)),
        hops: 1,
        alias: 0,
    }
}

fn with_alias(number: u32) -> ReplicateRequest {
    let log = Some(internal::LogId { alias: number, ..internal::LogId::default() });
    ReplicateRequest {
        on_disk: vec![DurableAck { log, end: 1, ..DurableAck::default() }],
        ..ReplicateRequest::default()
    }
}

#[test]
fn repeated_ids_shrink_and_round_trip() {
    let (mut encoder, mut decoder) = (AliasEncoder::default(), AliasDecoder::default());
    let mut sizes = Vec::new();
    for ordinals in [&[1, 2, 1][..], &[2, 1], &[3, 2]] {
        let mut sent = report(ordinals);
        encoder.encode(&mut sent);
        sizes.push(sent.encoded_len());
        decoder.decode(&mut sent).unwrap();
        assert_eq!(sent, report(ordinals));
    }
    assert!(sizes[1] * 3 < report(&[2, 1]).encoded_len(), "{sizes:?}");
    let mut sizes = Vec::new();
    for (store, ordinals) in [(5, &[1, 9][..]), (5, &[9, 1]), (6, &[1])] {
        let mut sent = frame(store, ordinals);
        encoder.encode_frame(&mut sent);
        sizes.push(sent.encoded_len());
        decoder.decode_frame(&mut sent).unwrap();
        assert_eq!(sent, frame(store, ordinals));
    }
    assert!(sizes[1] * 3 < frame(5, &[9, 1]).encoded_len(), "{sizes:?}");
}

#[test]
fn reused_alias_refers_to_newer_log() {
    let (mut encoder, mut decoder) = (AliasEncoder::up_to(2), AliasDecoder::default());
    for ordinals in [&[1, 2][..], &[3, 2, 1, 3], &[3, 3, 2, 1], &[1]] {
        let mut sent = report(ordinals);
        encoder.encode(&mut sent);
        decoder.decode(&mut sent).unwrap();
        assert_eq!(sent, report(ordinals));
    }
    assert_eq!(encoder.logs.aliases.len(), 2);
}

#[test]
fn rejects_unknown_aliases() {
    let (mut encoder, mut decoder) = (AliasEncoder::default(), AliasDecoder::default());
    let mut first = report(&[1]);
    encoder.encode(&mut first);
    let mut second = report(&[1]);
    encoder.encode(&mut second);
    // The decoder has not seen the first message, so the alias is unknown.
    assert_eq!(decoder.decode(&mut second.clone()), Err(Malformed("number")));
    decoder.decode(&mut first).unwrap();
    decoder.decode(&mut second).unwrap();
    assert_eq!(decoder.decode(&mut with_alias(2)), Err(Malformed("number")));
    let mut too_large = frame(5, &[]);
    too_large.alias = ALIASES_MAX + 1;
    assert_eq!(decoder.decode_frame(&mut too_large), Err(Malformed("number")));
    let mut anonymous = ForwardedReport { incarnation: None, ..frame(0, &[]) };
    assert_eq!(decoder.decode_frame(&mut anonymous.clone()), Err(Malformed("frame.incarnation")));
    anonymous.alias = 1;
    assert_eq!(decoder.decode_frame(&mut anonymous), Err(Malformed("number")));
}

#[test]
fn accepts_full_ids_without_alias() {
    let mut decoder = AliasDecoder::default();
    let mut sent = report(&[1]);
    decoder.decode(&mut sent).unwrap();
    assert_eq!(sent, report(&[1]));
}
