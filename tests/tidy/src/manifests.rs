//! Checks Cargo manifests: crate layers, restricted dependencies, workspace inheritance and unused
//! dependencies.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use toml::{Table, Value};

use crate::Complaint;

/// The manifest section that declares a dependency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `[dependencies]`.
    Normal,
    /// `[build-dependencies]`.
    Build,
    /// `[dev-dependencies]`.
    Development,
}

/// A direct dependency of a package.
#[derive(Clone, Debug)]
pub struct Dependency {
    /// The name of the package that is depended on.
    pub name: String,
    /// The section that declares the dependency.
    pub kind: Kind,
}

/// A workspace member, as reported by `cargo metadata`.
#[derive(Clone, Debug)]
pub struct Package {
    /// The package name.
    pub name: String,
    /// The layer, from the `floor` key in `[package.metadata]`. `None` if the key is missing.
    pub floor: Option<u64>,
    /// The direct dependencies.
    pub dependencies: Vec<Dependency>,
}

/// The package that unifies the features of dependencies. It has no code, and no code names it.
pub const WORKSPACE_HACK: &str = "trunkline-workspace-hack";
/// Dependencies that are declared for their effect on the build.
const BUILD_ONLY: [&str; 3] = [WORKSPACE_HACK, "librocksdb-sys", "lz4-sys"];

/// The crates of one build, each as its name and version, and its enabled features.
pub type Features = BTreeSet<(String, String)>;

/// Prefixes of dependency names, each with the only packages that may use them outside tests.
const OWNERS: [(&str, &[&str]); 10] = [
    ("rocksdb", &["trunkline-storage"]),
    ("librocksdb", &["trunkline-storage"]),
    ("openraft", &["trunkline-consensus"]),
    ("prost-build", &["trunkline-wire"]),
    ("tonic-prost-build", &["trunkline-wire"]),
    ("protox", &["trunkline-wire"]),
    // Only the binary plugs these into the ports.
    ("trunkline-storage", &["trunkline-node", "trunkline-fuzz"]),
    ("trunkline-consensus", &["trunkline-node", "trunkline-simulation", "trunkline-fuzz"]),
    // Only the binary reads configuration.
    ("figment", &["trunkline-node"]),
    // Test doubles stay out of production code.
    ("trunkline-testkit", &["trunkline-simulation", "trunkline-integration", "trunkline-fuzz"]),
];

/// Checks that each crate depends only on crates of a strictly lower layer. Dev-dependencies are exempt.
pub fn floors(packages: &[Package]) -> Vec<Complaint> {
    let floors: BTreeMap<&str, u64> =
        packages.iter().filter_map(|package| Some((package.name.as_str(), package.floor?))).collect();
    let mut complaints = Vec::new();
    for package in packages {
        let Some(floor) = package.floor else {
            complaints.push(format!("{} names no floor in [package.metadata]", package.name));
            continue;
        };
        for dependency in
            package.dependencies.iter().filter(|dependency| dependency.kind != Kind::Development)
        {
            match floors.get(dependency.name.as_str()) {
                Some(below) if *below >= floor => complaints.push(format!(
                    "{} (layer {floor}) depends on {} (layer {below}): depend only on lower layers",
                    package.name, dependency.name
                )),
                _ => {}
            }
        }
    }
    complaints
}

/// Checks that restricted dependencies, such as RocksDB, are used only by their owning crates.
pub fn owners(packages: &[Package]) -> Vec<Complaint> {
    let mut complaints = Vec::new();
    for package in packages {
        for dependency in
            package.dependencies.iter().filter(|dependency| dependency.kind != Kind::Development)
        {
            for (_, owners) in OWNERS.iter().filter(|(name, _)| dependency.name.starts_with(name)) {
                if !owners.contains(&package.name.as_str()) {
                    let owners = owners.join(" and ");
                    complaints
                        .push(format!("{} depends on {}, which only {owners} may use", package.name, dependency.name));
                }
            }
        }
    }
    complaints
}

