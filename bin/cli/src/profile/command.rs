//! `trunkline profile`: creates, selects, shows and deletes profiles.

use std::path::{Path, PathBuf};

use clap::{ArgMatches, Args, Subcommand};
use serde_json::{Value, json};
use trunkline_json::with_fields;

use super::file::{Mistake, Profile, ProfileFile};
use super::selection::{ADDRESSES, CREDENTIALS, Source, flag, selected};
use super::store::{Environment, Reference, Store};
use crate::failure::Failure;
use crate::files::file_error;
use crate::output;
use crate::printer::{Listing, Printer};

const EXAMPLES: &str = "Examples:
  trunkline profile set prod --endpoints fra.example.com:7101 \\
      --admin fra.example.com:7120 --ca ca.pem --token-file admin.token
  trunkline status --profile prod
  trunkline profile use prod
  trunkline profile use operator/profile.toml   # a file instead of a name
  trunkline profile use none                    # back to the local cluster

Flags and environment variables take precedence. If one of them sets an address, the whole profile is ignored, so that
its credentials do not reach another cluster. To use them at another address, give both --profile and the address as flags.";

/// Save the addresses and credentials of clusters, and switch between them
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Command {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a profile, or change some of its values. An empty value removes one
    #[command(after_help = EXAMPLES)]
    Set(SetArgs),
    /// Select the profile of all later commands that have neither --profile nor TRUNKLINE_PROFILE
    Use {
        /// The profile's name or file, or `none`
        #[arg(value_name = "NAME|FILE")]
        profile_name: String,
    },
    /// Print a profile, and the environment variables that override it
    Show {
        /// The profile's name or file [default: the selected one]
        #[arg(value_name = "NAME|FILE")]
        profile_name: Option<String>,
    },
    /// List the profiles, and mark the selected one
    List,
    /// Delete a profile. Its certificates and its token file stay
    Delete {
        /// The profile's name
        #[arg(value_name = "NAME")]
        profile_name: String,
    },
}

// These flags have no variables, so that a shell's settings for one cluster do not end up in the profile of another.
#[derive(Debug, Args)]
struct SetArgs {
    /// The profile's name or file
    #[arg(value_name = "NAME|FILE")]
    profile_name: String,
    /// Start with the values of this profile file, instead of the earlier ones
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// Client addresses of the datacenters. A new profile needs them
    #[arg(long, value_name = "[NAME=]HOST:PORT,…")]
    endpoints: Option<String>,
    /// Admin addresses, for operator commands. List one of each datacenter
    #[arg(long, value_name = "HOST:PORT,…")]
    admin: Option<String>,
    /// The CAs to trust, as a PEM file
    #[arg(long, value_name = "FILE")]
    ca: Option<String>,
    /// A file with a bearer token
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// A client or operator certificate, as a PEM file
    #[arg(long, value_name = "FILE")]
    cert: Option<String>,
    /// The private key of that certificate, as a PEM file
    #[arg(long, value_name = "FILE")]
    cert_key: Option<String>,
}

impl Command {
    /// Runs the command, which was parsed from `matches`.
    ///
    /// # Errors
    /// Fails if a profile is missing or invalid, or cannot be written.
    pub fn run(
        self,
        matches: &ArgMatches,
        environment: &Environment,
        out: &mut Printer,
    ) -> Result<(), Failure> {
        let mut profiles = Profiles { store: Store::new(environment), flag: flag(matches), environment, out };
        match self.action {
            Action::Set(args) => profiles.set(&args),
            Action::Use { profile_name } => profiles.make_default(&profile_name),
            Action::Show { profile_name } => profiles.show(profile_name.as_deref()),
            Action::List => profiles.list(),
            Action::Delete { profile_name } => profiles.delete(&profile_name),
        }
    }
}

impl SetArgs {
    /// Returns `profile` with the values of the flags, whose relative paths start at the working directory.
    fn change(&self, mut profile: Profile) -> Result<Profile, Failure> {
        for (flag, list) in [(&self.endpoints, &mut profile.endpoints), (&self.admin, &mut profile.admin)] {
            if let Some(text) = flag {
                *list =
                    text.split(',').map(str::trim).filter(|one| !one.is_empty()).map(str::to_owned).collect();
            }
        }
        let mut resolved = profile.clone();
        for (flag, typed, absolute) in [
            (&self.ca, &mut profile.ca, &mut resolved.ca),
            (&self.token_file, &mut profile.token_file, &mut resolved.token_file),
            (&self.cert, &mut profile.cert, &mut resolved.cert),
            (&self.cert_key, &mut profile.cert_key, &mut resolved.cert_key),
        ] {
            match flag.as_deref() {
                None => {}
                Some("") => (*typed, *absolute) = (None, None),
                Some(path) => {
                    *typed = Some(path.to_owned());
                    *absolute = Some(absolute_path(Path::new(path))?.display().to_string());
                }
            }
        }
        // A pasted token can be recognized only in the text that was typed.
        profile
            .validate()
            .map_err(|Mistake { key, problem }| Failure::Usage(format!("--{key}: {problem}")))?;
        Ok(resolved)
    }
}

fn absolute_path(path: &Path) -> Result<PathBuf, Failure> {
    std::path::absolute(path).map_err(|error| file_error(Path::new("the working directory"), &error))
}

/// The inputs and the output of the subcommands.
struct Profiles<'a> {
    store: Store,
    /// The value of `--profile`.
    flag: Option<&'a str>,
    environment: &'a Environment,
    out: &'a mut Printer,
}

