//! The command `consumer-groups`, and consumer groups in other commands.

use trunkline_api::status::permission_denied;
use trunkline_api::v1::{self, GroupError, consumer_group_service as service};

use super::*;

const HOSTILE: &str = "a\x1b[2J";

type Resets = Arc<Mutex<Vec<v1::ResetOffsetsRequest>>>;

/// Returns offsets in the partitions of the topic `a`.
fn offsets(values: &[i64]) -> Vec<v1::CommittedOffset> {
    let offset = |(partition, &offset): (u32, &i64)| v1::CommittedOffset {
        topic: "a".to_owned(),
        partition,
        offset,
        metadata: String::new(),
    };
    (0_u32..).zip(values).map(offset).collect()
}

fn lag(messages: u64, seconds: i64) -> v1::OffsetLag {
    v1::OffsetLag { messages: Some(messages), time: Some(prost_types::Duration { seconds, nanos: 0 }) }
}

/// Returns a server whose consumer groups have one member, and the resets that it has received.
fn start_server() -> (Fixture, Resets) {
    let resets = Resets::default();
    let sink = resets.clone();
    let router = Router::new()
        .unary(service::LIST_CONSUMER_GROUPS, |_, request| async move {
            let (name, seconds, next) =
                if request.page_token.is_empty() { (HOSTILE, 1, "x") } else { ("b", 9, "") };
            let summary = v1::ConsumerGroupSummary {
                name: name.to_owned(),
                lag: Some(lag(5, seconds)),
                ..Default::default()
            };
            Ok(v1::ListConsumerGroupsResponse {
                consumer_groups: vec![summary],
                next_page_token: next.to_owned(),
            })
        })
        .unary(service::GET_CONSUMER_GROUP, |_, _| async {
            let assignment = Bytes::from_static(b"\0\0\0\0\0\x01\0\x01\x1b\0\0\0\x01\0\0\0\x07");
            let members =
                vec![v1::Member { member_id: HOSTILE.to_owned(), assignment, ..Default::default() }];
            let membership =
                v1::Membership { protocol_type: "consumer".to_owned(), members, ..Default::default() };
            Ok(v1::GetConsumerGroupResponse { membership: Some(membership), ..Default::default() })
        })
        .unary(service::GET_OFFSETS, |_, _| async {
            let lags = vec![lag(5, 2), v1::OffsetLag::default()];
            Ok(v1::GetOffsetsResponse { offsets: offsets(&[10, 50]), lags, ..Default::default() })
        })
        .unary(service::RESET_OFFSETS, move |_, request| {
            sink.lock().unwrap().push(request);
            async { Ok(v1::ResetOffsetsResponse { offsets: offsets(&[20, 20, 20]), ..Default::default() }) }
        })
        .unary(service::DELETE_OFFSETS, |_, _| async {
            let errors = vec![GroupError::GroupSubscribedToTopic.into(); 2];
            Ok(v1::DeleteOffsetsResponse { errors, ..Default::default() })
        })
        .unary(service::DELETE_CONSUMER_GROUP, |_, _| async {
            Ok(v1::DeleteConsumerGroupResponse { error: GroupError::NonEmptyGroup.into() })
        });
    let fixture = Fixture::new();
    fixture.server.add_routes(&fixture.network, metadata_router().merge(router));
    (fixture, resets)
}

#[tokio::test(start_paused = true)]
async fn tables_escape_names() {
    let (fixture, _) = start_server();
    for (args, expected) in [
        ("consumer-groups list", r"a\x1b[2J classic unknown 0 5 1.000s b classic unknown 0 5 9.000s"),
        ("lag", r"b classic unknown 0 5 9.000s a\x1b[2J classic unknown 0 5 1.000s"),
        ("lag --top 1", "LAG TIME b classic unknown 0 5 9.000s"),
        (
            "consumer-groups describe g",
            r"\x1b:7 TOPIC PARTITION OFFSET LAG LAG TIME a 0 10 5 2.000s a 1 50 ? ?",
        ),
    ] {
        let (exit, out, err) = fixture.run(args).await;
        assert_eq!(exit, Exit::Done, "{args}: {err}");
        let words = Vec::from_iter(out.split_whitespace()).join(" ");
        assert!(words.ends_with(expected) && !out.contains('\x1b'), "{args}: {out}");
    }
}

#[tokio::test(start_paused = true)]
async fn changes_need_confirmation_and_report_rejections() {
    let (fixture, resets) = start_server();
    for (args, expected, text) in [
        ("reset g a --to 2h", Exit::Usage, "skip 10 messages, and receive 30 messages again"),
        ("reset g a --to 2h", Exit::Usage, "1 partition in which it has no offset"),
        ("reset g a --to 2h --dry-run", Exit::Done, "nothing was changed"),
        ("delete-offsets g a", Exit::Usage, "deletes 2 offsets"),
        ("delete-offsets g a --yes", Exit::Failed, "subscribes to the topic"),
        ("delete g", Exit::Usage, "subscriptions in all topics"),
        ("delete g --yes", Exit::Failed, "has members"),
    ] {
        let (exit, out, err) = fixture.run(&format!("consumer-groups {args}")).await;
        assert!(exit == expected && format!("{out}{err}").contains(text), "{args}: {out}{err}");
    }
    assert!(resets.lock().unwrap().iter().all(|request| request.dry_run));
}

#[tokio::test(start_paused = true)]
async fn confirmed_reset_commits_the_offsets_that_were_shown() {
    let (fixture, resets) = start_server();
    let (exit, ..) = fixture.run_with("consumer-groups reset g a --to latest", confirming::answer_yes).await;
    let request = resets.lock().unwrap().pop().unwrap();
    assert_eq!(
        (exit, request.dry_run, request.message_ids),
        (Exit::Done, false, [(0, 21), (1, 21), (2, 21)].into())
    );
}

#[tokio::test(start_paused = true)]
async fn offset_is_one_below_the_message_id() {
    let (fixture, resets) = start_server();
    for flags in ["--partition 2 --offset 20", "--to 2:21"] {
        assert_eq!(fixture.run(&format!("consumer-groups reset g a {flags} --yes")).await.0, Exit::Done);
        let request = resets.lock().unwrap().pop().unwrap();
        let expected = Some(crate::args::StartAt::MessageId(21).start(0));
        assert_eq!((request.to, request.partition, request.dry_run), (expected, Some(2), false), "{flags}");
    }
    for args in ["consumer-groups reset g a", "consumer-groups reset g a --to 1 --offset 0"] {
        assert!(parse(args).is_err(), "{args}");
    }
}

#[tokio::test(start_paused = true)]
async fn lag_needs_no_permission_on_consumer_groups() {
    for (error, expected) in
        [(permission_denied("no grant"), Exit::Done), (invalid("topic", "is odd"), Exit::Usage)]
    {
        let router = Router::new().unary(service::LIST_CONSUMER_GROUPS, move |_, _| {
            std::future::ready(Err::<v1::ListConsumerGroupsResponse, _>(error.clone()))
        });
        let fixture = Fixture::new();
        fixture.server.add_routes(&fixture.network, metadata_router().merge(router));
        let (exit, _, err) = fixture.run("lag").await;
        assert_eq!((exit, err.is_empty()), (expected, expected == Exit::Done), "{err}");
    }
}
