//! Profiles in a temporary home directory, and their effect on command lines.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;

use clap::{Args as _, FromArgMatches as _, Subcommand as _};
use tempfile::TempDir;

use super::*;
use crate::context::testing::{Buffer, text};
use crate::{Certs, CredentialArgs, Printer, Target};

const PROD: &str = r#"# production
endpoints = ["fra=fra:7101", "ams=ams:7101"]
admin = ["fra:7120", "ams:7120"]
ca = "ca.pem"
token-file = "admin.token"
cert = "tls.crt"
cert-key = "tls.key"
"#;

/// A home directory with [`PROD`] and its files in `operator/`. In arguments and in output, `~` stands for it.
struct Home {
    path: PathBuf,
    _directory: TempDir,
}

impl Home {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let path = directory.path().canonicalize().unwrap();
        fs::create_dir(path.join("operator")).unwrap();
        for name in ["ca.pem", "admin.token", "tls.crt", "tls.key"] {
            fs::write(path.join("operator").join(name), "").unwrap();
        }
        fs::write(path.join("operator/profile.toml"), PROD).unwrap();
        Self { path, _directory: directory }
    }

    /// Also has the profiles `prod`, which is the default, and `test`.
    fn with_profiles() -> Self {
        let home = Self::new();
        for line in ["set prod --from ~/operator/profile.toml", "set test --endpoints test:1", "use prod"] {
            home.profile(line).unwrap();
        }
        home
    }

    /// Splits a line such as `NAME=VALUE status` into its variables and its arguments.
    fn split(&self, line: &str) -> (Environment, Vec<String>) {
        let line = format!("HOME=~ {line}").replace('~', self.path.to_str().unwrap());
        let variables = line.split(' ').map_while(|word| word.split_once('='));
        let environment = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let arguments = line.split(' ').skip_while(|word| word.contains('='));
        (environment, ["trunkline"].into_iter().chain(arguments).map(str::to_owned).collect())
    }

    fn shorten(&self, text: &str) -> String {
        text.replace(self.path.to_str().unwrap(), "~")
    }

    /// Runs `trunkline profile`, and returns its output or its error.
    fn profile(&self, line: &str) -> Result<String, String> {
        let (environment, words) = self.split(line);
        let matches =
            Command::augment_args(clap::Command::new("profile").arg(argument())).get_matches_from(words);
        let output = Buffer::default();
        let mut out = Printer::new(output.clone(), output.clone(), false);
        let result = Command::from_arg_matches(&matches).unwrap().run(&matches, &environment, &mut out);
        result.map(|()| self.shorten(&text(&output))).map_err(|failure| self.shorten(&failure.to_string()))
    }

    /// Returns the target of a command line, and the values that its flags get from the profile.
    fn select(&self, line: &str) -> Result<(Target, String), String> {
        let (environment, words) = self.split(line);
        let matches = root().get_matches_from(&words);
        let selection =
            select(&root(), &matches, &environment).map_err(|failure| self.shorten(&failure.to_string()))?;
        let completed = selection.apply(root()).get_matches_from(&words);
        let values = |mut matches: &clap::ArgMatches, id| {
            while let Some((_, inner)) = matches.subcommand() {
                matches = inner;
            }
            let raw = matches.try_get_raw(id).ok().flatten().into_iter().flatten();
            Vec::from_iter(raw.map(|value| value.to_str().unwrap().to_owned()))
        };
        let mut changed = Vec::new();
        for id in ["endpoints", "admin", "ca", "token", "cert", "cert_key"] {
            if values(&completed, id) != values(&matches, id) {
                changed.extend(values(&completed, id));
            }
        }
        Ok((selection.target().clone(), self.shorten(&changed.join(" ")).replace("~/operator/", "")))
    }
}

/// The client commands, `certs`, and stand-ins for `serve` and `cluster init`.
fn root() -> clap::Command {
    crate::Command::augment_subcommands(clap::Command::new("trunkline").arg(argument()))
        .subcommand(Certs::augment_args(clap::Command::new("certs")))
        .subcommand(CredentialArgs::augment_args(clap::Command::new("init")))
        .subcommand(clap::Command::new("serve"))
}

