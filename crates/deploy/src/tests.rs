//! The rules of descriptions and of repeated runs. tests/deploy/manifests checks the files with the programs that read them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use tempfile::TempDir;
use trunkline_auth::issue::{Directory, LEAF_TTL};
use trunkline_cli::MapFile;

use super::*;

const EXAMPLE: &str = include_str!("../../../deploy/cluster.example.toml");
const SMALL: &str = r#"name = "prod"

[[datacenters]]
name = "fra"
round-trip-ms = { ams = 8 }
machine = "10.1.0.1"

[[datacenters]]
name = "ams"
machine = "10.2.0.1"
"#;

fn parse(text: &str) -> Deployment {
    Deployment::parse(text, |_, _| Ok(())).unwrap()
}

/// Returns the names of the changed machines.
fn write(text: &str, directory: &TempDir) -> Vec<String> {
    parse(text).write(directory.path()).unwrap().changed_machines.into_iter().collect()
}

fn read(directory: &TempDir, name: &str) -> String {
    fs::read_to_string(directory.path().join(name)).unwrap()
}

fn list(directory: &TempDir, name: &str) -> Vec<String> {
    let entries = fs::read_dir(directory.path().join(name)).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn mistakes_name_their_line_and_cause() {
    let top = |line: &str| SMALL.replacen("\n\n", &format!("\n{line}\n"), 1);
    let last = |lines: &str| format!("{SMALL}{lines}\n");
    for (text, line, cause) in [
        (top("bucket = 4"), 2, "unknown key `bucket`"),
        (top("buckets = \"4096\""), 2, "buckets must be a whole number"),
        (top("store-workers = 300"), 2, "store-workers must be a whole number from 0 to 255"),
        (top("kafka = \"yes\""), 2, "kafka must be true or false"),
        (top("listen = \"localhost\""), 2, "listen: \"localhost\" is not an IP address"),
        (top("memory-limits.push = true"), 2, "memory-limits.push must be a size"),
        (top("memory-limits.push = \"x\""), 2, "memory-limits.push must be a size"),
        (top("listen = 1"), 2, "listen must be text in quotes"),
        (top("platform = 1"), 2, "platform must be text in quotes"),
        ("name = \"a\"\ndatacenters = [\"fra\"]".to_owned(), 2, "each datacenter must be a table"),
        ("name = \"a\"\n[datacenters]".to_owned(), 2, "datacenters must be a list"),
        (SMALL.replace("name = \"ams\"", ""), 8, "the key `name` is missing"),
        (SMALL.replace("= 8", "= \"72ms\""), 5, "round-trip-ms.ams: \"72ms\" is not a round-trip time"),
        (SMALL.replace("= 8", "= -0.5"), 5, "round-trip-ms.ams: -0.5 is not"),
        (SMALL.replace("= 8", "= nan"), 5, "round-trip-ms.ams: nan is not"),
        (SMALL.replace("{ ams = 8 }", "8"), 5, "round-trip-ms must be a table"),
        (SMALL.replace("\"ams\"", "\"fra\""), 9, "the datacenter fra is listed twice"),
        (SMALL[..SMALL.rfind("[[").unwrap()].to_owned(), 5, "the file has no datacenter other than fra"),
        (
            SMALL.replace("prod", "<name>").replace("10.1.0.1", "<address>"),
            1,
            "name: \"<name>\" is a placeholder",
        ),
        (SMALL.replace("fra", "DC1").replace("10.1.0.1", "<address>"), 4, "name: \"DC1\" is a placeholder"),
        (
            last("stores.z = \"<address>\"\nstores.a = \"<address>\""),
            11,
            "stores.z: \"<address>\" is a placeholder",
        ),
        (last("stores.a = \"a b\""), 11, "stores.a: the host \"a b\""),
        (top("archive = \"s3://a?secret=b\""), 2, "archive: the option \"secret\" is unknown"),
        (top("archive = \"s3://a?credentials=b\""), 2, "set `archive-credentials`"),
        (top("archive = \"archive\""), 2, "absolute, or next to the data directories"),
        (top("archive = \"/a b\""), 2, "only letters, digits"),
        (top("archive = \"../fra\""), 2, "the data directory of a process"),
        (top("archive = \"/a\"\nplatform = \"compose\""), 2, "containers share no directory"),
        (top("archive-credentials = \"a\""), 2, "needs a location"),
        (last("archive = \"s3://a\""), 3, "fra needs `archive`"),
        (top("buckets = 100"), 2, "a power of two"),
        (top("platform = \"Systemd\""), 2, "expected one of `systemd`"),
        (top("image = \"a\""), 2, "image needs the platform compose"),
        (top("replicas-per-datacenter = 2"), 2, "fra has fewer than 2 stores"),
        (top("voters-per-datacenter = 0"), 2, "must be from 1"),
        (top("platform = \"kubernetes\""), 6, "machine needs the platform systemd or manual or compose"),
        (top("platform = \"compose\"\nimage = \"a b\""), 3, "the name of an image"),
        (top("platform = \"compose\"").replace("10.2.0.1", "ams.example"), 10, "needs an IPv4 address"),
        (SMALL.replace("\"prod\"", "\"../prod\""), 1, "lower-case letters"),
        (SMALL.replace("\"ams\"", "\"AMS\""), 9, "lower-case letters"),
        (SMALL.replace("ams = 8", "amz = 8"), 5, "\"amz\" is not one of the other datacenters (ams)"),
        (SMALL.replace("ams = 8", ""), 5, "no round-trip-ms between \"fra\" and \"ams\""),
        (SMALL.replace("10.2.0.1", "10.2.0.1:7101"), 10, "without a port"),
        (SMALL.replace("10.2.0.1", "0.0.0.0"), 10, "others can connect to"),
        (SMALL.replace("10.2.0.1", "10.1.0.1"), 10, "the port 7101 of 10.1.0.1, which fra already uses"),
        (
            SMALL.replace("machine = \"10.2.0.1\"", "stores.a = \"10.2.0.1\""),
            8,
            "ams needs a `machine`, or both",
        ),
        (last("stores.fra = \"10.2.0.2\""), 11, "\"fra\" is already used in fra"),
        (last("base-port = 65530"), 11, "must be from 1024 to 65511"),
        (last("[[datacenters]]\nname = \"ams\""), 12, "listed twice"),
        (last("[config.listen]\nadmin = \"0.0.0.0:1\""), 12, "listen.admin cannot be set here"),
    ] {
        for text in [text.replace('\n', "\r\n"), text] {
            let problem = Deployment::parse(&text, |_, _| Ok(())).unwrap_err();
            assert!(problem.to_string().contains(cause), "{cause}: {problem}");
            assert_eq!(problem.line(&text), line, "{problem}");
        }
    }
}

#[test]
fn error_names_the_file_and_the_line() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("cluster.toml");
    fs::write(&path, format!("{SMALL}[config.clients]\ncalls-max = \"a\"")).unwrap();
    let objection = "invalid type: found string \"a\", expected usize for key \"clients.calls-max\"";
    let check = |config: &str, _: &[Role]| {
        if config.contains("calls-max") { Err(objection.to_owned()) } else { Ok(()) }
    };
    let error = Deployment::read(&path, check).unwrap_err().to_string();
    let expected =
        "cluster.toml, line 12: config.clients.calls-max must be a whole number that is not negative";
    assert!(error.ends_with(expected), "{error}");
}

