//! Tests of the parser, the plan and the dump. A cluster's state is written as a file too.

use trunkline_api::status;
use trunkline_api::v1::{Topic, TopicOptions, TopicRestore};
use trunkline_types::access::{NamePattern, Principal};

use super::*;

const HOOK: &str = "webhook = { url = 'https://a.test/SECRET', audience = 'SECRET' }";

fn parse(text: &str) -> File {
    File::parse(text).unwrap_or_else(|mistake| panic!("{mistake:?} in {text}"))
}

/// Returns a cluster that stores exactly the entries of `text`. In their names, `SYSTEM` becomes the prefix of the probes' topics,
/// and `SHARE` that of a share group. The caller is `root`.
fn cluster(text: &str) -> State {
    let caller = Some(Principal::new("root".parse().unwrap(), false));
    let mut state = State { caller, ..State::default() };
    if text.is_empty() {
        return state;
    }
    let file = parse(text);
    let real = |name: &str| name.replace("SYSTEM", "trunkline-probe.").replace("SHARE", "share.");
    for (name, entry) in file.topics.into_iter().flatten() {
        state
            .topics
            .insert(real(&name), Topic { name: real(&name), topic_id: 1, options: Some(entry.value) });
    }
    for ((topic, consumer), entry) in file.subscriptions {
        state.subscriptions.insert((real(&topic), real(&consumer)), entry.value.normalize().unwrap());
    }
    for (principal, grant) in file.grants.into_iter().flat_map(|grants| grants.entries.into_keys()) {
        state.policy.grants.entry(principal).or_default().insert(grant);
    }
    let quotas = file.quotas.unwrap_or_default();
    state.policy.prefix_quotas =
        quotas.prefixes.into_iter().map(|(key, one)| (key, one.value.limits())).collect();
    for (name, entry) in quotas.principals {
        match name.parse() {
            Ok(name) => _ = state.policy.principal_quotas.insert(name, entry.value.limits()),
            Err(_) => state.policy.default_quota = entry.value.limits(),
        }
    }
    state
}

/// Returns the changes on one line, with a `!` for each warning, or else the mistake.
fn outcome(state: &State, file: &str, prune: bool) -> String {
    let describe = |change: &Change| {
        let text = Change { warnings: Vec::new(), ..change.clone() }.to_text(false);
        text.replace("\n  ", ": ").replace('"', "'") + &" !".repeat(change.warnings.len())
    };
    match File::parse(file).and_then(|file| Plan::new(&file, state, prune)) {
        Ok(plan) => Vec::from_iter(plan.shown().map(describe)).join("; "),
        Err(Mistake { line, problem }) => format!("line {line}: {}", problem.replace('"', "'")),
    }
}

/// An expected mistake may be only the start of the text.
#[track_caller]
fn assert_outcome(state: &str, file: &str, prune: bool, expected: &str) {
    let found = outcome(&cluster(state), file, prune);
    let is_match = found == expected || (expected.starts_with("line ") && found.starts_with(expected));
    assert!(
        is_match && !found.contains("SECRET"),
        "{state}\n->\n{file}\nfound:    {found}\nexpected: {expected}"
    );
}

fn notes(state: &str, file: &str, prune: bool) -> String {
    Plan::new(&parse(file), &cluster(state), prune).unwrap().notes.join("\n")
}

/// Returns an administrator's dump of the whole cluster.
fn whole_dump(state: &State, show_secrets: bool) -> String {
    let coverage = Coverage { scope: Scope::default(), view: Some(View::everything()), without_policy: None };
    Dump::new(state, &coverage, show_secrets).to_toml()
}

/// Returns a file whose options start at line 3.
fn topic(options: &str) -> String {
    format!("[[topics]]\nname = 't'\n{options}\n")
}

/// Returns a file whose options start at line 5.
fn subscription(options: &str) -> String {
    format!(
        "topics = [{{ name = 't' }}, {{ name = 'dead' }}]\n[[subscriptions]]\ntopic = 't'\nconsumer = 'c'\n{options}\n"
    )
}

