//! Decides which profile a command line uses, and which of its values.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

use super::file::ProfileFile;
use super::store::{Environment, Reference, Store};
use crate::failure::Failure;
use crate::target::Target;

/// The ID of [`argument`].
const FLAG: &str = "profile";
const PROFILE: &str = "TRUNKLINE_PROFILE";

// A flag is recognized by its environment variable.
const ENDPOINTS: &str = "TRUNKLINE_ENDPOINTS";
const ADMIN: &str = "TRUNKLINE_ADMIN";
const CA: &str = "TRUNKLINE_CA";
const TOKEN: &str = "TRUNKLINE_TOKEN";
const CERT: &str = "TRUNKLINE_CERT";
const CERT_KEY: &str = "TRUNKLINE_CERT_KEY";
pub(super) const ADDRESSES: [&str; 2] = [ENDPOINTS, ADMIN];
pub(super) const CREDENTIALS: [&str; 4] = [CA, TOKEN, CERT, CERT_KEY];

/// Returns the definition of `--profile`, for the root command.
pub fn argument() -> Arg {
    Arg::new(FLAG).long(FLAG).env(PROFILE).value_name("NAME|FILE").global(true).display_order(899).help(
        "Take the cluster's addresses and credentials from this profile, or from `none` [default: that of `trunkline profile use`]",
    )
}

/// The place where a profile is selected, in order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Flag,
    Variable,
    Default,
}

impl Source {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Flag => "--profile",
            Self::Variable => PROFILE,
            Self::Default => "`trunkline profile use`",
        }
    }
}

/// Returns the value of `--profile`, if it is on the command line.
pub(super) fn flag(matches: &ArgMatches) -> Option<&str> {
    let value = matches.try_get_one::<String>(FLAG).ok()??;
    (matches.value_source(FLAG) == Some(ValueSource::CommandLine)).then_some(value.as_str())
}

/// Returns the selected profile, without reading its file.
pub(super) fn selected(
    flag: Option<&str>,
    environment: &Environment,
) -> Result<Option<(Reference, Source)>, Failure> {
    let (text, source) = match (flag, environment.get(PROFILE)) {
        (Some(text), _) => (text, Source::Flag),
        (None, Some(text)) => (text, Source::Variable),
        (None, None) => return Ok(Store::new(environment).current()?.map(|found| (found, Source::Default))),
    };
    let reference = Reference::parse_optional(text)
        .map_err(|problem| Failure::Usage(format!("{}: {problem}", source.name())))?;
    Ok(reference.map(|reference| (reference, source)))
}

/// Returns whether commands without flags depend on a profile.
pub fn is_selected(environment: &Environment) -> bool {
    !matches!(selected(None, environment), Ok(None))
}

/// Returns the names of the user's profiles, for shell completion.
pub(crate) fn names(environment: &Environment) -> Vec<String> {
    Store::new(environment).names().unwrap_or_default()
}

/// The result of [`select`].
#[derive(Debug, Default)]
pub struct Selection {
    target: Target,
    /// The profile's values that the command uses, by the names of their variables.
    values: BTreeMap<&'static str, String>,
}