#[test]
fn fraction_of_a_round_trip_is_rounded_up() {
    for (written, millis) in [("7.5", 8), ("0.042", 1), ("7.0", 7), ("7", 7)] {
        let map = parse(&SMALL.replace("= 8", &format!("= {written}"))).cluster.map;
        assert_eq!(Vec::from_iter(map.datacenters[0].round_trip_ms.values()), [&millis], "{written}");
    }
}

#[test]
fn change_of_a_fixed_number_is_reported() {
    let directory = TempDir::new().unwrap();
    for (numbers, expected) in [
        ("buckets = 1024", ""),
        ("ordering-groups = 2\nstore-workers = 1", "buckets 1024 4096"),
        (
            "ordering-groups = 4\nposition-groups = 1\nstore-workers = 2",
            "ordering-groups 2 4, position-groups 2 1, store-workers 1 2",
        ),
        ("", ""),
    ] {
        let changes = parse(&format!("{numbers}\n{SMALL}")).write(directory.path()).unwrap();
        let changed = changes.changed_fixed_numbers.iter();
        let changed =
            changed.map(|FixedNumber { key, previous, current }| format!("{key} {previous} {current}"));
        assert_eq!(Vec::from_iter(changed).join(", "), expected);
    }
}

#[test]
fn rejected_setting_is_located() {
    let text = format!(
        "{SMALL}[config.pop]\nidle-timeout = \"1s\"\nunknown = 1\n[role-config.push.clients]\ncalls-max = 0\n"
    );
    for (rejected, line) in [("idle-timeout", 12), ("unknown", 13), ("[clients]", 14), ("calls-max", 15)] {
        let check = |config: &str, _: &[Role]| {
            if config.contains(rejected) { Err("idle-timeout and calls-max".to_owned()) } else { Ok(()) }
        };
        assert_eq!(Deployment::parse(&text, check).unwrap_err().line(&text), line, "{rejected}");
    }
}