#[test]
fn mistake_names_its_line_and_cause() {
    let grant = |rest: &str| format!("\n[[grants]]\nprincipal = 'a'\n{rest}");
    #[rustfmt::skip]
    let cases = [
        (String::new(), "line 1: the file has no topics"),
        ("# only a comment\nprefix = 'a.'".to_owned(), "line 1: the file has no topics"),
        ("\n[[Topics]]".to_owned(), "line 2: unknown key 'Topics'; did you mean topics?"),
        ("\n[topics]\nname = 't'".to_owned(), "line 2: topics must be a list; start each entry with [[topics]]"),
        ("\n\n[[topics]]\npartitions = 2".to_owned(), "line 3: the entry lacks the key name"),
        ("prefix = ''\ntopics = []".to_owned(), "line 1: prefix "),
        ("prefix = 'a.'\n[[topics]]\nname = 'b'".to_owned(), "line 3: topic b is outside the file's prefix 'a.'"),
        ("[[topics]]\nname = 'trunkline-backups'".to_owned(), "line 2: topic trunkline-backups belongs to Trunkline"),
        ("topics = []\n[[topics]]".to_owned(), "line 2: invalid TOML: duplicate key 'topics'; write either topics = [...] or"),
        (topic("partitions = 1\npartitions = 2"), "line 4: invalid TOML: duplicate key 'partitions'"),
        (subscription(&format!("{HOOK}\n{HOOK}")), "line 6: invalid TOML: duplicate key 'webhook'"),
        (subscription("dead-letter.topic = 'deda'"), "line 5: the dead-letter topic deda is neither in the file nor in the cluster; did you mean dead?"),
        (subscription("dead-letter.topic = 't'"), "line 5: dead-letter.topic is t, the subscription's own topic"),
        (grant("permissions = ['mange']"), "line 4: unknown permission 'mange'; did you mean manage?"),
        (topic("") + &topic(""), "line 4: topic t is already defined at line 1"),
        (topic("retention_age = '1d'"), "line 3: unknown key 'retention_age'; did you mean retention-age?"),
        (topic("partitions-added = true"), "line 3: unknown key 'partitions-added'"),
        (topic("grants = []"), "line 3: unknown key 'grants'; to apply it to the file, move it above"),
        (topic("retention-age = 30"), "line 3: retention-age must be a duration such as '30s' or '7d': needs a unit"),
        (topic("\r\nretention-age = '1ms'\r\n"), "line 4: retention-age is 0.001 s, from 1 s"),
        (topic("retention-bytes = 'much'"), "line 3: retention-bytes must be a number of bytes"),
        (topic("partitions = -1"), "line 3: partitions must be a whole number"),
        (topic("partitions = 4294967296"), "line 3: partitions is too large"),
        (topic("compression = 'rar'"), "line 3: compression must be one of "),
        (topic("labels = { tier = 1 }"), "line 3: labels.tier must be text in quotes"),
        (topic("partitions-lost-below.a = 1"), "line 3: partitions-lost-below.a must have a number"),
        (topic("labels.a.b = 'c'"), "line 3: labels.a is a table; put a name with dots in quotes"),
        (subscription("webhook.url = 'https://a.test/SECRET"), "line 5: invalid TOML: "),
        (subscription("webhook.url = 'ftp://a.test/SECRET'"), "line 5: webhook.url must start with https://"),
        (subscription("dead-letter.topic = 'dead'\ndead-letter.attempts = 1001"), "line 6: dead-letter.attempts is 1001"),
        (subscription("filter = 'attributes.a = b'"), "line 5: filter has a syntax error at column 16"),
        (subscription("start = '2h'"), "line 5: start must be earliest, latest"),
        (subscription("start = 7"), "line 5: start is a message ID, but topic t is new"),
        (subscription("").replace("'c'", "'share.c'"), "line 2: consumer share.c is a share group"),
        (subscription("").replace("topic = 't'", "topic = 'Dead'"), "line 2: topic Dead is neither in the file nor in the cluster; did you mean dead?"),
        (grant("permissions = ['write']"), "line 4: unknown permission 'write'; the permissions are push, "),
        (grant("permissions = []\nall = true"), "line 2: the grant needs a list"),
        (grant("permissions = ['push']"), "line 2: the permission push needs exactly one of prefix, name and all"),
        (grant("permissions = ['push']\nprefix = ''"), "line 5: prefix "),
        (grant("permissions = ['admin']\nprefix = 'a'"), "line 2: the permission admin applies to the whole cluster"),
        (format!("prefix = 'a.'{}", grant("permissions = ['admin']")), "line 2: the grant is outside the file's prefix"),
        ("[[quotas]]\ntopics = 1".to_owned(), "line 1: a quota needs exactly one of"),
        ("[[quotas]]\nprefix = 'a'".to_owned(), "line 1: the quota has no limit"),
        ("[[quotas]]\nprefix = 'a'\nstreams = 1".to_owned(), "line 3: unknown key 'streams'"),
        ("[[quotas]]\nprefix = 'a'\nstored-bytes = 5".to_owned(), "line 3: stored-bytes must be from 1 MiB"),
        ("[[quotas]]\ndefault = true\nmessages-per-second = 0".to_owned(), "line 3: messages-per-second must not be 0"),
    ];
    for (file, expected) in cases {
        assert_outcome("", &file, false, expected);
    }
}

