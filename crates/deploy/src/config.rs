//! Builds the configuration file of a process, with comments.

use std::fmt;

use toml::Value;
use trunkline_cli::archive_keys;
use trunkline_types::Role;

use crate::cluster::{Cluster, PUSH_POP};
use crate::files::{ARCHIVE_CREDENTIALS, Files, GENERATED};

/// The sections that only the generator sets, because the other files depend on them.
pub(crate) const RESERVED_SECTIONS: [&str; 4] = ["cluster", "listen", "advertise", "data"];
/// The same for single settings.
pub(crate) const RESERVED_SETTINGS: [&str; 6] =
    ["node.name", "node.datacenter", "node.data-dir", "tls.ca", "tls.cert", "tls.key"];

/// A configuration file whose sections and settings keep the order in which they were added.
#[derive(Debug)]
pub(crate) struct ConfigFile {
    title: String,
    sections: Vec<Section>,
}

#[derive(Debug)]
pub(crate) struct Section {
    name: String,
    settings: Vec<Setting>,
}

#[derive(Debug)]
struct Setting {
    comment: Option<&'static str>,
    key: String,
    value: Value,
}

impl ConfigFile {
    /// Returns the settings that every process has. `title` is a comment of one line, and `certs` the directory of its certificate.
    pub(crate) fn new(
        title: String,
        cluster: &Cluster,
        seeds: Vec<String>,
        roles: &[Role],
        certs: &str,
    ) -> Self {
        let mut file = Self { title, sections: Vec::new() };
        file.section("cluster").set("name", cluster.map.name.as_str()).set("seeds", seeds);
        file.section("node");
        file.section("tls")
            .set("ca", format!("{certs}/ca.pem"))
            .because("The files are reloaded when they change.")
            .set("cert", format!("{certs}/tls.crt"))
            .set("key", format!("{certs}/tls.key"));
        file.section("auth").set("jwks-file", format!("{certs}/jwks.json"));
        file.section("listen");
        file.section("advertise");
        if roles.contains(&Role::Pop) {
            file.section("pop")
                .set("webhook-allow", Vec::<String>::new())
                .because("Webhooks are off until you list the addresses that they may call, such as \"public:443\".")
                .set("webhook-key", format!("{certs}/webhook.key"));
        }
        if cluster.archives_in(roles) {
            file.section("archive").set("key-file", format!("{certs}/{}", archive_keys::FILE));
            if cluster.archive_credentials.is_some() {
                file.section("archive").set("credentials-file", format!("{certs}/{ARCHIVE_CREDENTIALS}"));
            }
        }
        if roles.contains(&Role::Probe) {
            file.section("probe").set("token-file", format!("{certs}/token"));
        }
        file
    }

    /// Returns the section `name`, which it appends if it is missing. An empty section is not written.
    pub(crate) fn section(&mut self, name: &str) -> &mut Section {
        let index = self.sections.iter().position(|section| section.name == name).unwrap_or_else(|| {
            self.sections.push(Section { name: name.to_owned(), settings: Vec::new() });
            self.sections.len() - 1
        });
        &mut self.sections[index]
    }

    /// Adds the user's settings for a process with `roles`, and returns the file's text.
    pub(crate) fn finish(mut self, cluster: &Cluster, roles: &[Role]) -> String {
        for (name, settings) in cluster.settings.of(roles).into_iter().flat_map(|(_, sections)| sections) {
            for (key, value) in settings {
                self.section(name).set(key, value.clone());
            }
        }
        self.to_string()
    }
}

impl Section {
    /// Appends a setting, or replaces its value.
    pub(crate) fn set(&mut self, key: &str, value: impl Into<Value>) -> &mut Self {
        match self.settings.iter_mut().find(|setting| setting.key == key) {
            Some(setting) => setting.value = value.into(),
            None => self.settings.push(Setting { comment: None, key: key.to_owned(), value: value.into() }),
        }
        self
    }

    /// Puts a comment above the last setting.
    pub(crate) fn because(&mut self, comment: &'static str) -> &mut Self {
        if let Some(setting) = self.settings.last_mut() {
            setting.comment = Some(comment);
        }
        self
    }
}

impl fmt::Display for ConfigFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# {}\n{GENERATED}", self.title)?;
        for section in self.sections.iter().filter(|section| !section.settings.is_empty()) {
            writeln!(f, "\n[{}]", section.name)?;
            for Setting { comment, key, value } in &section.settings {
                if let Some(comment) = comment {
                    writeln!(f, "# {comment}")?;
                }
                writeln!(f, "{key} = {value}")?;
            }
        }
        Ok(())
    }
}

/// Returns the roles of the containers of `role`.
pub(crate) fn container_roles(role: Role) -> Vec<Role> {
    if role == Role::Pop { PUSH_POP.to_vec() } else { vec![role] }
}

/// Has the user's settings checked for each kind of container. Their real files are incomplete without the environment, or
/// are written by the chart.
pub(crate) fn require_valid_in_containers(cluster: &Cluster, files: &mut Files) {
    for roles in Role::ALL.map(container_roles) {
        let mut file = ConfigFile::new(String::new(), cluster, vec!["seed:1".to_owned()], &roles, "certs");
        file.section("node").set("datacenter", cluster.datacenters[0].name.as_str());
        files.require_valid(file.finish(cluster, &roles), &roles);
    }
}