#[test]
fn machines_get_only_their_own_keys() {
    let directory = TempDir::new().unwrap();
    assert_eq!(write(EXAMPLE, &directory).len(), 15);
    let holders = |machine: &str| list(&directory, &format!("machines/{machine}/certs"));
    assert_eq!(holders("fra-frontend-1"), ["message-id", "probe", "push-pop", "subscription-position"]);
    assert_eq!(holders("fra-frontend-2"), ["message-id", "push-pop", "subscription-position"]);
    assert_eq!(holders("fra-store-1"), ["message-store"]);
    for secret in ["probe/token", "push-pop/webhook.key", "message-id/tls.key"] {
        let path = directory.path().join("machines/fra-frontend-1/certs").join(secret);
        assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600, "{secret}");
    }
    let hosts = Directory::open(directory.path().join("certs")).unwrap().hosts().unwrap();
    assert!(hosts.contains(&"10.1.0.13".to_owned()) && !hosts.contains(&"10.1.0.21".to_owned()), "{hosts:?}");

    let map = MapFile::read(&directory.path().join("map.toml")).unwrap();
    assert_eq!(map, parse(EXAMPLE).cluster.map);
    assert_eq!((map.replicas_per_datacenter, map.voters_per_datacenter, map.nodes.len()), (2, 3, 24));
}

#[test]
fn first_frontends_of_the_file_run_the_voters() {
    let text = SMALL.replace(
        "machine = \"10.2.0.1\"",
        "frontends = { z = \"z.example\", a = \"A.example\" }\nstores.s = \"fd00::1\"",
    );
    let deployment = parse(&text);
    let nodes =
        deployment.cluster.map.nodes[3..].iter().map(|node| format!("{} {}", node.name, node.address));
    assert_eq!(
        nodes.collect::<Vec<_>>(),
        ["z-message-id z.example:7104", "z-subscription-position z.example:7105", "s [fd00::1]:7106"]
    );
    assert!(deployment.warnings().iter().any(|warning| warning.contains("only the first frontend of ams")));
}

#[test]
fn removed_datacenter_remains_only_a_broker() {
    let cluster = parse(&SMALL.replace("\"10.1.0.1\"", "\"10.1.0.1\"\nremoved = true")).cluster;
    assert_eq!(cluster.kafka_brokers(), "fra=10.1.0.1:9092,ams=10.2.0.1:9092");
    assert_eq!(cluster.endpoints(), ["ams=10.2.0.1:7101"]);
    assert_eq!(cluster.map.nodes.len(), 3);
}