#[test]
fn topics_change_only_in_their_effect() {
    #[rustfmt::skip]
    let cases = [
        ("", "partitions = 1\nretention-age = '100d'\ndefault-ack-level = 'LOCAL'\ncompression = 'none'", ""),
        ("partitions = 1\ncleanup-policy = 'delete'\nmessage-bytes-max = '100MB'", "", ""),
        ("cleanup-policy = 'compact'\nretain-forever = true", "cleanup-policy = 'Compact'", ""),
        ("cleanup-policy = 'compact-and-delete'", "cleanup-policy = 'compact,delete'", ""),
        ("labels.'pubsub/a' = 'b'\nkafka-settings.'replication.factor' = '3'", "", ""),
        ("retention-age = '36h'\nretention-bytes = 1048576", "retention-age = '1day 12h'\nretention-bytes = '1MiB'", ""),
        ("labels = { a = '1', b = '2' }", "labels.b = '3'", "update topic t: labels.a is removed (was '1'): labels.b = '3' (was '2')"),
        ("retention-age = '7d'", "", "update topic t: retention-age = '100d' (was '7d')"),
        ("", "local-retention-age = '1d'\nkeep-local = false", ""),
        ("local-retention-age = '1h'", "", "update topic t: local-retention-age = '1d' (was '1h')"),
        ("", "local-retention-bytes = '1GiB'\nkeep-local = true", "update topic t: keep-local = true: local-retention-bytes = '1GiB'"),
        ("partitions = 2", "partitions = 3", "update topic t: partitions = 3 (was 2)"),
        ("partitions = 3", "partitions = 2", "line 3: partitions is 2, but the topic has 3"),
        ("partitions = 3", "", "line 1: partitions is 1, but the topic has 3"),
        ("", "default-ttl = '1h'", "update topic t: default-ttl = '1h' !"),
        ("default-ttl = '1h'", "default-ttl = '1m'", "update topic t: default-ttl = '1m' (was '1h') !"),
        ("default-ttl = '1h'", "default-ttl = '2h'", "update topic t: default-ttl = '2h' (was '1h')"),
        ("default-ack-level = 'ordered'", "", "update topic t: default-ack-level = 'local' (was 'ordered') !"),
        ("", "kafka-local-acks = true", "update topic t: kafka-local-acks = true !"),
        ("retain-until-acknowledged = '200d'", "retain-until-acknowledged = '200d'\nretain-within-limits = true", "update topic t: retain-within-limits = true !"),
        ("cleanup-policy = 'compact,delete'", "cleanup-policy = 'compact,delete'\ntombstone-retention = '1h'", "update topic t: tombstone-retention = '1h' (was '1d') !"),
    ];
    for (old, new, expected) in cases {
        assert_outcome(&topic(old), &topic(new), true, expected);
    }
}

#[test]
fn update_mask_has_the_options_whose_defaults_change() {
    let file = parse(&topic(
        "cleanup-policy = 'compact,delete'\ndefault-ack-level = 'local'\nretention-age = '100d'",
    ));
    let plan = Plan::new(&file, &cluster(&topic("")), false).unwrap();
    let Action::UpdateTopic(_, update) = &plan.changes[0].action else { panic!("{plan:?}") };
    let has = |path: &str| update.paths.iter().any(|one| one == path);
    assert_eq!(["cleanup_policy", "default_ack_level", "retention_age"].map(has), [true, true, false]);
}