#[test]
fn flags_and_variables_take_precedence() {
    let home = Home::with_profiles();
    for (line, expected) in [
        ("topics list", "fra=fra:7101,ams=ams:7101 ca.pem admin.token tls.crt tls.key"),
        ("status", "fra=fra:7101,ams=ams:7101 fra:7120 ams:7120 ca.pem admin.token tls.crt tls.key"),
        ("TRUNKLINE_PROFILE=test status", "test:1"),
        ("TRUNKLINE_PROFILE=missing status --profile test", "test:1"),
        ("TRUNKLINE_PROFILE=missing --profile test topics list", "test:1"),
        ("TRUNKLINE_PROFILE=none status", ""),
        ("TRUNKLINE_CA=other lag", "fra=fra:7101,ams=ams:7101 admin.token tls.crt tls.key"),
        ("TRUNKLINE_TOKEN=other lag", "fra=fra:7101,ams=ams:7101 ca.pem"),
        ("TRUNKLINE_CERT=other lag", "fra=fra:7101,ams=ams:7101 ca.pem"),
        ("lag --token other", "fra=fra:7101,ams=ams:7101 ca.pem"),
        (
            "TRUNKLINE_PROFILE= TRUNKLINE_TOKEN= lag --ca x",
            "fra=fra:7101,ams=ams:7101 admin.token tls.crt tls.key",
        ),
    ] {
        assert_eq!(home.select(line).unwrap().1, expected, "{line}");
    }
}

#[test]
fn address_from_elsewhere_gets_nothing_of_the_profile() {
    let home = Home::with_profiles();
    for (line, setting, is_explicit) in [
        ("lag --endpoints other:1", "--endpoints", false),
        ("status --admin other:1", "--admin", false),
        ("TRUNKLINE_ENDPOINTS=other:1 status", "TRUNKLINE_ENDPOINTS", false),
        ("TRUNKLINE_ADMIN=other:1 lag", "TRUNKLINE_ADMIN", false),
        ("TRUNKLINE_ENDPOINTS=other:1 lag --profile prod", "TRUNKLINE_ENDPOINTS", true),
        ("TRUNKLINE_PROFILE=prod lag --endpoints other:1", "--endpoints", true),
    ] {
        let target =
            Target::IgnoredProfile { name: "prod".to_owned(), setting: setting.to_owned(), is_explicit };
        assert_eq!(target.warning().is_some(), is_explicit);
        assert_eq!(home.select(line), Ok((target, String::new())), "{line}");
    }
}

#[test]
fn profile_flag_sends_the_credentials_to_an_address_flag() {
    let home = Home::with_profiles();
    let values = |line| home.select(line).unwrap().1;
    let credentials = "ca.pem admin.token tls.crt tls.key";
    assert_eq!(
        values("status --profile prod --admin other:1"),
        format!("fra=fra:7101,ams=ams:7101 {credentials}")
    );
    assert_eq!(values("backup restore --from b --profile prod --endpoints other:1"), credentials);
}

#[test]
fn operator_command_explains_why_it_lacks_the_admin_addresses() {
    let home = Home::with_profiles();
    let error = home.select("whoami --profile prod --endpoints other:1").unwrap_err();
    assert!(error.ends_with("not used with --endpoints; omit --endpoints, or add --admin"), "{error}");
    assert!(home.select("whoami --profile prod --endpoints other:1 --admin other:2").is_ok());
}

#[test]
fn hint_names_the_addresses_that_were_tried() {
    let home = Home::with_profiles();
    let (client, admin) = (crate::target::ENDPOINTS_SETTING, crate::admin::ADMIN_SETTING);
    for (line, setting, expected) in [
        ("topics list", client, "Every address in profile prod was tried"),
        ("status", admin, "Every address in profile prod was tried"),
        ("dump --dc fra", admin, "Every address in profile prod was tried"),
        ("topics list --dc fra", client, "Only fra was tried"),
        ("topics list --dc fra --endpoints fra=a:1,ams=b:1", client, "Only fra was tried"),
        ("topics list --endpoints a:1,b:1", client, "Every listed address was tried"),
        ("topics list --profile prod --endpoints a:1", client, "Every address in --endpoints was tried"),
        ("status --profile prod --admin a:1", admin, "Every address in --admin was tried"),
        ("topics list --profile none --dc nyc", client, "No cluster is selected"),
    ] {
        let hint = home.select(line).unwrap().0.unreachable_hint(setting);
        assert!(hint.starts_with(expected), "{line}: {hint}");
        assert_eq!(hint.contains("lists every datacenter"), expected.contains("profile"), "{line}: {hint}");
    }
}