#[test]
fn removed_datacenter_remains_only_in_the_broker_order_of_the_chart() {
    let text = |removed: bool| {
        format!(
            "name = 'prod'\nplatform = 'kubernetes'\ndomain = 'example.com'\n\
             [[datacenters]]\nname = 'fra'\nremoved = {removed}\n\
             [[datacenters]]\nname = 'ams'\nround-trip-ms.fra = 8\n"
        )
    };
    let values = generate_file(&text(false), "values/ams.yaml").unwrap();
    assert!(!values.contains("brokerOrder"), "{values}");

    let values = generate_file(&text(true), "values/ams.yaml").unwrap();
    assert!(values.contains("  brokerOrder:\n    - \"fra\"\n    - \"ams\"\n"), "{values}");
    assert_eq!(values.matches("\"fra\"").count(), 1, "{values}");
    let error = generate_file(&text(true), "values/fra.yaml").unwrap_err();
    assert!(error.contains("gives no file"), "{error}");

    let reordered = format!("{}[helm-values.kafka]\nbrokerOrder = ['ams']", text(true));
    let error = generate_file(&reordered, "values/ams.yaml").unwrap_err();
    assert!(error.contains("kafka.brokerOrder cannot be set here"), "{error}");
}

#[test]
fn edits_keep_every_secret() {
    let directory = TempDir::new().unwrap();
    let secrets =
        ["ca.pem", "private/ca.key", "private/token.key", "admin.token", "all/tls.key", "all/token"];
    let read_secrets = || secrets.map(|name| read(&directory, &format!("certs/{name}")));
    write(SMALL, &directory);
    let original = read_secrets();
    assert_eq!(parse(SMALL).write(directory.path()).unwrap(), Changes::default());

    assert_eq!(write(&format!("{SMALL}stores.big = \"10.2.0.2\""), &directory), ["big"]);
    // The certificates gain the address of a frontend.
    let changes = parse(&format!("{SMALL}frontends.more = \"10.2.0.3\"")).write(directory.path()).unwrap();
    assert_eq!(Vec::from_iter(changes.changed_machines), ["ams", "fra", "more"]);
    assert_eq!(Vec::from_iter(changes.reduced_machines), ["big"]);
    assert_eq!(list(&directory, "machines"), [".gitignore", "ams", "fra", "more"]);
    assert_eq!(read_secrets(), original);
}

#[test]
fn machines_follow_a_renewal() {
    let directory = TempDir::new().unwrap();
    write(SMALL, &directory);
    Directory::open(directory.path().join("certs")).unwrap().renew(&[], LEAF_TTL).unwrap();
    assert_eq!(write(SMALL, &directory), ["ams", "fra"]);
    assert_eq!(read(&directory, "machines/fra/certs/all/tls.key"), read(&directory, "certs/all/tls.key"));
}

#[test]
fn location_needs_the_table_that_it_names() {
    let source = TempDir::new().unwrap();
    let path = source.path().join("cluster.toml");
    fs::write(source.path().join("s3.toml"), "[old]\nAWS_TOKEN = 'a'").unwrap();
    let error_of = |table: &str| {
        let top = format!("archive = 's3://all?credentials={table}'\narchive-credentials = 's3.toml'");
        fs::write(&path, format!("{top}\n{SMALL}")).unwrap();
        Deployment::read(&path, |_, _| Ok(())).err().map(|error| error.to_string())
    };
    assert_eq!(error_of("old"), None);
    assert!(error_of("nope").unwrap().contains("s3.toml has no table [nope]"));
}

