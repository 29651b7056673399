//! `trunkline config`: shows and checks the configuration that `trunkline serve` would use.

use std::fmt::Write as _;
use std::io::{self, Write as _};

use clap::{Args, Subcommand};
use serde_json::json;
use trunkline_types::Role;

use super::ConfigArgs;
use super::config::Setting;

/// The column at which the source of a value starts, unless the value is longer.
const SOURCE_COLUMN: usize = 48;

/// Show or check the configuration of `trunkline serve`
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print the effective configuration as TOML, with the source of each value. Secrets are not printed
    #[command(after_help = "Examples:
  trunkline config show --config nyc.toml
  trunkline config show --config nyc.toml | grep -v '# default'")]
    Show {
        /// The roles, as for `trunkline serve`. They do not change the output
        #[arg(value_delimiter = ',', value_name = "ROLE[,ROLE…]")]
        roles: Vec<Role>,
        #[command(flatten)]
        config: ConfigArgs,
        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
    },
    /// Validate the configuration and the files that it names, without opening a port or a data directory
    #[command(after_help = "Examples:
  trunkline config check push,pop --config nyc.toml")]
    Check {
        /// The roles, as for `trunkline serve`. Without them, checks that depend on a role are skipped
        #[arg(value_delimiter = ',', value_name = "ROLE[,ROLE…]")]
        roles: Vec<Role>,
        #[command(flatten)]
        config: ConfigArgs,
    },
}

impl Inspect {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let text = match self.command {
            Command::Show { config, json, roles: _ } => {
                let settings = config.sources()?.settings()?;
                if json { as_json(&settings) } else { as_toml(&settings)? }
            }
            Command::Check { roles, config: args } => {
                let config = args.sources()?.config()?;
                config.check(&roles)?;
                for warning in config.warnings(&roles) {
                    eprintln!("warning: {warning}");
                }
                let names: Vec<&str> = roles.iter().map(|role| role.as_str()).collect();
                match names.is_empty() {
                    true => {
                        "the configuration is valid; give the roles to check their listeners too\n".to_owned()
                    }
                    false => format!("the configuration is valid for {}\n", names.join(", ")),
                }
            }
        };
        match io::stdout().write_all(text.as_bytes()) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
            _ => Ok(()),
        }
    }
}

fn as_json(settings: &[Setting]) -> String {
    let line = |setting: &Setting| {
        let Setting { key, source, .. } = setting;
        let (value, reloadable) = (setting.public_value(), setting.is_reloadable());
        json!({ "key": key, "value": value, "source": source, "reloadable": reloadable }).to_string() + "\n"
    };
    settings.iter().map(line).collect()
}

fn as_toml(settings: &[Setting]) -> anyhow::Result<String> {
    let (mut text, mut current) = (String::new(), "");
    for setting in settings {
        let (section, key) = setting.key.split_once('.').expect("every key is in a section");
        if section != current {
            writeln!(text, "{}[{section}]", if current.is_empty() { "" } else { "\n" })?;
            current = section;
        }
        let assignment = match setting.public_value() {
            serde_json::Value::Null => format!("# {key} is not set"),
            value => format!("{key} = {}", toml::Value::try_from(value)?),
        };
        let reloadable = if setting.is_reloadable() { ", reloadable" } else { "" };
        writeln!(text, "{assignment:<SOURCE_COLUMN$} # {}{reloadable}", setting.source)?;
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve::Sources;

    #[test]
    fn output_is_an_equivalent_configuration() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let values = |text: &str| {
            std::fs::write(&file, text).unwrap();
            let settings = Sources::read(file.path(), &[]).unwrap().settings().unwrap();
            let pairs: Vec<_> =
                settings.iter().map(|setting| (setting.key.clone(), setting.value.clone())).collect();
            (as_toml(&settings).unwrap(), pairs)
        };
        let (shown, original) = values(
            "storage.block-cache = 123456789\n\
             auth.issuers = [{ name = \"a\", issuer = \"https://a\", audience = \"b\" }]",
        );
        assert!(shown.contains("block-cache = \"123456789B\" "), "{shown}");
        assert_eq!(values(&shown).1, original);
    }
}
