use std::collections::BTreeSet;

use super::*;

fn read_file(file: &Path, set: &[String]) -> Result<Config, StartupError> {
    Sources::read(file, set)?.config()
}

fn read(text: &str) -> Result<Config, StartupError> {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let path = folder.path().join("nyc.toml");
    std::fs::write(&path, text).expect("written");
    read_file(&path, &[])
}

const NYC: &str = r#"
    [cluster]
    name = "test"
    seeds = ["127.0.0.1:7104"]
    [node]
    datacenter = "nyc"
    data-dir = "/var/lib/trunkline"
    [data]
    message-store = "/disk"
    [advertise]
    push = "push.nyc:7102"
"#;

#[test]
fn node_spec_follows_config() {
    let config = read(NYC).expect("valid");
    assert_eq!(config.validate(&[Role::Push, Role::MessageStore]), Ok(()));
    let push = config.node_spec(Role::Push, true);
    assert_eq!((push.name.as_str(), push.listen.as_str()), ("nyc-push", "127.0.0.1:7102"));
    assert_eq!((push.advertise.as_str(), push.data), ("push.nyc:7102", None));
    assert_eq!(config.node_spec(Role::MessageStore, true).data, Some("/disk".into()));
    let named =
        Config { node: NodeSection { name: Some("a".to_owned()), ..config.node.clone() }, ..config.clone() };
    assert_eq!(
        (named.node_spec(Role::Pop, true).name, named.node_spec(Role::Pop, false).name),
        ("a".into(), "a-pop".into())
    );
    assert_eq!(config.node_spec(Role::MessageId, true).data, Some("/var/lib/trunkline/message-id".into()));
}