#[test]
fn quota_sets_the_defaults_of_topics() {
    let quota = "quotas = [{ prefix = 't', retention-age = '7d', retention-bytes = '4MiB' }]\n";
    let (limited, low) =
        ("retention-age = '7d'\nretention-bytes = '4MiB'", "retention-age = '1d'\nretention-bytes = '4MiB'");
    #[rustfmt::skip]
    let cases = [
        (Some(limited), "", ""),
        (Some(""), "", ""),
        (Some(""), "retention-age = '100d'\nlabels.a = 'b'", "update topic t: labels.a = 'b'"),
        (Some(low), "", "update topic t: retention-age = '7d' (was '1d')"),
        (Some(limited), "retention-age = '8d'", "line 3: retention-age is 8 days, but the quota of prefix 't' allows"),
        (Some(limited), "retention-bytes = 0", "line 3: retention-bytes is 0, but a quota limits it"),
        (None, "partitions = 2", "create topic t: partitions = 2: retention-age = '7d': retention-bytes = '2MiB'"),
        (None, "retain-forever = true\nretention-bytes = '1MiB'", "line 3: retain-forever is set, but the quota"),
    ];
    for (old, new, expected) in cases {
        assert_outcome(
            &format!("{quota}{}", old.map(topic).unwrap_or_default()),
            &topic(new),
            false,
            expected,
        );
    }
    let file = format!("quotas = [{{ prefix = 't', topics = 9, retention-age = '7d' }}]\n{}", topic(""));
    let old = "quotas = [{ prefix = 't', topics = 1 }]";
    let expected = "create topic t: retention-age = '7d'; \
                    set the quota of the topics that start with 't': retention-age = '7d': topics = 9 (was 1)";
    assert_outcome(old, &file, false, expected);
    // The limit that rises must be in effect before the topic is created.
    let first = Plan::new(&parse(&file), &cluster(old), false).unwrap().changes.remove(0);
    assert!(
        first.is_preparation && first.to_text(false).ends_with("\"t\"\n  topics = 9 (was 1)"),
        "{first:?}"
    );
}

#[test]
fn subscriptions_change_only_in_their_effect() {
    let hidden = "webhook = { url = 'https://a.test/<hidden>', audience = '<hidden>' }";
    #[rustfmt::skip]
    let cases = [
        ("", "ack-deadline = '30s'\nack-mode = 'ON_NEXT_POP'\nstart = 'Latest'\nretry = { min = 0 }", ""),
        ("start = 'earliest'\nlabels.'pubsub/a' = 'b'", "", ""),
        ("start = 2027-01-15T08:00:00Z", "start = '2027-01-15T09:00:00+01:00'", ""),
        ("principals = ['b', 'a']", "principals = ['a', 'b', 'a']", ""),
        ("start = 'earliest'", "start = 'latest'", "line 5: start cannot be changed, and is 'earliest' in the cluster"),
        ("key-delivery = 'unordered'", "", "line 2: key-delivery cannot be changed, and is 'unordered' in the cluster"),
        ("ack-deadline = '2m'", "", "ack-deadline = '30s' (was '2m')"),
        ("filter = 'attributes:a'", "", "filter is removed (was 'attributes:a')"),
        ("", "filter = 'attributes:a'", "filter = 'attributes:a' !"),
        ("", "ack-mode = 'immediate'", "ack-mode = 'immediate' (was 'on-next-pop') !"),
        ("", "delete-after-idle = '1d'", "delete-after-idle = '1d' !"),
        ("", "dead-letter.topic = 'dead'", "dead-letter.attempts = 5: dead-letter.topic = 'dead'"),
        ("", "dead-letter.discard = true", "dead-letter.attempts = 5: dead-letter.discard = true !"),
        ("dead-letter = { topic = 'dead', ttl-expired = true }", "dead-letter.topic = 'dead'", "dead-letter.ttl-expired is removed (was true) !"),
        ("", "principals = ['a']", "principals = ['a']"),
        ("principals = ['a']", "", "principals is removed (was ['a']) !"),
        (HOOK, hidden, ""),
        (HOOK, &HOOK.replace("/SECRET", "/SECRET2"), "webhook.url changes in its hidden part"),
        (HOOK, &hidden.replace("a.test", "b.test"), "line 5: webhook.url has <hidden>, but the cluster has no such"),
        (HOOK, &hidden.replace("a.test/<hidden>", "b.test"), "line 5: webhook.audience has <hidden>"),
        ("", hidden, "line 5: webhook.url has <hidden>"),
        ("", HOOK, "webhook.audience = '<hidden>': webhook.concurrency-max = 16: webhook.format = 'raw': webhook.url = 'https://a.test/<hidden>' !"),
    ];
    for (old, new, expected) in cases {
        let is_update = !(expected.is_empty() || expected.starts_with("line "));
        let title = if is_update { "update subscription c of t: " } else { "" };
        assert_outcome(&subscription(old), &subscription(new), true, &format!("{title}{expected}"));
    }
}

