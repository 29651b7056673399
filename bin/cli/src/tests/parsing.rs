//! Argument parsing and help texts.

use super::*;

#[test]
fn invalid_arguments_fail_at_parsing() {
    for args in [
        "push orders hello --endpoints https://host:7101",
        "status --admin https://host:7120",
        "push orders hello --lines",
        "push orders hello --null",
        "push orders hello --key k --key-base64 aw==",
        "push orders hello --key-base64 *",
        "push orders hello --timestamp 10m",
        "topics create orders --compression brotli",
        "push orders hello --ack sometimes",
        "push orders hello --attribute novalue",
        "push orders hello --sequence 7",
        "push orders hello --producer p",
        "push orders hello --producer p --sequence 0",
        "push orders hello --producer a-name-of-too-many-bytes --sequence 1",
        "subscribe orders billing --attempts 3",
        "subscriptions update orders billing --no-dead-letter --attempts 3",
        "push orders hello --endpoints nyc",
        "pop orders",
        "pop orders billing --cert tls.crt --key tls.key",
        "pop orders billing --max 0",
        "pop orders billing --wait soon",
        "tail orders --from yesterday",
        "tail orders --last 0",
        "tail orders --until latest --follow",
        "seek orders billing",
        "seek orders billing --to soon",
        "oldest",
        "subscriptions update orders",
        "bench --size 5",
        "bench --size 2000000",
        "bench --rate 0",
        "bench --polling 10 --subscribers 1",
        "bench --polling 10 --poll-interval 0",
        "bench --poll-interval 1s",
        "topics",
        "backup create",
        "backup create --to backups --keep 0",
        "backup create --to backups --every 0s",
        "backup create --to backups --rate 0",
        "backup create --to backups --recipient age1x",
        "backup verify --from backups --all --backup 1",
        "backup restore --from backups --as copy",
        "backup prune --from backups",
        "nonsense",
    ] {
        assert_eq!(parse(args).expect_err(args).exit_code(), 2, "{args}");
    }
    for args in [
        "push orders hello --key k --attribute a=b --attribute c=d --ack everywhere --dc sea --json",
        "push orders --file /dev/null",
        "push orders --lines",
        "publish orders hello --endpoints localhost:7101",
        "bench --size 5kB",
        "bench --rate 723 --size 5kB --vary-size --topics 5000 --polling 10 --poll-interval 30s",
        "push orders hello --key k --ca ca.pem --cert tls.crt --cert-key tls.key",
        "pop orders billing --ca ca.pem --cert tls.crt --cert-key tls.key",
        "status --ca= --token admin.token",
        "pop orders billing --max 5000 --wait 200ms --no-ack",
        "tail orders --from 7 --max 3",
        "subscribe orders billing --from earliest --ack-deadline 1m",
        "topics create orders --ack ordered --label a=b",
        "topics list --prefix o",
        "subscriptions describe orders billing",
        "subscriptions update orders billing --ack-deadline 2m --json",
        "subscriptions delete orders billing",
        "seek orders billing --to 2027-01-15T08:00:00Z",
        "oldest orders billing",
        "lag orders",
        "backup create --to s3://bucket/prefix --every 24h --keep 7 --rate 50MB --json",
        "backup restore --from backups --topic orders --as copy --backup 3 --dry-run",
        "export orders --last-id 7",
        "import orders --from orders.jsonl",
        "status --admin 10.0.0.1:7120,10.0.0.2:7120 --json",
        "stop nyc-store-1",
        "bench --rate 100 --size 5000 --duration 5s --ack ordered --topics 2 --subscribers 0",
    ] {
        parse(args).expect(args);
    }
}

#[test]
fn every_help_has_an_example() {
    let mut cli = TestCli::command();
    cli.build();
    cli.clone().debug_assert();
    let usage = cli.find_subcommand_mut("push").expect("push").render_usage().to_string();
    assert!(usage.starts_with("Usage: trunkline push <TOPIC> [MESSAGE]"), "{usage}");
    let subcommands = |command: &clap::Command| {
        command.get_subcommands().filter(|nested| nested.get_name() != "help").cloned().collect::<Vec<_>>()
    };
    let mut pending = subcommands(&cli);
    while let Some(mut command) = pending.pop() {
        let name = command.get_name().to_owned();
        pending.extend(subcommands(&command));
        let help = command.render_help().to_string();
        assert!(command.has_subcommands() || help.contains("Examples:\n  "), "{name}: {help}");
    }
}
