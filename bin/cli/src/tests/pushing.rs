//! `push` with a single message and with `--lines`.

use std::io::Cursor;

use trunkline_api::status::{not_stored, wrong_address};
use trunkline_api::v1::{GetReceiptResponse, PushResponse, push_service};

use super::*;

fn rejected() -> PushResult {
    PushResult { error: Some(to_message(&invalid("messages[0].payload", "is bad"))), ..PushResult::default() }
}

#[tokio::test(start_paused = true)]
async fn push_prints_id_and_receipt() {
    let fixture = Fixture::new();
    fixture.server.script_results([result(6), result(6)]);
    let (exit, out, err) = fixture.run("push orders hello --json --attribute kind=order --key k").await;
    assert_eq!((exit, err.as_str()), (Exit::Done, ""));
    let expected = json!({
        "topic": "orders", "partition": 0, "messageId": "7", "receipt": "r6", "reached": "ordered",
        "duplicate": false, "topicCreated": false,
    });
    assert_eq!(objects(&out), [expected]);
    let pushed = fixture.server.messages()[0].clone();
    assert_eq!((&pushed.payload[..], pushed.key.as_str()), (&b"hello"[..], "k"));
    assert_eq!(pushed.attributes["kind"], "order");
    assert_eq!((pushed.producer_id.len(), pushed.producer_sequence), (16, 1), "generated");
    let (_, out, _) = fixture.run("push orders hello").await;
    assert_eq!(out, "pushed to orders as message 7\nreceipt r6\n");
}

#[tokio::test(start_paused = true)]
async fn push_sends_the_record_fields() {
    let fixture = Fixture::new();
    let flags = "--null --key-base64 /w== --header b=1=2 --header a --header b= --timestamp 1970-01-02";
    assert_eq!(fixture.run(&format!("push orders {flags}")).await.0, Exit::Done);
    let pushed = fixture.server.messages()[0].clone();
    assert_eq!((pushed.null_payload, pushed.key_bytes()), (true, Some(&b"\xff"[..])));
    let headers = [("b", Some(&b"1=2"[..])), ("a", None), ("b", Some(&b""[..]))];
    assert_eq!(Vec::from_iter(pushed.all_headers()), headers);
    assert_eq!(pushed.timestamp.map(|at| at.seconds), Some(86_400));
}

#[tokio::test(start_paused = true)]
async fn push_reports_that_it_created_the_topic() {
    let fixture = Fixture::new();
    let missing = || not_stored(&not_found("there is no topic ordrs"));
    fixture.server.fail_calls([missing()]);
    let (exit, _, err) = fixture.run("push ordrs hello").await;
    assert_eq!((exit, err.as_str()), (Exit::Done, "created topic ordrs, because it did not exist\n"));
    fixture.server.fail_calls([missing()]);
    assert!(fixture.run("push ordrs hello --json").await.1.contains("\"topicCreated\":true"));
    // A message that may have been stored is not pushed again.
    fixture.server.fail_calls([not_found("the topic was deleted")]);
    assert_eq!(fixture.run("push orders hello").await.0, Exit::Failed);
    assert_eq!(fixture.server.accepted(), 2);
}