/// Checks that a member inherits its dependencies, lints and package keys from the workspace. A member may
/// add features, for example those of tokio that its tests need.
///
/// # Errors
/// Fails if `text` is not valid TOML.
pub fn member(path: &str, text: &str) -> Result<Vec<Complaint>> {
    let manifest: Table = text.parse().with_context(|| path.to_owned())?;
    let mut complaints = Vec::new();
    for section in ["dependencies", "dev-dependencies", "build-dependencies"] {
        let Some(Value::Table(dependencies)) = manifest.get(section) else { continue };
        for (name, value) in dependencies {
            if !is_of_workspace(value) {
                complaints.push(format!("{path}: {name} in [{section}] must say workspace = true"));
            }
        }
    }
    for key in ["version", "edition", "rust-version", "license", "publish"] {
        if !manifest.get("package").and_then(|package| package.get(key)).is_some_and(is_of_workspace) {
            complaints.push(format!("{path}: package.{key} must say workspace = true"));
        }
    }
    if manifest.get("package").and_then(|package| package.get("description")).is_none() {
        complaints.push(format!("{path}: package.description is missing"));
    }
    if !manifest.get("lints").is_some_and(is_of_workspace) {
        complaints.push(format!("{path}: [lints] must say workspace = true"));
    }
    Ok(complaints)
}

fn is_of_workspace(value: &Value) -> bool {
    let Value::Table(table) = value else { return false };
    let elsewhere = ["version", "path", "git"].into_iter().any(|key| table.contains_key(key));
    table.get("workspace").and_then(Value::as_bool) == Some(true) && !elsewhere
}

/// Checks that every workspace dependency in the `root` manifest is used by a member.
///
/// # Errors
/// Fails if `root` is not valid TOML.
pub fn unused(root: &str, packages: &[Package]) -> Result<Vec<Complaint>> {
    let manifest: Table = root.parse().context("Cargo.toml")?;
    let named = manifest.get("workspace").and_then(|workspace| workspace.get("dependencies"));
    let Some(Value::Table(named)) = named else { return Ok(vec!["the root names no dependencies".into()]) };
    let is_used = |name: &str| {
        packages.iter().flat_map(|package| &package.dependencies).any(|dependency| dependency.name == name)
    };
    let unused = named.keys().filter(|name| !is_used(name));
    Ok(unused.map(|name| format!("Cargo.toml: no member uses the workspace dependency {name}")).collect())
}

/// Checks that every dependency of `package` appears in `sources`, the concatenation of its Rust files.
pub fn idle_dependencies(package: &Package, sources: &str) -> Vec<Complaint> {
    let is_named = |name: &str| {
        let name = name.replace('-', "_");
        sources.match_indices(&name).any(|(at, _)| {
            let is_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
            let before = at.checked_sub(1).and_then(|at| sources.as_bytes().get(at));
            let after = sources.as_bytes().get(at + name.len());
            !before.is_some_and(is_word) && !after.is_some_and(is_word)
        })
    };
    let is_idle = |name: &str| !BUILD_ONLY.contains(&name) && !is_named(name);
    let idle = package.dependencies.iter().filter(|dependency| is_idle(&dependency.name));
    idle.map(|dependency| format!("{} declares {} but does not use it", package.name, dependency.name))
        .collect()
}