impl Profiles<'_> {
    fn set(&mut self, args: &SetArgs) -> Result<(), Failure> {
        let reference: Reference = args.profile_name.parse().map_err(Failure::Usage)?;
        let exists = self.store.exists(&reference);
        let earlier = match &args.from {
            Some(path) => ProfileFile::read(path)?.resolved(),
            None if exists => self.store.read(&reference)?.written().clone(),
            None => Profile::default(),
        };
        self.store.write(&reference, &args.change(earlier)?)?;
        let file = self.store.read(&reference)?;
        self.warn_of_missing_files(&file);
        let text = match exists {
            true => format!("Changed profile {reference}."),
            false => {
                format!("Created profile {reference}. Select it with --profile or `trunkline profile use`.")
            }
        };
        Ok(self.out.announce(describe(&reference, &file), &text)?)
    }

    fn make_default(&mut self, text: &str) -> Result<(), Failure> {
        let reference = match Reference::parse_optional(text).map_err(Failure::Usage)? {
            Some(Reference::File(path)) => Some(Reference::File(absolute_path(&path)?)),
            other => other,
        };
        let (fields, text) = match &reference {
            Some(reference) => {
                let file = self.store.read(reference)?;
                self.warn_of_missing_files(&file);
                (describe(reference, &file), format!("Commands now use profile {reference}."))
            }
            None => (json!({}), "Commands now use no profile.".to_owned()),
        };
        self.store.set_current(reference.as_ref())?;
        self.warn_of_variables(&[Source::Variable.name()]);
        Ok(self.out.announce(fields, &text)?)
    }

    fn show(&mut self, text: Option<&str>) -> Result<(), Failure> {
        let (reference, source) = match text {
            Some(text) => (text.parse().map_err(Failure::Usage)?, None),
            None => {
                let problem = "no profile is selected; `trunkline profile list` shows those that exist";
                let found = selected(self.flag, self.environment)?;
                let (reference, source) = found.ok_or_else(|| Failure::Failed(problem.to_owned()))?;
                (reference, Some(source.name()))
            }
        };
        let file = self.store.read(&reference)?;
        let selected_by = source.map(|source| source.trim_matches('`'));
        let line = with_fields(describe(&reference, &file), json!({ "selectedBy": selected_by }));
        let source = source.map(|source| format!(", selected by {source}")).unwrap_or_default();
        let (path, values) = (file.path().display(), file.resolved().to_toml());
        self.out
            .print_line(line, &format!("# profile {reference}{source}\n# {path}\n{}", values.trim_end()))?;
        self.out.flush()?;
        self.warn_of_missing_files(&file);
        self.warn_of_variables(&[]);
        Ok(())
    }

    fn list(&mut self) -> Result<(), Failure> {
        let current = selected(self.flag, self.environment)?.map(|(reference, _)| reference);
        let mut references = Vec::from_iter(self.store.names()?.into_iter().map(Reference::Name));
        references.extend(current.clone().filter(|current| !references.contains(current)));
        if references.is_empty() {
            self.out.note("there is no profile; create one with `trunkline profile set`");
            return Ok(());
        }
        let mut table = Listing::new(&["selected", "profile", "endpoints"], &[]);
        for reference in references {
            let is_selected = current.as_ref() == Some(&reference);
            let (fields, summary) = match self.store.read(&reference) {
                Ok(file) => (describe(&reference, &file), file.written().endpoints.join(",")),
                Err(failure) => (
                    json!({"profile": reference.to_string(), "problem": failure.to_string()}),
                    failure.to_string(),
                ),
            };
            let mark = if is_selected { "*" } else { "" };
            let cells = vec![mark.to_owned(), reference.to_string(), output::cell(&summary)];
            self.out.add_row(
                &mut table,
                || with_fields(fields, json!({ "selected": is_selected })),
                cells,
            )?;
        }
        Ok(self.out.print_listing(&table)?)
    }

    fn delete(&mut self, text: &str) -> Result<(), Failure> {
        let reference @ Reference::Name(_) = text.parse::<Reference>().map_err(Failure::Usage)? else {
            return Err(Failure::Usage(format!("{text} is a path, and only a named profile can be deleted")));
        };
        self.store.delete(&reference)?;
        let mut text = format!("Deleted profile {reference}.");
        if self.store.current().is_ok_and(|current| current.as_ref() == Some(&reference)) {
            self.store.set_current(None)?;
            text.push_str(" Commands now use no profile.");
        }
        Ok(self.out.announce(json!({ "profile": reference.to_string() }), &text)?)
    }

    fn warn_of_missing_files(&mut self, file: &ProfileFile) {
        for failure in file.missing_files().values() {
            self.out.note(&format!("warning: {failure}"));
        }
    }

    /// Warns of each variable that overrides a profile, and of those in `others`.
    fn warn_of_variables(&mut self, others: &[&str]) {
        for variable in ADDRESSES.iter().chain(&CREDENTIALS).chain(others) {
            if self.environment.get(variable).is_some() {
                let effect = match ADDRESSES.contains(variable) {
                    true => "so commands in this shell ignore every profile",
                    false => "and takes precedence in this shell",
                };
                self.out.note(&format!("warning: {variable} is set, {effect}"));
            }
        }
    }
}

/// Returns the JSON form of a profile.
fn describe(reference: &Reference, file: &ProfileFile) -> Value {
    let Profile { endpoints, admin, ca, token_file, cert, cert_key } = file.resolved();
    let path = file.path().display().to_string();
    let required =
        json!({"profile": reference.to_string(), "file": path, "endpoints": endpoints, "admin": admin});
    with_fields(required, json!({"ca": ca, "tokenFile": token_file, "cert": cert, "certKey": cert_key}))
}