#[test]
fn dead_letter_topic_cannot_be_compacted() {
    let plain = subscription("dead-letter.topic = 'dead'");
    let compacted = plain.replace("name = 'dead'", "name = 'dead', cleanup-policy = 'compact,delete'");
    assert_outcome(&plain, &compacted, false, "line 5: the file makes the dead-letter topic dead compacted");
    let without_policy = compacted.replace("dead-letter.topic = 'dead'", "");
    assert_outcome(&without_policy, &compacted, false, "line 5: the dead-letter topic dead is compacted");
    assert_outcome(&compacted, &compacted, false, "");
}

#[test]
fn hidden_secrets_keep_their_values_in_an_update() {
    let file = subscription(
        "webhook = { url = 'https://a.test/<hidden>', audience = '<hidden>', concurrency-max = 2 }",
    );
    let plan = Plan::new(&parse(&file), &cluster(&subscription(HOOK)), false).unwrap();
    let Action::UpdateSubscription(_, options, paths) = &plan.changes[0].action else { panic!("{plan:?}") };
    assert_eq!(paths, &["webhook.concurrency_max"]);
    assert_eq!(options.webhook.as_ref().unwrap().url, "https://a.test/SECRET");
}

/// Returns a file with these topics, and with subscriptions that are written as `TOPIC/CONSUMER` or `TOPIC/CONSUMER>DEAD`.
fn named(names: &str) -> String {
    let entry = |name: &str| match name.split(['/', '>']).collect::<Vec<_>>()[..] {
        [topic, consumer, ref dead @ ..] => {
            let dead = dead.first().map(|dead| format!("dead-letter.topic = '{dead}'\n")).unwrap_or_default();
            format!("[[subscriptions]]\ntopic = '{topic}'\nconsumer = '{consumer}'\n{dead}")
        }
        _ => format!("[[topics]]\nname = '{name}'\n"),
    };
    names.split_whitespace().map(entry).collect()
}

#[test]
fn prune_deletes_only_what_the_file_owns_and_nothing_needs() {
    #[rustfmt::skip]
    let cases = [
        ("a1 a2 a1/c a2/c b b/c", "a1", "delete subscription c of a1 !; delete topic a2 !"),
        ("a1 a1/SHARE1 a2 a2/SHARE1", "a1", ""),
        ("a1 a2 a3 b b/c>a2 a2/c>a3", "a1", ""),
        ("a1 a2 a3 a2/c>a3", "a1", "delete topic a2 !; delete topic a3 !"),
        ("a1 a2 a1/c>a2", "a1 a1/c>a2", ""),
        ("a1 a2 a2/c a2/other", "a1 a2/c", ""),
        ("a1 a2 a1/c a1/other", "a1/c", ""),
        ("a1 a1/@g", "a2 a2/@g", "delete subscription @g of a1 !; create topic a2; create subscription @g of a2; delete topic a1 !"),
        ("b b/@g", "a2 a2/@g", "line 4: the global name @g belongs to a subscription of b"),
        ("", "a1 a2 a1/@g a2/@g", "line 9: the global name @g is already used at line 6"),
        ("", "a1 a1/c>b", "line 7: the dead-letter topic b is neither in the file nor in the cluster; it is outside"),
        ("", "a11 a11/c>a12", "line 7: the dead-letter topic a12 is neither in the file nor in the cluster; add it to"),
        ("b", "a1/c>b a1", "create topic a1; create subscription c of a1: dead-letter.attempts = 5: dead-letter.topic = 'b'"),
    ];
    for (state, file, expected) in cases {
        assert_outcome(&named(state), &format!("prefix = 'a'\n{}", named(file)), true, expected);
    }
    assert_outcome(&named("a b a/c"), &named("a"), false, "");
    assert_outcome(&named("a SYSTEM1 SYSTEM1/c"), "topics = []", true, "delete topic a !");
    assert_outcome(&named("a"), "grants = []", true, "");
}