impl Selection {
    /// Returns the way in which the cluster was selected.
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Returns whether [`Self::apply`] would change nothing.
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Makes the profile's values the defaults of the flags of `root` and its subcommands.
    pub fn apply(&self, root: Command) -> Command {
        // Clap keeps only static text. A process parses one command line.
        let defaults: Vec<(&str, &'static str)> =
            self.values.iter().map(|(variable, value)| (*variable, &*value.clone().leak())).collect();
        set_defaults(root, &defaults)
    }
}

fn set_defaults(command: Command, defaults: &[(&str, &'static str)]) -> Command {
    let set = |arg: Arg| match defaults.iter().find(|(variable, _)| has_variable(&arg, variable)) {
        // The variable is unset or empty. Clap would prefer an empty one to the default.
        Some((_, value)) => arg.env(None).default_value(*value),
        None => arg,
    };
    command.mut_args(set).mut_subcommands(|subcommand| set_defaults(subcommand, defaults))
}

fn has_variable(arg: &Arg, variable: &str) -> bool {
    arg.get_env() == Some(OsStr::new(variable))
}

/// Finds the profile for the command line that `root` has parsed into `matches`.
///
/// # Errors
/// Fails if the command needs the profile, and that is missing or invalid.
pub fn select(root: &Command, matches: &ArgMatches, environment: &Environment) -> Result<Selection, Failure> {
    let line = CommandLine::new(root, matches, environment);
    let Selection { target, values } = select_cluster(&line, flag(matches))?;
    let target = match line.datacenter() {
        Some(name) => Target::Datacenter { name: name.to_owned(), cluster: Box::new(target) },
        None => target,
    };
    Ok(Selection { target, values })
}

/// `flag` is the value of `--profile`.
fn select_cluster(line: &CommandLine<'_>, flag: Option<&str>) -> Result<Selection, Failure> {
    let environment = line.environment;
    let without_profile = |target| Ok(Selection { target, values: BTreeMap::new() });
    let calls_endpoints = line.find(ENDPOINTS).is_some();
    if !calls_endpoints && flag.is_none() {
        return without_profile(Target::Arguments);
    }
    // Either variable shows that the shell is set up for some cluster, even if this command needs only the other one.
    // An address flag next to `--profile` is meant to get the profile's credentials.
    let other_address = ADDRESSES.into_iter().find_map(|variable| match line.given_flag(variable) {
        Some(name) => flag.is_none().then_some(name),
        None => environment.get(variable).filter(|_| calls_endpoints).map(|_| variable.to_owned()),
    });
    match (selected(flag, environment), other_address) {
        (Ok(Some((reference, source))), None) => {
            let file = Store::new(environment).read(&reference).map_err(|failure| match source {
                Source::Flag => failure,
                _ => Failure::Usage(format!("{failure}\nThis profile is selected by {}.", source.name())),
            })?;
            if line.lacks_admin_flag() {
                return Err(Failure::Usage(format!(
                    "this command calls the admin addresses, and those of profile {reference} are not used with --endpoints; \
                     omit --endpoints, or add --admin"
                )));
            }
            let target = Target::Profile {
                name: reference.to_string(),
                ca: file.resolved().ca.map(PathBuf::from),
                address_flags: ADDRESSES
                    .into_iter()
                    .filter_map(|variable| line.given_flag(variable))
                    .collect(),
            };
            Ok(Selection { target, values: line.values_from(&file)? })
        }
        (Ok(Some((reference, source))), Some(setting)) => {
            let is_explicit = source != Source::Default;
            without_profile(Target::IgnoredProfile { name: reference.to_string(), setting, is_explicit })
        }
        (Err(failure), None) => Err(failure),
        (Ok(None), None) if !ADDRESSES.iter().chain(&CREDENTIALS).any(|variable| line.sets(variable)) => {
            without_profile(Target::Unconfigured)
        }
        (Ok(None), _) | (Err(_), Some(_)) => without_profile(Target::Arguments),
    }
}

/// The innermost subcommand of a command line, with its flags and variables.
struct CommandLine<'a> {
    command: &'a Command,
    matches: &'a ArgMatches,
    environment: &'a Environment,
}

impl<'a> CommandLine<'a> {
    fn new(mut command: &'a Command, mut matches: &'a ArgMatches, environment: &'a Environment) -> Self {
        while let Some((name, inner)) = matches.subcommand()
            && let Some(subcommand) = command.find_subcommand(name)
        {
            (command, matches) = (subcommand, inner);
        }
        Self { command, matches, environment }
    }

    /// Returns the command's flag that has this variable.
    fn find(&self, variable: &str) -> Option<&'a Arg> {
        self.command.get_arguments().find(|arg| has_variable(arg, variable))
    }

    /// Returns the name of that flag, if it is on the command line.
    fn given_flag(&self, variable: &str) -> Option<String> {
        let arg = self.find(variable)?;
        let is_given = self.matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
        arg.get_long().filter(|_| is_given).map(|long| format!("--{long}"))
    }

    /// Returns whether the command has that flag, and gets a value from it or from the variable.
    fn sets(&self, variable: &str) -> bool {
        self.given_flag(variable).is_some()
            || (self.find(variable).is_some() && self.environment.get(variable).is_some())
    }

    /// Returns the value of `--dc`, if it selects among the endpoints.
    fn datacenter(&self) -> Option<&'a str> {
        self.find(ENDPOINTS).filter(|arg| !arg.is_hide_set())?;
        let arg = self.command.get_arguments().find(|arg| arg.get_long() == Some("dc"))?;
        self.matches.get_raw(arg.get_id().as_str())?.next()?.to_str()
    }

    /// Returns whether an operator command has `--endpoints` without `--admin`. Only those commands hide `--endpoints`.
    fn lacks_admin_flag(&self) -> bool {
        self.find(ENDPOINTS).is_some_and(Arg::is_hide_set) && self.sets(ENDPOINTS) && !self.sets(ADMIN)
    }

    /// Returns the values of `file` that the command takes, and that nothing overrides.
    fn values_from(&self, file: &ProfileFile) -> Result<BTreeMap<&'static str, String>, Failure> {
        let profile = file.resolved();
        // Servers prefer a token to a certificate, so a mixture could act as another principal than the user has named.
        let has_identity = [TOKEN, CERT, CERT_KEY].into_iter().any(|variable| self.sets(variable));
        // A restore must not send its messages to one cluster and its grants to another.
        let admin = (!profile.admin.is_empty() && !self.sets(ENDPOINTS)).then(|| profile.admin.join(","));
        let candidates = [
            (ENDPOINTS, "endpoints", Some(profile.endpoints.join(","))),
            (ADMIN, "admin", admin),
            (CA, "ca", profile.ca),
            (TOKEN, "token-file", profile.token_file.filter(|_| !has_identity)),
            (CERT, "cert", profile.cert.filter(|_| !has_identity)),
            (CERT_KEY, "cert-key", profile.cert_key.filter(|_| !has_identity)),
        ];
        let (mut values, mut missing) = (BTreeMap::new(), file.missing_files());
        for (variable, key, value) in candidates {
            if let Some(value) = value.filter(|_| self.find(variable).is_some() && !self.sets(variable)) {
                if let Some(failure) = missing.remove(key) {
                    return Err(failure);
                }
                values.insert(variable, value);
            }
        }
        Ok(values)
    }
}