#[test]
fn command_without_endpoints_uses_a_profile_only_with_the_flag() {
    let home = Home::with_profiles();
    for line in ["serve", "init", "certs renew", "TRUNKLINE_PROFILE=missing serve"] {
        assert_eq!(home.select(line), Ok((Target::Arguments, String::new())), "{line}");
    }
    let (_, values) = home.select("TRUNKLINE_ENDPOINTS=other:1 init --profile prod").unwrap();
    assert_eq!(values, "ca.pem admin.token tls.crt tls.key");
    let target = Target::Profile {
        name: "prod".to_owned(),
        ca: Some(home.path.join("operator/ca.pem")),
        address_flags: Vec::new(),
    };
    assert_eq!(home.select("certs renew --profile prod").unwrap().0, target);
}

#[test]
fn only_a_command_without_any_setting_is_unconfigured() {
    let home = Home::new();
    for line in ["status", "HOME= lag", "HOME=/dev/null lag", "TRUNKLINE_PROFILE=none TRUNKLINE_CA= lag"] {
        assert_eq!(home.select(line).unwrap().0, Target::Unconfigured, "{line}");
    }
    for line in ["TRUNKLINE_ADMIN=127.0.0.1:7120 status", "TRUNKLINE_CA=ca.pem status", "lag --token t"] {
        assert_eq!(home.select(line).unwrap().0, Target::Arguments, "{line}");
    }
}

#[test]
fn broken_profile_stops_only_the_commands_that_use_it() {
    let home = Home::with_profiles();
    fs::remove_file(home.path.join("operator/admin.token")).unwrap();
    let error = home.select("lag").unwrap_err();
    assert!(error.contains("prod.toml, line 4: token-file: ~/operator/admin.token: No such file"), "{error}");
    assert!(home.select("lag --token other").is_ok());

    fs::remove_file(home.path.join(".config/trunkline/profiles/prod.toml")).unwrap();
    let expected = "there is no profile prod; the profiles are test\nThis profile is selected by `trunkline profile use`.";
    assert_eq!(home.select("lag").unwrap_err(), expected);
    fs::write(home.path.join(".config/trunkline/current-profile"), "two words").unwrap();
    assert!(home.select("lag").unwrap_err().contains("current-profile"));
    for line in ["serve", "lag --endpoints other:1", "lag --profile test"] {
        assert!(home.select(line).is_ok(), "{line}");
    }
    assert!(home.profile("use none").is_ok() && home.select("lag").is_ok());
}

#[test]
fn mistake_names_its_line_and_quotes_no_secret() {
    let home = Home::new();
    for (last_line, expected) in [
        ("token = \"eyJsecret\"", ", line 3: unknown field `token`"),
        ("token-file = \"eyJsecret\"", ", line 3: token-file: must be the path of a file"),
        ("token-file = eyJsecret", ", line 3: "),
        ("CA = \"ca.pem\"", ", line 3: unknown field `CA`"),
        ("ca = \"\"", ", line 3: ca: the path is empty"),
        ("admin = \"a:1\"", ", line 3: admin: must be a list of addresses"),
        ("ca = 1", ", line 3: ca: must be a path in quotes"),
        ("admin = [\"a\"]", ", line 3: admin: \"a\" is not HOST:PORT"),
        ("admin = [\"fra=a:1\"]", ", line 3: admin: \"fra=a:1\" is not HOST:PORT"),
        ("admin = [\"https://a:1\"]", ", line 3: admin: \"https://a:1\" is a URL"),
        ("cert = \"tls.crt\"", ", line 3: cert: a certificate needs cert-key"),
        ("endpoints = []", ", line 3: duplicate key"),
        ("[prod]", ", line 3: unknown field `prod`"),
    ] {
        fs::write(home.path.join("p.toml"), format!("endpoints = [\"a:1\"]\r\n\r\n{last_line}\r\n")).unwrap();
        let error = home.select("lag --profile ~/p.toml").unwrap_err();
        assert!(error.starts_with(&format!("~/p.toml{expected}")) && !error.contains("secret"), "{error}");
    }
    for (file, expected) in
        [("admin = [\"a:1\"]", ": endpoints: a profile needs"), ("\nendpoints = [\"a\"]", ", line 2")]
    {
        fs::write(home.path.join("p.toml"), file).unwrap();
        let error = home.select("lag --profile ~/p.toml").unwrap_err();
        assert!(error.starts_with(&format!("~/p.toml{expected}")), "{error}");
    }
}

#[test]
fn file_is_read_in_every_encoding_and_through_a_link() {
    let home = Home::new();
    symlink(home.path.join("operator/profile.toml"), home.path.join("link.toml")).unwrap();
    let windows = format!("\u{feff}{}", PROD.replace('\n', "\r\n"));
    for bytes in [windows.encode_utf16().flat_map(u16::to_le_bytes).collect(), windows.into_bytes()] {
        fs::write(home.path.join("operator/profile.toml"), bytes).unwrap();
        let (_, values) = home.select("lag --profile ~/link.toml").unwrap();
        assert_eq!(values, "fra=fra:7101,ams=ams:7101 ca.pem admin.token tls.crt tls.key");
    }
}