#[test]
fn unfinished_restore_is_left_alone() {
    let mut state = cluster(&topic(""));
    let options = TopicOptions { restore: Some(TopicRestore::default()), ..TopicOptions::default() };
    state.topics.get_mut("t").unwrap().options = Some(options);
    assert_eq!(outcome(&state, "topics = []", true), "");
    assert!(outcome(&state, &topic(""), true).starts_with("line 1: the restore of topic t is unfinished"));
    let dumped = whole_dump(&state, false);
    assert!(dumped.starts_with("# Topic t is left out") && dumped.ends_with("topics = []\n"), "{dumped}");
}

#[test]
fn grants_and_quotas_match_within_the_prefix() {
    let root = "{ principal = 'root', permissions = ['admin'] }";
    let state = format!(
        "grants = [{root}, {{ principal = 'p', permissions = ['push', 'consume'], prefix = 'a.' }}]
         quotas = [{{ default = true, streams = 1 }}, {{ prefix = 'a.', topics = 1 }}]"
    );
    #[rustfmt::skip]
    let cases = [
        ("topics = []", ""),
        ("prefix = 'b.'\ngrants = []\nquotas = []", ""),
        ("prefix = 'a.'\ngrants = [{ principal = 'p', permissions = ['Push'], prefix = 'a.' }]", "revoke consume on the topics that start with 'a.' from p"),
        ("prefix = 'a.'\ngrants = [{ principal = 'p', permissions = ['push'], name = 'a.b' }]", "grant push on the topic 'a.b' to p; revoke push, consume on the topics that start with 'a.' from p"),
        (&format!("grants = [{root}]"), "revoke push, consume on the topics that start with 'a.' from p !"),
        ("\ngrants = []", "line 2: these grants would take the admin permission from you, root"),
        ("prefix = 'a.'\nquotas = []", "delete the quota of the topics that start with 'a.': topics is removed (was 1)"),
        ("quotas = [{ principal = 'p' }, { prefix = 'a.', topics = 1 }]", "delete the default quota: streams is removed (was 1); set the quota of p"),
    ];
    for (file, expected) in cases {
        assert_outcome(&state, file, false, expected);
    }
}

#[test]
fn file_that_may_have_lost_its_prefix_asks_before_it_removes_anything_outside() {
    let grant = |name: &str| format!("{{ principal = 'p', permissions = ['push'], name = '{name}' }}");
    let file = |names: &str, quotas: &str| {
        let grants = Vec::from_iter(names.split_whitespace().map(grant)).join(", ");
        let quotas = quotas.split_whitespace().map(|name| match name {
            "default" => "{ default = true, streams = 1 }".to_owned(),
            prefix => format!("{{ prefix = '{prefix}', topics = 1 }}"),
        });
        format!("grants = [{grants}]\nquotas = [{}]", Vec::from_iter(quotas).join(", "))
    };
    // The grants and quotas before and after, and whether each removal needs a confirmation.
    #[rustfmt::skip]
    let cases: [(_, _, &[bool]); 8] = [
        (("a.x b.x", "a. b. default"), ("a.x", "a."), &[true, true, true]),
        (("o.a.x o.b.x", ""), ("o.a.x", ""), &[true]),
        (("", "a."), ("", ""), &[true]),
        (("a.x a.y", "a."), ("a.x", ""), &[false, false]),
        (("a.b.x", "a."), ("a.b.x", ""), &[false]),
        (("a.x b.x c.x", "c. default"), ("a.x b.x", ""), &[false, false, false]),
        (("a.x b.x", "default"), ("a.x", "default"), &[false]),
        (("a.x", "b."), ("a.x", "b."), &[]),
    ];
    for (old, new, expected) in cases {
        let plan = Plan::new(&parse(&file(new.0, new.1)), &cluster(&file(old.0, old.1)), false).unwrap();
        let asks = Vec::from_iter(plan.shown().map(|change| !change.warnings.is_empty()));
        assert_eq!(asks, expected, "{old:?} -> {new:?}");
    }
}