#[test]
fn only_stores_get_the_secrets_of_the_archive() {
    let (source, directory) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (path, credentials) = (source.path().join("cluster.toml"), source.path().join("s3.toml"));
    let machines = "archive = 'gs://ams'\nfrontends.front = '10.2.0.2'\nstores.big = '10.2.0.3'";
    let top = "archive = 's3://all?region=a'\narchive-credentials = 's3.toml'";
    fs::write(&path, format!("{top}\n{SMALL}{machines}")).unwrap();
    let generate = |text: &str| {
        fs::write(&credentials, text).unwrap();
        Deployment::read(&path, |_, _| Ok(()))?.write(directory.path())
    };
    let error = generate("AWS_KEY = 'a'").unwrap_err().to_string();
    assert!(error.contains("line 2: archive-credentials: ") && error.contains("AWS_KEY"), "{error}");

    assert!(generate("AWS_TOKEN = 'a'").unwrap().is_archive_key_new);
    let map = MapFile::read(&directory.path().join("map.toml")).unwrap();
    assert_eq!(Vec::from_iter(map.archive.values()), ["gs://ams", "s3://all?region=a"]);
    for name in ["archive.key", "archive-credentials.toml"] {
        let original = read(&directory, &format!("certs/message-store/{name}"));
        for (machine, holder) in [("fra", "all"), ("big", "message-store")] {
            let copy = format!("machines/{machine}/certs/{holder}/{name}");
            assert_eq!(read(&directory, &copy), original);
            assert_eq!(
                fs::metadata(directory.path().join(copy)).unwrap().permissions().mode() & 0o777,
                0o600
            );
            let config = read(&directory, &format!("machines/{machine}/{machine}.toml"));
            assert!(config.contains(&format!("/etc/trunkline/certs/{holder}/{name}")), "{config}");
        }
    }
    let changes = generate("AWS_TOKEN = 'b'").unwrap();
    assert_eq!(Vec::from_iter(changes.changed_machines), ["ams", "big", "fra"]);
    assert!(
        !read(&directory, ".generated")
            .lines()
            .any(|name| name.contains("front/") && name.contains("archive"))
    );
}

#[test]
fn archive_can_be_added_and_its_key_is_never_replaced() {
    let (directory, archiving) = (TempDir::new().unwrap(), format!("archive = '../archive'\n{SMALL}"));
    write(SMALL, &directory);
    assert!(!read(&directory, "machines/fra/fra.toml").contains("archive"), "an older program can read it");
    let changes = parse(&archiving).write(directory.path()).unwrap();
    assert!(changes.locations_changed && changes.is_archive_key_new);
    assert_eq!(parse(&archiving).write(directory.path()).unwrap(), Changes::default());

    let refusal = |text: &str| parse(text).write(directory.path()).unwrap_err().to_string();
    assert!(refusal(SMALL).contains("cannot stop archiving"));
    for holder in ["all", "message-store"] {
        fs::remove_file(directory.path().join(format!("certs/{holder}/archive.key"))).unwrap();
    }
    assert!(refusal(&archiving).contains("restore it from your backup"));
    trunkline_cli::archive_keys::create_if_missing(&directory.path().join("certs")).unwrap();
    assert!(refusal(&archiving).contains("has none of the keys in"));
}

#[test]
fn unit_may_write_only_to_the_directories_of_the_archive() {
    for (archive, expected) in [
        ("", None),
        ("archive = 's3://a'", None),
        ("archive = '../old'", Some("StateDirectory=trunkline/old")),
        ("archive = 'file:///mnt/old'", Some("ReadWritePaths=-/mnt/old")),
    ] {
        let unit =
            generate_file(&format!("{archive}\n{SMALL}"), "machines/fra/trunkline@fra.service").unwrap();
        let paths =
            unit.lines().filter(|line| line.starts_with("StateDirectory=") || line.starts_with("ReadWrite"));
        assert_eq!(Vec::from_iter(paths.skip(1)), Vec::from_iter(expected), "{archive}");
    }
}

#[test]
fn directory_is_protected() {
    let directory = TempDir::new().unwrap();
    let refusal = |text: &str| parse(text).write(directory.path()).unwrap_err().to_string();
    fs::write(directory.path().join("map.toml"), "mine").unwrap();
    assert!(refusal(SMALL).contains("map.toml exists"));
    assert_eq!(list(&directory, ""), ["map.toml"]);

    fs::remove_file(directory.path().join("map.toml")).unwrap();
    write(SMALL, &directory);
    assert!(refusal(&SMALL.replace("prod", "other")).contains("belongs to the cluster prod"));
    fs::remove_dir_all(directory.path().join("certs")).unwrap();
    assert!(refusal(SMALL).contains("restore it from your backup"));
}