/// Reports the crates that a build of one package would compile again after a build of the whole workspace.
pub fn missing_features(workspace: &Features, package: &Features) -> Vec<Complaint> {
    let complaint = |(name, enabled): &(String, String)| {
        let wanted: Vec<_> =
            workspace.iter().filter(|(other, _)| other == name).map(|(_, all)| all).collect();
        format!("{name} has the features {enabled:?}, not {wanted:?}: add the rest to crates/workspace-hack")
    };
    package.difference(workspace).map(complaint).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differing_features_are_reported() {
        let build = |features: &str| Features::from([("tokio v1".to_owned(), features.to_owned())]);
        assert_eq!(missing_features(&build("net,rt"), &build("net,rt")), Vec::<String>::new());
        assert_eq!(missing_features(&build("net,rt"), &build("rt")).len(), 1);
    }

    fn package(name: &str, floor: Option<u64>, dependencies: &[(&str, Kind)]) -> Package {
        let dependencies =
            dependencies.iter().map(|(name, kind)| Dependency { name: (*name).into(), kind: *kind });
        Package { name: name.into(), floor, dependencies: dependencies.collect() }
    }

    #[test]
    fn an_arrow_up_or_sideways_is_found_and_one_in_tests_is_not() {
        let packages = [
            package("low", Some(1), &[("high", Kind::Normal), ("serde", Kind::Normal)]),
            package("high", Some(2), &[("low", Kind::Normal), ("beside", Kind::Build)]),
            package("beside", Some(2), &[("high", Kind::Development)]),
            package("nowhere", None, &[]),
        ];
        let complaints = floors(&packages);
        assert_eq!(complaints.len(), 3, "{complaints:?}");
        assert!(complaints[0].starts_with("low (layer 1) depends on high (layer 2)"));
        assert!(complaints[1].starts_with("high (layer 2) depends on beside (layer 2)"));
        assert!(complaints[2].starts_with("nowhere names no floor"));
    }

    #[test]
    fn who_names_what_belongs_to_another_is_found() {
        let packages = [
            package("trunkline-storage", Some(3), &[("rocksdb", Kind::Normal)]),
            package("trunkline-push", Some(4), &[("rocksdb", Kind::Normal), ("openraft-rt", Kind::Normal)]),
            package(
                "trunkline-pop",
                Some(4),
                &[("trunkline-testkit", Kind::Development), ("protox", Kind::Build)],
            ),
        ];
        let complaints = owners(&packages);
        assert_eq!(complaints.len(), 3, "{complaints:?}");
        assert!(complaints[0].starts_with("trunkline-push depends on rocksdb"));
        assert!(complaints[1].starts_with("trunkline-push depends on openraft-rt"));
        assert!(complaints[2].starts_with("trunkline-pop depends on protox"));
    }

    const GOOD: &str = r#"
        [package]
        name = "good"
        description = "What it is."
        version.workspace = true
        edition.workspace = true
        rust-version.workspace = true
        license.workspace = true
        publish.workspace = true
        [dependencies]
        bytes.workspace = true
        tokio = { workspace = true, features = ["test-util"] }
        [lints]
        workspace = true
    "#;

    #[test]
    fn a_member_with_a_version_of_its_own_is_found() {
        assert_eq!(member("good", GOOD).unwrap(), Vec::<String>::new());
        for (old, new) in [
            ("bytes.workspace = true", "bytes = \"1\""),
            ("bytes.workspace = true", "bytes = { path = \"../bytes\" }"),
            ("bytes.workspace = true", "bytes = { workspace = true, version = \"1\" }"),
            ("edition.workspace = true", "edition = \"2021\""),
            ("description", "homepage"),
            ("[lints]", "[other]"),
        ] {
            let complaints = member("bad", &GOOD.replace(old, new)).unwrap();
            assert_eq!(complaints.len(), 1, "{new}: {complaints:?}");
        }
    }

    #[test]
    fn what_nobody_uses_is_found() {
        let root = "[workspace.dependencies]\nbytes = \"1\"\nidle = \"1\"";
        let packages = [package("one", Some(1), &[("bytes", Kind::Development)])];
        assert_eq!(
            unused(root, &packages).unwrap(),
            ["Cargo.toml: no member uses the workspace dependency idle"]
        );
        let package = package("one", Some(1), &[("some-crate", Kind::Normal), ("idle", Kind::Normal)]);
        let complaints = idle_dependencies(&package, "use some_crate::Thing; // idleness");
        assert_eq!(complaints, ["one declares idle but does not use it"]);
    }
}