#[test]
fn likely_surprises_get_a_note() {
    let grant = |permission: &str, name: &str| {
        format!("\ngrants = [{{ principal = 'p', permissions = ['{permission}'], name = '{name}' }}]\n")
    };
    let typo = "warning: the grant at line 2 names topic ordrs, which does not exist; did you mean orders?";
    assert_eq!(notes(&named("orders"), &grant("push", "ordrs"), false), typo);
    assert_eq!(notes("", &(grant("push", "ordrs") + &named("orders")), false), typo);
    for (permission, name) in [("push", "orders"), ("push", "invoices"), ("group", "ordrs")] {
        assert_eq!(notes(&named("orders order"), &grant(permission, name), false), "");
    }
    assert!(notes("", "topics = []", true).starts_with("warning: the file has no prefix"));
    assert_eq!([notes("", "topics = []", false), notes("", "prefix = 'a'\ntopics = []", true)], ["", ""]);
    let filtered = subscription("filter = 'attributes:a'");
    assert!(notes(&filtered, &subscription(""), false).contains("applies only to new messages"));
    assert_eq!(notes("", &filtered, false), "");
}

#[test]
fn only_an_error_that_can_pass_is_worth_another_run() {
    let outdated = status::failed_precondition(status::reason::POLICY_CHANGED, "");
    for error in [Status::unavailable(""), Status::already_exists(""), outdated] {
        assert!(execute::can_pass(&error), "{error}");
    }
    for error in
        [Status::permission_denied(""), Status::failed_precondition(""), Status::resource_exhausted("")]
    {
        assert!(!execute::can_pass(&error), "{error}");
    }
}

#[test]
fn dump_records_its_scope() {
    // A name that starts with = is exact, and * is every name.
    let patterns = |names: &str| {
        let pattern =
            |name: &str| NamePattern { prefix: name.replace(['=', '*'], ""), exact: name.starts_with('=') };
        names.split_whitespace().map(pattern).collect()
    };
    // The flag --prefix, the visible topics and subscriptions, the file's prefix, and its first comment.
    #[rustfmt::skip]
    let cases = [
        ("", Some(("a.", "a.")), "a.", "Grants and quotas are left out, because of a test."),
        ("a", Some(("a. b.", "a. b.")), "a.", "Grants and"),
        ("a.x", Some(("a.", "a.")), "a.x", "Grants and"),
        ("", Some(("*", "*")), "", "Grants and"),
        ("", Some(("a. =b", "a. =b")), "", "This dump covers only the topics that start with 'a.' and the topic 'b', "),
        ("", Some(("=b", "=b")), "", "This dump covers only the topic 'b', "),
        ("b.", Some(("a.", "a.")), "b.", "This dump covers no topic, "),
        ("", Some(("a.", "a.x")), "a.", "This dump has the subscriptions of only the topics that start with 'a.x', "),
        ("a.x", Some(("a.", "")), "a.x", "This dump has the subscriptions of no topic, "),
        ("", None, "", "This dump has only the topics and subscriptions that its author may see"),
    ];
    for (flag, view, prefix, comment) in cases {
        let view = view.map(|(topics, subscriptions)| View {
            topics: patterns(topics),
            subscriptions: patterns(subscriptions),
        });
        let coverage = Coverage {
            scope: Scope::new(flag.parse().ok()),
            view,
            without_policy: Some("of a test".to_owned()),
        };
        let text = Dump::new(&State::default(), &coverage, false).to_toml();
        assert!(text.replace('"', "'").starts_with(&format!("# {comment}")), "{coverage:?}\n{text}");
        assert_eq!(
            (parse(&text).scope.prefix(), text.contains("has no prefix")),
            (prefix, prefix.is_empty())
        );
    }
}