#[tokio::test(start_paused = true)]
async fn removed_datacenter_fails_at_once() {
    let fixture = Fixture::new();
    let removed = || wrong_address(reason::DRAINING, "datacenter sea has been removed");
    let router = Router::new()
        .unary(push_service::GET_RECEIPT, move |_, _| async move { Err::<GetReceiptResponse, _>(removed()) })
        .unary(push_service::PUSH, move |_, _| async move { Err::<PushResponse, _>(removed()) });
    fixture.network.listen(&fixture.server.process, "127.0.0.1:7301", router);
    let started = tokio::time::Instant::now();
    let (exit, _, err) = fixture.run("push orders hello --dc sea").await;
    assert!(exit == Exit::Failed && err.contains("has been removed"), "{exit:?} {err}");
    assert!(started.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn push_reports_duplicates() {
    let fixture = Fixture::new();
    fixture.server.script_results(vec![PushResult { duplicate: true, ..result(6) }; 2]);
    let (_, out, _) = fixture.run("push again hello --producer billing-1 --sequence 7").await;
    assert_eq!(out, "pushed to again as message 7 (a duplicate of an earlier push)\nreceipt r6\n");
    let pushed = fixture.server.messages()[0].clone();
    assert_eq!((&pushed.producer_id[..9], pushed.producer_sequence), (&b"billing-1"[..], 7));
    let (_, out, _) = fixture.run("push again hello --producer billing-1 --sequence 7 --json").await;
    assert_eq!(objects(&out)[0]["duplicate"], true);
}

#[tokio::test(start_paused = true)]
async fn push_sends_a_delay_or_a_due_time() {
    let fixture = Fixture::new();
    fixture.server.script_results(vec![PushResult { message_id: 0, ..result(6) }; 2]);
    let (_, out, _) = fixture.run("push orders hello --delay 10m").await;
    assert_eq!(out, "pushed to orders; the message gets its ID when it is due\nreceipt r6\n");
    assert_eq!(fixture.run("push orders hello --at 1970-01-02").await.0, Exit::Done);
    assert_eq!(fixture.run("push orders hello --at 1970-01-01T19:00:00.5-05:00").await.0, Exit::Done);
    for wrong in ["--at 10m", "--at 7", "--delay soon", "--delay 1s --at 1970-01-02"] {
        assert!(parse(&format!("push orders hello {wrong}")).is_err(), "{wrong}");
    }
    let due_times: Vec<_> = fixture.server.messages().iter().map(|message| message.due_ms(5)).collect();
    assert_eq!(due_times, [Some(600_005), Some(86_400_000), Some(86_400_500)]);
}

#[tokio::test(start_paused = true)]
async fn standard_input_is_one_message() {
    let fixture = Fixture::new();
    let input = |bytes: &'static [u8]| move |context: &mut Context| context.stdin = Some(Box::new(bytes));
    for (bytes, payload) in
        [(&b"x\n"[..], &b"x"[..]), (b"a\r\n", b"a"), (b"a\nb\n", b"a\nb\n"), (b"\xff\n", b"\xff\n")]
    {
        assert_eq!(fixture.run_with("push orders", input(bytes)).await.0, Exit::Done);
        assert_eq!(fixture.server.messages().last().unwrap().payload, payload);
    }
    let (exit, _, err) = fixture.run_with("push orders", input(b"")).await;
    assert!(exit == Exit::Usage && err.contains("a message is missing"), "{exit:?} {err}");
    assert_eq!(fixture.server.messages().len(), 4);
}

#[tokio::test]
async fn lines_report_results_in_order() {
    let fixture = Fixture::new();
    fixture.server.script_results([result(0), rejected(), result(2)]);
    let input =
        |context: &mut Context| context.stdin = Some(Box::new(Cursor::new(b"one\nbad\ntwo\n".to_vec())));
    let (exit, out, err) = fixture.run_with("push orders --lines --json", input).await;
    assert_eq!(exit, Exit::Failed);
    let lines = objects(&out);
    assert_eq!(json!([lines[0]["messageId"], lines[1]["line"], lines[2]["messageId"]]), json!(["1", 2, "3"]));
    assert_eq!(lines[1]["error"]["details"][0]["metadata"], json!({"stored": "no"}));
    assert_eq!(
        notes(&err),
        [
            "trunkline: line 2: messages[0].payload is bad (INVALID_ARGUMENT); not stored",
            "pushed 2 messages to orders",
            "trunkline: 1 of 3 messages failed"
        ]
    );
}

#[tokio::test]
async fn oversized_line_fails_alone() {
    let fixture = Fixture::new();
    let mut lines = b"one\n".to_vec();
    lines.resize(lines.len() + 100_000_001, b'x');
    lines.extend_from_slice(b"\ntwo\n");
    let input = |context: &mut Context| context.stdin = Some(Box::new(Cursor::new(lines)));
    let (exit, out, err) = fixture.run_with("push orders --lines", input).await;
    assert_eq!((exit, out.as_str()), (Exit::Failed, "pushed 2 messages to orders\n"));
    assert_eq!(
        err,
        "trunkline: line 2: large.payload_bytes is 100000001, at most 100000000 are allowed \
         (INVALID_ARGUMENT); not stored\ntrunkline: 1 of 3 messages failed\n"
    );
    assert_eq!(fixture.server.messages().len(), 2);
}

#[tokio::test]
async fn closed_output_neither_stops_nor_hides_pushes() {
    let fixture = Fixture::new();
    fixture.server.script_results([result(0), result(1), rejected()]);
    let prepare = |context: &mut Context| {
        context.stdin = Some(Box::new(Cursor::new(b"one\ntwo\nbad\n".to_vec())));
        context.out.set_stdout(ClosingOutput(0));
    };
    let (exit, _, err) = fixture.run_with("push orders --lines --json", prepare).await;
    assert!(exit == Exit::Failed && err.contains("1 of 3 messages failed"), "{exit:?} {err}");
}

#[tokio::test]
async fn ended_stream_names_the_first_line_that_was_not_sent() {
    let fixture = Fixture::new();
    fixture.server.end_streams_after(0, Some(invalid("topic", "is bad")));
    let input = |context: &mut Context| context.stdin = Some(Box::new(Cursor::new(b"x\n".repeat(100_000))));
    let (exit, out, err) = fixture.run_with("push orders --lines --json", input).await;
    let expected = format!("the lines from {} on were not sent", out.matches("\"line\":").count() + 1);
    assert!(exit == Exit::Failed && err.contains(&expected), "{exit:?} {err}");
}
