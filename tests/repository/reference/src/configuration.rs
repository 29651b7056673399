//! configuration.md. The keys and defaults come from an empty configuration, and the types and descriptions from
//! the source of the option structs.

use serde_json::Value;
use trunkline_server::serve::{Setting, Sources};

use crate::markdown::{Markdown, code};
use crate::page::{self, description};
use crate::source::{Member, members, root};

const SERVER_CRATE: &str = "bin/trunkline";
/// A longer default is written in the description, so that it does not widen the table.
const DEFAULT_COLUMN_CHARS_MAX: usize = 24;

/// The struct that defines a section of the file.
struct Section {
    /// The directory of the crate that declares the struct.
    directory: String,
    fields: Vec<Member>,
    /// The struct's type argument, if it has one.
    argument: String,
}

impl Section {
    /// Finds the struct that the binary names `rust_type`, such as `trunkline_pop::Options`.
    fn find(rust_type: &str) -> Self {
        let (path, argument) = rust_type.trim_end_matches('>').split_once('<').unwrap_or((rust_type, ""));
        let directory = match path.strip_prefix("trunkline_").and_then(|rest| rest.split_once("::")) {
            Some((name, _)) => {
                let folder = kebab_case(name.trim_end_matches("_gateway"));
                let candidates =
                    ["services", "gateways", "crates", "bin"].map(|parent| format!("{parent}/{folder}"));
                candidates.into_iter().find(|path| root().join(path).is_dir()).expect("a workspace crate")
            }
            None => SERVER_CRATE.to_owned(),
        };
        let fields = members(&directory, &format!("struct {}", unqualified(path)));
        let fields = fields.unwrap_or_else(|| panic!("{directory} does not declare {path}"));
        Self { directory, fields, argument: argument.to_owned() }
    }

    /// Returns the name under which the page explains the type of `field`.
    fn type_name(&self, field: &Member) -> String {
        let rust_type = match field.rust_type.strip_prefix("Option<") {
            Some("T>") => &self.argument,
            Some(inner) => inner.trim_end_matches('>'),
            None => &field.rust_type,
        };
        let name = match unqualified(rust_type) {
            "bool" => "boolean",
            "u8" | "u16" | "u32" | "u64" | "usize" | "NonZeroU32" => "integer",
            "f64" => "number",
            "String" | "DatacenterName" | "Role" => "string",
            "Vec<String>" => "list of strings",
            "BTreeMap<DatacenterName, String>" => "table of strings",
            "PathBuf" => "path",
            "Duration" => "duration",
            "ByteSize" => "size",
            list if list.starts_with("Vec<") => "list of tables",
            other => {
                let variants = members(&self.directory, &format!("enum {other}"));
                let variants = variants.unwrap_or_else(|| panic!("{}: unknown type {other}", field.name));
                let names: Vec<_> =
                    variants.iter().map(|variant| code(&variant.name.to_lowercase())).collect();
                return names.join(" or ");
            }
        };
        name.to_owned()
    }

    fn row(&self, section: &str, field: &Member, setting: &Setting) -> [String; 4] {
        let key = kebab_case(&field.name);
        let mut text = per_role_description(section, &key)
            .unwrap_or_else(|| description(&format!("{section}.{key}"), &field.doc));
        let mut default = match &setting.value {
            Value::Null => String::new(),
            Value::String(text) if text.is_empty() => String::new(),
            value => code(&value.to_string()),
        };
        if !default.is_empty() {
            text = without_default(&text);
        }
        if default.len() > DEFAULT_COLUMN_CHARS_MAX {
            text += &format!(" Default: {}.", std::mem::take(&mut default));
        }
        if setting.is_reloadable() {
            text += " **Reloadable.**";
        }
        let variable =
            format!("TRUNKLINE_{section}__{key}").replace('.', "__").replace('-', "_").to_uppercase();
        [code(&key), self.type_name(field), default, format!("{text}<br>`{variable}`")]
    }
}

/// Describes a key of `[advertise]` or `[data]`. These sections share one struct, so its doc comments cannot
/// be specific to either. Returns `None` for other sections.
fn per_role_description(section: &str, role: &str) -> Option<String> {
    match (section, role) {
        ("advertise", _) => Some(format!(
            "The address at which other nodes reach the {role} role. Defaults to `listen.{role}`."
        )),
        ("data", "probe") => Some(format!("Unused, because the {role} role stores nothing.")),
        ("data", "push" | "pop") => Some(format!(
            "The directory in which the {role} role keeps a copy of the cluster map. Defaults to `{role}` in `node.data-dir`."
        )),
        ("data", _) => {
            Some(format!("The data directory of the {role} role. Defaults to `{role}` in `node.data-dir`."))
        }
        _ => None,
    }
}

fn kebab_case(name: &str) -> String {
    name.replace('_', "-")
}

fn unqualified(path: &str) -> &str {
    path.rsplit("::").next().unwrap_or(path)
}

/// Removes the sentence that states the default, because the table has a column with the actual value.
fn without_default(doc: &str) -> String {
    let sentences = doc.split_inclusive(". ").filter(|sentence| !sentence.starts_with("Default"));
    sentences.collect::<String>().trim_end().to_owned()
}

fn node_configuration() -> Markdown {
    let settings = Sources::default().settings().expect("the defaults are valid");
    let (mut page, mut keys) = (Markdown::default(), 0);
    for member in Section::find("Config").fields {
        let (name, section) = (kebab_case(&member.name), Section::find(&member.rust_type));
        keys += write_section(&mut page, &name, &member.doc, &section, &settings);
    }
    assert_eq!(keys, settings.len(), "a section or key was not parsed");
    page
}

/// Writes a section, followed by those inside it. Returns the number of their keys.
fn write_section(
    page: &mut Markdown,
    name: &str,
    doc: &str,
    section: &Section,
    settings: &[Setting],
) -> usize {
    let (mut rows, mut inner) = (Vec::new(), Vec::new());
    for field in &section.fields {
        let key = format!("{name}.{}", kebab_case(&field.name));
        match settings.iter().find(|setting| setting.key == key) {
            Some(setting) => rows.push(section.row(name, field, setting)),
            None => inner.push((key, field)),
        }
    }
    let mut keys = rows.len();
    page.heading(3, &code(&format!("[{name}]")));
    page.block(&description(name, doc));
    page.table(["Key", "Type", "Default", "Description and environment variable"], rows);
    for (key, field) in inner {
        let fields = members(&section.directory, &format!("struct {}", unqualified(&field.rust_type)));
        let fields = fields.unwrap_or_else(|| panic!("there is no setting {key}"));
        let section = Section { directory: section.directory.clone(), fields, argument: String::new() };
        keys += write_section(page, &key, &field.doc, &section, settings);
    }
    keys
}

fn map_file() -> Markdown {
    let mut page = Markdown::default();
    for (heading, rust_type) in
        [("Key", "trunkline_cli::MapFile"), ("Key of a node", "trunkline_cli::NodeEntry")]
    {
        let section = Section::find(rust_type);
        let row = |field: &Member| {
            [code(&kebab_case(&field.name)), section.type_name(field), description(&field.name, &field.doc)]
        };
        page.table([heading, "Type", "Description"], section.fields.iter().map(row));
    }
    page
}

#[test]
fn page_is_current() {
    page::check("configuration.md", "`Config` and the option structs", node_configuration().as_str());
    page::check("configuration.md", "`MapFile`", map_file().as_str());
}