#[test]
fn set_changes_only_the_named_values() {
    let home = Home::new();
    let output =
        home.profile("set ~/operator/profile.toml --admin= --cert= --cert-key= --ca new.pem").unwrap();
    assert!(output.starts_with("warning: ~/operator/profile.toml, line 2: ca: "), "{output}");
    let expected = Profile {
        endpoints: vec!["fra=fra:7101".to_owned(), "ams=ams:7101".to_owned()],
        ca: Some(std::env::current_dir().unwrap().join("new.pem").display().to_string()),
        token_file: Some("admin.token".to_owned()),
        ..Profile::default()
    };
    assert_eq!(fs::read_to_string(home.path.join("operator/profile.toml")).unwrap(), expected.to_toml());
}

#[test]
fn invalid_change_writes_nothing() {
    let home = Home::new();
    for (line, expected) in [
        ("set a --admin a:1", "--endpoints: a profile needs"),
        ("set a --endpoints a:1 --token-file eyJsecret", "--token-file: must be the path"),
        ("set None --endpoints a:1", "the name None is reserved"),
        ("set .. --endpoints a:1", "\"..\" is neither a name"),
        ("use a", "there is no profile a; create one"),
        ("use ~/a.toml", "~/a.toml: No such file"),
        ("delete ~/operator/profile.toml", "~/operator/profile.toml is a path"),
        ("HOME=relative set a --endpoints a:1", "there is no directory for profiles"),
    ] {
        let error = home.profile(line).unwrap_err();
        assert!(error.starts_with(expected), "{line}: {error}");
    }
    assert!(!home.path.join(".config").exists());
}

#[test]
fn files_are_private_and_replaced_whole() {
    let home = Home::with_profiles();
    let directory = home.path.join(".config/trunkline");
    let file = directory.join("profiles/test.toml");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    fs::hard_link(&file, home.path.join("old")).unwrap();
    home.profile("set test --endpoints new:1").unwrap();
    assert_eq!(fs::read_to_string(home.path.join("old")).unwrap(), "endpoints = [\"test:1\"]\n");
    let modes = [file, directory.join("current-profile"), directory]
        .map(|path| path.metadata().unwrap().permissions().mode() & 0o777);
    assert_eq!(modes, [0o600, 0o600, 0o700]);
}

#[test]
fn list_show_and_delete_follow_the_selection() {
    let home = Home::with_profiles();
    let selected = |line| {
        let output = home.profile(line).unwrap();
        Vec::from_iter(
            output.lines().filter_map(|row| row.trim().strip_prefix('*')?.split_whitespace().next()),
        )
        .join(" ")
    };
    assert_eq!([selected("list"), selected("TRUNKLINE_PROFILE=test list")], ["prod", "test"]);
    let shown = home.profile("TRUNKLINE_ADMIN=a:1 show --profile test").unwrap();
    let expected = "# profile test, selected by --profile\n# ~/.config/trunkline/profiles/test.toml\n\
        endpoints = [\"test:1\"]\nwarning: TRUNKLINE_ADMIN is set, so commands in this shell ignore every profile\n";
    assert_eq!(shown, expected);

    assert_eq!(home.profile("delete test").unwrap(), "Deleted profile test.\n");
    assert_eq!(home.profile("delete prod").unwrap(), "Deleted profile prod. Commands now use no profile.\n");
    assert!(home.profile("show").unwrap_err().starts_with("no profile is selected"));
    home.profile("use ~/operator/profile.toml").unwrap();
    assert_eq!(selected("list"), "~/operator/profile.toml");
    assert!(home.profile("XDG_CONFIG_HOME=~/other list").unwrap().starts_with("there is no profile"));
}

#[tokio::test]
async fn names_of_profiles_and_of_their_datacenters_are_completed() {
    let (home, (context, _)) = (Home::with_profiles(), crate::context::testing::buffered(false));
    for (line, expected) in
        [("lag --profile t", Some("test")), ("lag --profile op", None), ("lag --dc ", Some("ams fra"))]
    {
        let (environment, words) = home.split(line);
        let names = crate::complete(root(), &words, &environment, &context).await;
        assert_eq!(names.map(|names| names.join(" ")).as_deref(), expected, "{line}");
    }
}