#[test]
fn missing_permission_names_its_line() {
    let (existing, dead_letter) = (subscription(""), subscription("dead-letter.topic = 'dead'"));
    let (topics, filter) =
        ("topics = [{ name = 't' }, { name = 'dead' }]", "filter = 'attributes.a = \"b\"'");
    #[rustfmt::skip]
    let cases = [
        ("'consume'", "", topic(""), "f, line 1: cannot create topic t: root lacks the create permission on t"),
        ("'create'", "", topic(""), ""),
        ("'create'", topics, topic(""), "cannot delete topic dead: root lacks the manage permission on dead"),
        ("'manage'", topics, subscription(""), "the consume permission on t"),
        ("'consume'", topics, subscription(""), "the manage permission on t"),
        ("'consume'", topics, subscription("principals = ['root']"), ""),
        ("'consume', 'manage'", topics, dead_letter.clone(), "the push permission on dead"),
        ("'consume', 'manage'", existing.as_str(), dead_letter.clone(), "the push permission on dead"),
        ("'manage'", dead_letter.as_str(), subscription(""), ""),
        ("'manage'", existing.as_str(), subscription(filter), "the consume permission on t"),
        ("'manage'", "", "quotas = [{ prefix = 'a', topics = 1 }]".to_owned(), "the admin permission on the cluster"),
    ];
    for (granted, state, file, expected) in cases {
        let grants = format!("grants = [{{ principal = 'root', permissions = [{granted}], all = true }}]");
        let State { caller: principal, policy, .. } = cluster(&grants);
        let plan = Plan::new(&parse(&file), &cluster(state), true).unwrap();
        let denial = Permissions { principal, policy }.first_denial(&plan.changes, "f").unwrap_or_default();
        assert!(denial.ends_with(expected) && denial.is_empty() == expected.is_empty(), "{file}\n{denial}");
    }
}

#[test]
fn admin_permission_may_move_to_an_identity_group_of_the_caller() {
    let mut state = cluster("grants = [{ principal = 'root', permissions = ['admin'] }]");
    state.caller = state.caller.map(|root| root.with_identity_groups(["group:a:b".parse().unwrap()].into()));
    assert_eq!(
        outcome(&state, "grants = [{ principal = 'group:a:b', permissions = ['admin'] }]", false),
        "grant admin on the cluster to group:a:b; revoke admin on the cluster from root !"
    );
}

const DUMPED: &str = r#"# This file has no prefix, so applying it affects the whole cluster.

grants = [
  { principal = "p", permissions = ["push", "group"], all = true },
  { principal = "p", permissions = ["consume"], name = "t" },
  { principal = "root", permissions = ["admin"] },
]

quotas = [
  { default = true, bytes-per-second = "1MiB" },
  { principal = "p", transaction-timeout = "90s" },
  { all-topics = true, topics = 0, retention-age = "7d", retention-bytes = "1GiB" },
]

[[topics]]
name = "t"
retention-age = "100d"
retention-bytes = 0

[[subscriptions]]
topic = "t"
consumer = "c"
start = "earliest"
webhook = { audience = "SECRET", concurrency-max = 16, format = "raw", url = "https://a.test/SECRET" }
"#;

#[test]
fn dump_changes_nothing_and_reproduces_a_topic_that_is_older_than_its_quota() {
    let state = cluster(&DUMPED.replace("retention-age = \"100d\"\n", ""));
    let [hidden, shown] = [false, true].map(|show| whole_dump(&state, show));
    assert_eq!((shown.as_str(), hidden.as_str()), (DUMPED, DUMPED.replace("SECRET", "<hidden>").as_str()));
    assert_eq!([&hidden, &shown].map(|file| outcome(&state, file, true)), ["", ""]);
    assert!(outcome(&cluster(""), DUMPED, false).contains("create topic t: retention-age = '100d'; "));
}

#[test]
fn no_truncation_of_a_dump_revokes_or_deletes_anything() {
    let state = cluster(DUMPED);
    for end in 0..DUMPED.len() {
        let found = outcome(&state, &DUMPED[..end], false);
        assert!(!found.contains("revoke") && !found.contains("delete"), "{end}: {found}");
    }
}

#[test]
fn many_subscriptions_are_compared_and_dumped() {
    let names = (0..5_000).map(|topic| {
        format!("t{topic} ") + &String::from_iter((0..10).map(|one| format!("t{topic}/c{one} ")))
    });
    let state = cluster(&named(&String::from_iter(names)));
    let file = parse(&whole_dump(&state, false));
    let changes = |file: &File, state: &State| Plan::new(file, state, true).unwrap().changes.len();
    assert_eq!([changes(&file, &state), changes(&parse("topics = []"), &state)], [0, 5_000]);
}