#[test]
fn only_a_store_needs_the_files_of_the_archive() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, "hunter2").expect("written");
    let path = file.path().to_str().expect("UTF-8");
    for (key, value) in
        [("key-file", path), ("credentials-file", path), ("key-file", "AGE-SECRET-KEY-1hunter2")]
    {
        let config = read(&format!("{NYC}[archive]\n{key} = {value:?}")).expect("valid");
        assert_eq!(config.check(&[Role::Push]), Ok(()));
        let error = config.check(&[Role::MessageStore]).expect_err("refused").to_string();
        assert!(error.starts_with(&format!("archive.{key}: ")) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn store_without_a_key_file_has_ports() {
    let config = read(&format!("{NYC}[storage]\nerasure-deadline = '3d'")).expect("valid");
    let ports = config.load_archive(&[Role::MessageStore]).expect("loaded").expect("a store");
    assert_eq!(ports.erasure_deadline, Duration::from_hours(72));
    assert!(ports.keys.generate().expect_err("no key").0.contains("archive.key-file"));
}

#[test]
fn kafka_needs_both_roles_and_valid_ports() {
    let (both, nyc) = ([Role::Push, Role::Pop].as_slice(), "nyc=a:9092");
    for (address, brokers, roles, expected) in [
        ("127.0.0.1:9092", nyc, both, None),
        ("127.0.0.1:9092", "", [Role::MessageId].as_slice(), None),
        ("127.0.0.1:9092", nyc, [Role::Pop].as_slice(), Some("needs the roles push and pop")),
        ("127.0.0.1:9092", "sea=a:9092", both, Some("kafka.brokers: must have an entry nyc=")),
        ("127.0.0.1:9092", "nyc", both, Some("[kafka] brokers")),
        ("127.0.0.1:65535", nyc, both, Some("the next 1 ports")),
        ("0.0.0.0:9092", nyc, both, Some("listen.kafka: 0.0.0.0:9092 is not loopback")),
    ] {
        let text = format!("{NYC}[listen]\nkafka = {address:?}\n[kafka]\nbrokers = {brokers:?}");
        let error = read(&text).expect("valid").validate(roles).err().map(|error| error.to_string());
        assert_eq!(error.is_some(), expected.is_some(), "{address} {brokers}: {error:?}");
        assert!(error.unwrap_or_default().contains(expected.unwrap_or_default()), "{address} {brokers}");
    }
}

#[test]
fn flags_win_over_the_file() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let path = folder.path().join("nyc.toml");
    std::fs::write(&path, NYC).expect("written");
    let set =
        ["listen.admin=127.0.0.1:9", "node.insecure=true", "cluster.seeds=[\"a:1\"]"].map(str::to_owned);
    let config = read_file(&path, &set).expect("valid");
    assert_eq!((config.listen.admin.as_str(), config.node.insecure), ("127.0.0.1:9", true));
    assert_eq!(config.cluster.seeds, ["a:1"]);
    let error = read_file(&path, &["insecure".to_owned()]).expect_err("refused");
    assert_eq!(error.to_string(), "--set insecure: is not SECTION.KEY=VALUE");
}

#[test]
fn unknown_keys_are_rejected() {
    for (text, words) in [
        ("[node]\ndata-centre = \"nyc\"", ["nyc.toml", "data-centre"]),
        ("[nodes]\n", ["nyc.toml", "nodes"]),
        ("[listen]\npsuh = \"127.0.0.1:1\"", ["nyc.toml", "psuh"]),
        ("[push]\nnot-there = 1", ["nyc.toml", "not-there"]),
        ("[node]\ninsecure = 7", ["nyc.toml", "key \"node.insecure\""]),
    ] {
        let error = read(text).expect_err("refused").to_string();
        assert!(words.iter().all(|word| error.contains(word)) && !error.contains('\n'), "{error}");
        assert!(!error.contains("default."), "{error}");
    }
}

#[test]
fn missing_token_settings_cause_warnings() {
    let jwks = "[auth]\njwks-file = \"jwks.json\"";
    let issuer = "[[auth.issuers]]\nname = \"a\"\nissuer = \"https://a\"\naudience = \"a\"";
    for (text, role, expected) in [
        ("", Role::Push, Some("only client certificates")),
        (jwks, Role::Push, None),
        (issuer, Role::Push, None),
        (jwks, Role::Probe, Some("probe.token-file")),
        ("auth.jwks-file = \"jwks.json\"\nprobe.token-file = \"token\"", Role::Probe, None),
    ] {
        let warnings = read(text).expect("valid").token_warnings(&[role]);
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{text}");
        assert!(expected.is_none_or(|words| warnings[0].contains(words)), "{warnings:?}");
    }
}

#[test]
fn validation_errors_name_the_key() {
    let rejection = |text: &str, roles: &[Role]| {
        read(text).expect("readable").validate(roles).expect_err("refused").to_string()
    };
    let elsewhere = format!("{NYC}[listen]\nmessage-id = \"0.0.0.0:7104\"");
    assert!(
        rejection(&elsewhere, &[Role::MessageId])
            .starts_with("listen.message-id: 0.0.0.0:7104 is not loopback")
    );
    let insecure = elsewhere.replace("[node]", "[node]\ninsecure = true");
    assert!(rejection(&insecure, &[Role::MessageId]).starts_with("advertise.message-id: must be set"));
    assert_eq!(rejection(&insecure, &[Role::Pop, Role::Pop]), "pop is listed twice");
    assert_eq!(rejection("", &[Role::Pop]), "node.datacenter: must be set");
    assert_eq!(
        rejection("[node]\ndatacenter = \"x\"", &[Role::Pop]),
        "cluster.seeds: at least one is needed"
    );
}

#[test]
fn single_sign_on_needs_a_configured_issuer() {
    let issuers = "[tls]\nca = \"ca.pem\"\ncert = \"tls.crt\"\nkey = \"tls.key\"\n\
                   [[auth.issuers]]\nname = \"corp\"\nissuer = \"https://a\"\naudience = \"a\"";
    for (rest, expected) in [
        (issuers.to_owned(), None),
        (format!("sso-issuer = \"corp\"\n{issuers}"), None),
        (format!("sso-issuer = \"other\"\n{issuers}"), Some("console.sso-issuer")),
        (String::new(), Some("console.sso-client-id")),
    ] {
        let config = read(&format!("{NYC}[console]\nsso-client-id = \"console\"\n{rest}")).expect("readable");
        let error = config.validate(&[Role::Push]).err().map(|error| error.to_string());
        assert_eq!(error.as_deref().and_then(|error| error.split(':').next()), expected, "{rest}");
    }
}

#[test]
fn only_required_tls_permits_public_listeners() {
    let validate = |sections: &str| {
        let config = read(&format!("{NYC}[listen]\nadmin = \"0.0.0.0:7120\"\n{sections}")).expect("readable");
        config.validate(&[Role::Push]).map_err(|error| error.to_string())
    };
    let tls = "[tls]\nca = \"ca.pem\"\ncert = \"tls.crt\"\nkey = \"tls.key\"\n";
    assert_eq!(validate(tls), Ok(()));
    for (sections, expected) in [
        (String::new(), "trunkline certs init"),
        (format!("{tls}mode = \"prefer\""), "set tls.mode = \"require\""),
        (format!("{tls}public-cert = \"public.crt\""), "tls.public-key: must be set"),
        ("[tls]\nca = \"ca.pem\"".to_owned(), "tls.cert: must be set"),
        ("[tls]\nmode = \"allow\"".to_owned(), "tls.ca: must be set"),
        ("[tls]\nmode = \"require\"".to_owned(), "TLS needs ca, cert and key"),
        ("[auth]\njwks-file = \"jwks.json\"".to_owned(), "auth: needs the section [tls]"),
    ] {
        let error = validate(&sections).expect_err("refused");
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn batching_is_read_and_bounded() {
    let config = |line: &str| read(&format!("{NYC}[batching]\n{line}"));
    let slow = config("interval = \"32ms\"").expect("readable");
    assert_eq!(slow.options().batching.interval.as_millis(), 32);
    assert_eq!(slow.validate(&[Role::Pop]), Ok(()));
    for interval in ["0s", "999us", "33ms"] {
        let config = config(&format!("interval = \"{interval}\"")).expect("readable");
        let error = config.validate(&[Role::Pop]).expect_err("refused");
        assert_eq!(error.to_string(), "[batching] interval: must be from 1ms to 32ms");
    }
}

#[test]
fn failure_timeout_is_read_and_bounded() {
    let config = |value: &str| read(&format!("{NYC}[timeouts]\nfailure = \"{value}\"")).expect("readable");
    assert_eq!(config("5s").options().timeouts.failure.as_secs(), 5);
    assert_eq!(config("5s").validate(&[Role::Pop]), Ok(()));
    let error = config("1s").validate(&[Role::Pop]).expect_err("refused");
    assert_eq!(error.to_string(), "[timeouts] failure: must be from 2s to 20s");
}

#[test]
fn systemd_configs_match_maps() {
    let folder = Path::new("../../deploy/systemd");
    let unit = std::fs::read_to_string(folder.join("trunkline@.service")).expect("a unit");
    let (_, roles) = unit.split_once("trunkline serve ").expect("it runs trunkline");
    let roles = roles.split_whitespace().next().expect("roles").split(',');
    let roles: Vec<Role> = roles.map(|role| role.parse().expect("a role")).collect();
    for (file, nodes) in [("map.toml", 9), ("map-one.toml", 3)] {
        let map = trunkline_cli::MapFile::read(&folder.join(file)).expect("a valid map");
        assert_eq!(map.nodes.len(), nodes, "{file}");
        for node in map.nodes {
            let path = folder.join(format!("{}.toml", node.datacenter));
            let config = read_file(&path, &[]).expect("a valid file");
            assert_eq!(config.validate(&roles), Ok(()), "{}", path.display());
            let plan = config.node_spec(node.role, false);
            assert_eq!((plan.name, plan.advertise), (node.name, node.address));
        }
    }
}

/// Returns the configuration of a Compose node, with the overrides that `nyc.yml` applies.
fn compose(role: Role) -> Config {
    let file = format!("../../deploy/compose/config/{role}.toml");
    let mut set = vec!["node.datacenter=nyc".to_owned(), format!("advertise.{role}=nyc-{role}-1:1")];
    if role == Role::Pop {
        set.extend(["advertise.push=nyc-pop-1:2", "kafka.brokers=nyc=127.0.0.1:9092"].map(str::to_owned));
    }
    read_file(Path::new(&file), &set).expect("a valid file")
}

#[test]
fn compose_configs_are_valid() {
    for role in Role::ALL {
        let roles = if role == Role::Pop { vec![Role::Push, role] } else { vec![role] };
        assert_eq!(compose(role).validate(&roles), Ok(()), "{role}");
    }
}

#[test]
fn compose_services_match_maps() {
    let folder = Path::new("../../deploy/compose");
    for (size, nodes) in [("small", 9), ("full", 24)] {
        let map = folder.join(format!("config/map-{size}.toml"));
        let map = trunkline_cli::MapFile::read(&map).expect("a valid map");
        assert_eq!(map.nodes.len(), nodes, "{size}");
        for node in map.nodes {
            let services = std::fs::read_to_string(folder.join(format!("{}.yml", node.datacenter)));
            let key = node.role.as_str().replace('-', "_").to_uppercase();
            let setting = format!("TRUNKLINE_ADVERTISE__{key}: \"{}\"", node.address);
            let services = services.expect("a file per datacenter");
            assert!(services.contains(&setting), "{setting}");
            let (_, port) = node.address.split_once(':').expect("a port");
            let listen = format!("0.0.0.0:{port}");
            let overridden = format!("TRUNKLINE_LISTEN__{key}: \"{listen}\"\n      {setting}");
            let is_default = compose(node.role).listen.of(node.role) == listen;
            assert!(is_default || services.contains(&overridden), "{} must listen on {listen}", node.name);
        }
    }
}

/// Parses a `trunkline serve` command from an example file. Returns its roles and listen addresses.
fn parse_command(command: &str) -> (Vec<Role>, Vec<String>) {
    let mut words = command.split_whitespace().peekable();
    let mut set = Vec::new();
    while let Some((key, value)) = words.peek().and_then(|word| word.split_once('=')) {
        let key = key.strip_prefix(ENVIRONMENT).expect("a setting").replace("__", ".").replace('_', "-");
        set.push(format!("{}={value}", key.to_lowercase()));
        words.next();
    }
    let words: Vec<&str> = words.collect();
    let ["trunkline", "serve", roles, "--config", file] = words[..] else { panic!("{command}") };
    let roles: Vec<Role> = roles.split(',').map(|role| role.parse().expect("a role")).collect();
    let file = Path::new("../..").join(file);
    let config = read_file(&file, &set).expect("a valid file");
    assert_eq!(config.validate(&roles), Ok(()), "{command}");
    let listeners = config.listeners(&roles).map(|(_, address)| address.to_owned()).collect();
    (roles, listeners)
}

/// Returns the `trunkline serve` lines of a document.
fn commands(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| line.contains("trunkline serve") && line.contains("--config"))
}

#[test]
fn examples_cover_roles_without_conflicts() {
    let root = Path::new("../..");
    let read = |file: &str| std::fs::read_to_string(root.join(file)).expect(file);
    let mut all = BTreeSet::new();
    for (datacenter, ports) in [("nyc", ":71"), ("mci", ":72"), ("sea", ":73")] {
        let text = read("deploy/examples/README.md").replace("nyc", datacenter).replace(":71", ports);
        let mut roles = Vec::new();
        for command in commands(&text) {
            assert!(command.ends_with(&format!("deploy/examples/{datacenter}.toml")), "{command}");
            let (named, listeners) = parse_command(command);
            assert_eq!(
                named.contains(&Role::Push),
                named.contains(&Role::Pop),
                "one client address: {command}"
            );
            for address in listeners {
                assert!(all.insert(address.clone()), "{command}: {address} is taken");
            }
            roles.extend(named);
        }
        roles.sort();
        assert_eq!(roles, Role::ALL, "{datacenter}");
    }
}

#[test]
fn huge_or_malformed_values_name_the_key_and_the_limit() {
    let size =
        "storage.block-cache: must be a number of bytes, or a size such as \"512MiB\", of at most 100PiB";
    let optional_size = size.replace("block-cache", "disk-reserve");
    let table = [
        (
            "message-store.disk-reads-max=9223372036854775807",
            "message-store.disk-reads-max: must be at most 100000000",
        ),
        ("pop.idle-timeout=500000000000y", "pop.idle-timeout: must be at most 365 days"),
        ("node.drain-timeout=366d", "node.drain-timeout: must be at most 365 days"),
        ("storage.background-jobs=257", "storage.background-jobs must be at most 256"),
        ("storage.disk-reserve=16777216TiB", "storage.disk-reserve: must be at most 100PiB"),
        ("storage.block-cache=102401TiB", "storage.block-cache: must be at most 100PiB"),
        ("storage.block-cache=99999999999999999999", size),
        ("storage.disk-reserve=99999999999999999999", optional_size.as_str()),
        ("storage.block-cache=-1", size),
        ("storage.block-cache=abc", size),
    ];
    let folder = tempfile::tempdir().expect("a temporary directory");
    let path = folder.path().join("nyc.toml");
    std::fs::write(&path, NYC).expect("written");
    let check = |flag: &str| read_file(&path, &[flag.to_owned()])?.validate(&[Role::Pop]);
    for (flag, expected) in table {
        let error = check(flag).expect_err(flag).to_string();
        assert!(error.ends_with(expected), "{flag}: {error}");
    }
    assert_eq!(check("node.name=5y"), Ok(()), "a name is not a duration");
}
