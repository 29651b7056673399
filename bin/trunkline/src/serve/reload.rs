//! Reads the configuration again after SIGHUP.

use serde_json::Value;
use trunkline_telemetry::RELOAD_TARGET;
use trunkline_types::Role;

use super::ConfigArgs;
use super::config::{Config, Setting};
use crate::startup_error::StartupError;

/// Tracks the settings that a running process uses, and compares them with its configuration file.
#[derive(Debug)]
pub(super) struct Reloader<'a> {
    args: &'a ConfigArgs,
    roles: &'a [Role],
    /// The values in effect. A setting that needs a restart keeps the value with which the process started.
    running: Vec<Setting>,
}

/// The settings that differ between the running process and its configuration, each as `KEY: OLD -> NEW`.
#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    applied: Vec<String>,
    need_restart: Vec<String>,
}

impl<'a> Reloader<'a> {
    pub(super) fn new(args: &'a ConfigArgs, roles: &'a [Role], running: Vec<Setting>) -> Self {
        Self { args, roles, running }
    }

    /// Reads the configuration, passes it to `apply` if it is valid, and logs the result. `apply` must use exactly
    /// the [reloadable](Setting::is_reloadable) settings.
    pub(super) fn reload(&mut self, apply: impl FnOnce(&Config)) {
        match self.read() {
            Ok((config, Changes { applied, need_restart })) => {
                apply(&config);
                let changed = if applied.is_empty() { "nothing".to_owned() } else { applied.join("; ") };
                tracing::info!(target: RELOAD_TARGET, %changed, "reloaded the configuration");
                if !need_restart.is_empty() {
                    let settings = need_restart.join("; ");
                    tracing::warn!(target: RELOAD_TARGET, %settings, "changed settings need a restart");
                }
            }
            Err(error) => {
                tracing::error!(target: RELOAD_TARGET, %error, "cannot reload; the previous configuration stays in use");
            }
        }
    }

    fn read(&mut self) -> Result<(Config, Changes), StartupError> {
        let sources = self.args.sources()?;
        let config = sources.config()?;
        // Files are not checked, so that an expired certificate does not prevent a change of the log filter.
        config.validate(self.roles)?;
        let show = |setting: &Setting| match setting.public_value() {
            Value::Null => "not set".to_owned(),
            value => value.to_string(),
        };
        let mut changes = Changes::default();
        for (old, new) in self.running.iter_mut().zip(sources.settings()?) {
            if old.value == new.value {
                continue;
            }
            let change = format!("{}: {} -> {}", new.key, show(old), show(&new));
            if new.is_reloadable() {
                changes.applied.push(change);
                *old = new;
            } else {
                changes.need_restart.push(change);
            }
        }
        Ok((config, changes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_reloadable_changes_take_effect() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let write = |lines: &str| {
            std::fs::write(&file, format!("cluster.seeds = [\"a:1\"]\nnode.datacenter = \"nyc\"\n{lines}"))
                .unwrap();
        };
        write("clients.calls-max = 5\nstorage.block-cache = \"1GiB\"");
        let args = ConfigArgs { config: file.path().to_owned(), set: Vec::new() };
        let mut reloader = Reloader::new(&args, &[Role::Push], args.sources().unwrap().settings().unwrap());

        write("clients.calls-max = 6\nclients.polls-max = 0");
        reloader.reload(|_| panic!("an invalid configuration was applied"));

        write("clients.calls-max = 7\nstorage.block-cache = \"1025MiB\"");
        let need_restart = vec![r#"storage.block-cache: "1GiB" -> "1025MiB""#.to_owned()];
        let applied = vec!["clients.calls-max: 5 -> 7".to_owned()];
        assert_eq!(reloader.read().unwrap().1, Changes { applied, need_restart: need_restart.clone() });
        assert_eq!(reloader.read().unwrap().1, Changes { applied: Vec::new(), need_restart });
    }
}
