//! `trunkline cluster generate`: writes the files of all machines from the description of a cluster.

use std::path::{Path, PathBuf};

use clap::Args;
use trunkline_cli::Printer;
use trunkline_deploy::{Changes, Deployment, FixedNumber, GenerateError, Platform};

use crate::serve::Sources;
use crate::startup_error::StartupError;

/// Write the configuration, certificates and units of every machine from one file. Safe to repeat
#[derive(Debug, Args)]
#[command(after_help = "A description has the cluster's name, and its datacenters with their machines:

  name = \"prod\"
  datacenters = [
    { name = \"a\", machine = \"10.1.0.1\", round-trip-ms = { b = 8, c = 15 } },
    { name = \"b\", machine = \"10.2.0.1\", round-trip-ms = { c = 9 } },
    { name = \"c\", machine = \"10.3.0.1\" },
  ]

cluster.example.toml explains all keys, also those for Docker Compose and Kubernetes.
It is in share/doc/trunkline of the release, and in deploy/ of the source.

After an edit, run the command again. It keeps the CA, the keys and the tokens.

Examples:
  trunkline cluster generate cluster.toml")]
pub(super) struct Generate {
    /// The description of the cluster
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The directory that receives the files [default: the cluster's name, next to FILE]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

impl Generate {
    pub(super) fn run(self, out: &mut Printer) -> anyhow::Result<()> {
        let convert = |error: GenerateError| match error {
            GenerateError::Invalid(why) => anyhow::Error::from(StartupError::new(why)),
            other => other.into(),
        };
        let deployment = Deployment::read(&self.file, |text, roles| {
            let config = Sources::of_text("the description", text).config();
            config.and_then(|config| config.validate(roles)).map_err(|error| error.to_string())
        });
        let deployment = deployment.map_err(convert)?;
        let directory = self.out.unwrap_or_else(|| self.file.with_file_name(deployment.name()));
        let changes = deployment.write(&directory).map_err(convert)?;

        for warning in deployment.warnings() {
            out.note(&format!("warning: {warning}"));
        }
        for FixedNumber { key, previous, current } in &changes.changed_fixed_numbers {
            out.note(&format!(
                "warning: {key} has changed from {previous} to {current}. That works only for a cluster that has not been initialized with {previous}."
            ));
        }
        let mut fields = serde_json::to_value(&changes)?;
        fields["directory"] = directory.display().to_string().into();
        Ok(out.announce(fields, &describe(&deployment, &changes, &directory))?)
    }
}

/// Returns the result, and the commands that apply it.
fn describe(deployment: &Deployment, changes: &Changes, directory: &Path) -> String {
    let path = |name: &str| shell_word(&directory.join(name));
    let (profile, map) = (path("profile.toml"), path("map.toml"));
    let mut steps: Vec<String> = match deployment.platform() {
        Platform::Systemd | Platform::Compose => {
            changes.changed_machines.iter().map(|machine| format!("{} {machine}", path("install"))).collect()
        }
        Platform::Manual => {
            let copy = |machine: &String| {
                format!(
                    "# Copy {} to its machine, and start its processes.",
                    path(&format!("machines/{machine}"))
                )
            };
            changes.changed_machines.iter().map(copy).collect()
        }
        Platform::Kubernetes => {
            let install = |name: &str| {
                [
                    format!("# In the Kubernetes cluster of {name}:"),
                    format!("{} {} | kubectl apply --server-side -f -", path("secrets"), path("certs")),
                    format!(
                        "helm upgrade --install {name} CHART --namespace trunkline --values {}",
                        path(&format!("values/{name}.yaml"))
                    ),
                ]
            };
            deployment.datacenters().flat_map(install).collect()
        }
    };
    let mut text = format!("The files of the cluster {} are in {}.", deployment.name(), directory.display());
    // Containers initialize the cluster themselves.
    let init = matches!(deployment.platform(), Platform::Systemd | Platform::Manual)
        .then(|| format!("trunkline cluster init --map {map} --profile {profile}"));
    let locations =
        deployment.locations().map(|(name, url)| format!("{name}={}", shell_word(Path::new(url))));
    let set_locations =
        format!("trunkline archive set {} --profile {profile}", Vec::from_iter(locations).join(" "));
    if changes.locations_changed {
        let comment = "# If the cluster is already initialized, once its stores run with these files:";
        steps.extend([comment.to_owned(), set_locations]);
    }
    let apply = format!("trunkline cluster apply --map {map} --profile {profile}");
    if changes.is_first_run {
        text += &format!("\nKeep {} secret, and back it up.", path("certs"));
        steps.extend(init);
        steps.push(format!("trunkline profile use {profile}"));
    } else if !changes.changed_fixed_numbers.is_empty() {
        text += "\nIf the cluster was initialized with the previous numbers, undo the change and generate the files again.\n\
                 To change its numbers, back it up and restore it into a new cluster (docs/operations/resizing.md).";
        if let Some(init) = init {
            steps.extend(["# If the cluster has not been initialized:".to_owned(), init]);
        }
        // The previous map need not be that of the initialization.
        steps.extend([
            "# Only if this run has restored the numbers that it was initialized with:".to_owned(),
            apply,
        ]);
    } else if changes.map_changed {
        steps.extend(["# If the cluster is already initialized:".to_owned(), apply]);
    }
    if changes.is_archive_key_new && !changes.is_first_run {
        text += &format!(
            "\nBack up {} again, because archived messages are lost without its new key.",
            path("certs")
        );
    }
    for machine in &changes.reduced_machines {
        steps.push(format!(
            "# Then disable the processes on {machine} that are no longer in the description."
        ));
    }
    if steps.is_empty() {
        format!("{text} No machine has changed.")
    } else {
        format!("{text}\nNext:\n  {}", steps.join("\n  "))
    }
}

/// Returns `path` as one word of a shell command.
fn shell_word(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn apply_is_recommended_only_if_the_cluster_accepts_the_map() {
        let directory = tempfile::tempdir().unwrap();
        let (file, out) = (directory.path().join("cluster.toml"), directory.path().join("prod"));
        let generate = |buckets: u32, stores: &str| {
            let datacenter = format!("[[datacenters]]\nname = 'a'\nmachine = '10.0.0.1'\n{stores}");
            fs::write(&file, format!("name = 'prod'\nbuckets = {buckets}\n{datacenter}")).unwrap();
            let deployment = Deployment::read(&file, |_, _| Ok(())).unwrap();
            let text = describe(&deployment, &deployment.write(&out).unwrap(), &out);
            ["cluster init", "already initialized:\n  trunkline cluster apply", "undo the change"]
                .map(|advice| text.contains(advice))
        };
        assert_eq!(generate(4096, ""), [true, false, false]);
        assert_eq!(generate(8192, ""), [true, false, true]);
        assert_eq!(generate(8192, "stores.b = '10.0.0.2'"), [false, true, false]);
    }

    #[test]
    fn new_locations_come_with_the_command_that_sets_them() {
        let directory = tempfile::tempdir().unwrap();
        let (file, out) = (directory.path().join("cluster.toml"), directory.path().join("prod"));
        let generate = |url: &str| {
            let datacenter = "[[datacenters]]\nname = 'a'\nmachine = '10.0.0.1'";
            fs::write(&file, format!("name = 'prod'\narchive = '{url}'\n{datacenter}")).unwrap();
            let deployment = Deployment::read(&file, |_, _| Ok(())).unwrap();
            describe(&deployment, &deployment.write(&out).unwrap(), &out)
        };
        assert!(!generate("../archive").contains("archive set"), "`cluster init` sets them");
        assert!(generate("s3://b?region=c").contains("trunkline archive set a='s3://b?region=c' --profile"));
        assert!(!generate("s3://b?region=c").contains("archive set"));
    }
}
