//! Checks Cargo manifests: crate layers, restricted dependencies, workspace inheritance and unused
//! dependencies.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use toml::{Table, Value};

use crate::Violation;

/// The manifest section that declares a dependency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DependencyKind {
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
    pub kind: DependencyKind,
}

/// A workspace member, as reported by `cargo metadata`.
#[derive(Clone, Debug)]
pub struct Package {
    /// The package name.
    pub name: String,
    /// The directory of the manifest, from the repository root.
    pub directory: String,
    /// The layer, from the `layer` key in `[package.metadata]`. `None` if the key is missing.
    pub layer: Option<u64>,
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
const OWNERS: [(&str, &[&str]); 12] = [
    ("rocksdb", &["trunkline-storage"]),
    ("librocksdb", &["trunkline-storage"]),
    ("openraft", &["trunkline-consensus"]),
    ("object_store", &["trunkline-objects", "trunkline-backup", WORKSPACE_HACK]),
    ("age", &["trunkline-objects", WORKSPACE_HACK]),
    ("prost-build", &["trunkline-api", "trunkline-wire"]),
    ("tonic-prost-build", &["trunkline-api", "trunkline-wire"]),
    ("protox", &["trunkline-api", "trunkline-wire"]),
    // Only the binary and the node plug these into the ports.
    ("trunkline-storage", &["trunkline-server", "trunkline-fuzz"]),
    (
        "trunkline-consensus",
        &[
            "trunkline-node",
            "trunkline-server",
            "trunkline-test-cluster",
            "trunkline-simulation",
            "trunkline-fuzz",
        ],
    ),
    // Only the binary reads configuration.
    ("figment", &["trunkline-server"]),
    // Test doubles stay out of production code.
    ("trunkline-testkit", &["trunkline-test-cluster", "trunkline-simulation", "trunkline-fuzz"]),
];

/// Checks that each crate depends only on crates of a strictly lower layer. Dev-dependencies are exempt.
pub fn layers(packages: &[Package]) -> Vec<Violation> {
    let layers: BTreeMap<&str, u64> =
        packages.iter().filter_map(|package| Some((package.name.as_str(), package.layer?))).collect();
    let mut violations = Vec::new();
    for package in packages {
        let Some(layer) = package.layer else {
            violations.push(format!("{} names no layer in [package.metadata]", package.name));
            continue;
        };
        for dependency in
            package.dependencies.iter().filter(|dependency| dependency.kind != DependencyKind::Development)
        {
            match layers.get(dependency.name.as_str()) {
                Some(dependency_layer) if *dependency_layer >= layer => violations.push(format!(
                    "{} (layer {layer}) depends on {} (layer {dependency_layer}): depend only on lower layers",
                    package.name, dependency.name
                )),
                _ => {}
            }
        }
    }
    violations
}

/// Checks that restricted dependencies, such as RocksDB, are used only by their owning crates.
pub fn owners(packages: &[Package]) -> Vec<Violation> {
    let mut violations = Vec::new();
    for package in packages {
        for dependency in
            package.dependencies.iter().filter(|dependency| dependency.kind != DependencyKind::Development)
        {
            for (_, owners) in OWNERS.iter().filter(|(name, _)| dependency.name.starts_with(name)) {
                if !owners.contains(&package.name.as_str()) {
                    let owners = owners.join(" and ");
                    violations.push(format!(
                        "{} depends on {}, which only {owners} may use",
                        package.name, dependency.name
                    ));
                }
            }
        }
    }
    violations
}

/// Checks that `root` depends on no workspace members other than `allowed`, directly or indirectly.
/// Dev-dependencies are exempt.
pub fn reaches_only(packages: &[Package], root: &str, allowed: &[&str]) -> Vec<Violation> {
    let member = |name: &str| packages.iter().find(|package| package.name == name);
    let Some(start) = member(root) else { return vec![format!("{root} is not a workspace member")] };
    let (mut pending, mut visited, mut violations) = (vec![start], BTreeSet::new(), Vec::new());
    while let Some(package) = pending.pop() {
        let shipped =
            package.dependencies.iter().filter(|dependency| dependency.kind != DependencyKind::Development);
        for dependency in shipped.filter_map(|dependency| member(&dependency.name)) {
            if !allowed.contains(&dependency.name.as_str()) {
                violations.push(format!(
                    "{} depends on {}, which {root} must not need",
                    package.name, dependency.name
                ));
            } else if visited.insert(&dependency.name) {
                pending.push(dependency);
            }
        }
    }
    violations
}

/// Checks that a member inherits its dependencies, lints and package keys from the workspace. A member may
/// add features, for example those of tokio that its tests need.
///
/// # Errors
/// Fails if `text` is not valid TOML.
pub fn member(path: &str, text: &str) -> Result<Vec<Violation>> {
    let manifest: Table = text.parse().with_context(|| path.to_owned())?;
    let mut violations = Vec::new();
    for section in ["dependencies", "dev-dependencies", "build-dependencies"] {
        let Some(Value::Table(dependencies)) = manifest.get(section) else { continue };
        for (name, value) in dependencies {
            if !is_inherited(value) {
                violations.push(format!("{path}: {name} in [{section}] must say workspace = true"));
            }
        }
    }
    for key in ["version", "edition", "rust-version", "license", "publish"] {
        if !manifest.get("package").and_then(|package| package.get(key)).is_some_and(is_inherited) {
            violations.push(format!("{path}: package.{key} must say workspace = true"));
        }
    }
    if manifest.get("package").and_then(|package| package.get("description")).is_none() {
        violations.push(format!("{path}: package.description is missing"));
    }
    if !manifest.get("lints").is_some_and(is_inherited) {
        violations.push(format!("{path}: [lints] must say workspace = true"));
    }
    Ok(violations)
}

fn is_inherited(value: &Value) -> bool {
    let Value::Table(table) = value else { return false };
    let elsewhere = ["version", "path", "git"].into_iter().any(|key| table.contains_key(key));
    table.get("workspace").and_then(Value::as_bool) == Some(true) && !elsewhere
}

/// Checks that every workspace dependency in the `root` manifest is used by a member.
///
/// # Errors
/// Fails if `root` is not valid TOML.
pub fn unused_workspace_dependencies(root: &str, packages: &[Package]) -> Result<Vec<Violation>> {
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
pub fn unused_dependencies(package: &Package, sources: &str) -> Vec<Violation> {
    let is_named = |name: &str| {
        let name = name.replace('-', "_");
        sources.match_indices(&name).any(|(at, _)| {
            let is_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
            let before = at.checked_sub(1).and_then(|at| sources.as_bytes().get(at));
            let after = sources.as_bytes().get(at + name.len());
            !before.is_some_and(is_word) && !after.is_some_and(is_word)
        })
    };
    let is_unused = |name: &str| !BUILD_ONLY.contains(&name) && !is_named(name);
    let unused = package.dependencies.iter().filter(|dependency| is_unused(&dependency.name));
    unused
        .map(|dependency| format!("{} declares {} but does not use it", package.name, dependency.name))
        .collect()
}

/// Reports the crates that a build of one package would compile again after a build of the whole workspace.
pub fn missing_features(workspace: &Features, package: &Features) -> Vec<Violation> {
    let violation = |(name, enabled): &(String, String)| {
        let wanted: Vec<_> =
            workspace.iter().filter(|(other, _)| other == name).map(|(_, all)| all).collect();
        format!("{name} has the features {enabled:?}, not {wanted:?}: add the rest to crates/workspace-hack")
    };
    package.difference(workspace).map(violation).collect()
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

    fn package(name: &str, layer: Option<u64>, dependencies: &[(&str, DependencyKind)]) -> Package {
        let dependencies =
            dependencies.iter().map(|(name, kind)| Dependency { name: (*name).into(), kind: *kind });
        Package {
            name: name.into(),
            directory: format!("crates/{name}"),
            layer,
            dependencies: dependencies.collect(),
        }
    }

    #[test]
    fn layer_violations_are_reported() {
        let packages = [
            package("low", Some(1), &[("high", DependencyKind::Normal), ("serde", DependencyKind::Normal)]),
            package("high", Some(2), &[("low", DependencyKind::Normal), ("beside", DependencyKind::Build)]),
            package("beside", Some(2), &[("high", DependencyKind::Development)]),
            package("nowhere", None, &[]),
        ];
        let violations = layers(&packages);
        assert_eq!(violations.len(), 3, "{violations:?}");
        assert!(violations[0].starts_with("low (layer 1) depends on high (layer 2)"));
        assert!(violations[1].starts_with("high (layer 2) depends on beside (layer 2)"));
        assert!(violations[2].starts_with("nowhere names no layer"));
    }

    #[test]
    fn restricted_dependencies_are_reported() {
        let packages = [
            package("trunkline-storage", Some(3), &[("rocksdb", DependencyKind::Normal)]),
            package(
                "trunkline-push",
                Some(4),
                &[("rocksdb", DependencyKind::Normal), ("openraft-rt", DependencyKind::Normal)],
            ),
            package(
                "trunkline-pop",
                Some(4),
                &[("trunkline-testkit", DependencyKind::Development), ("protox", DependencyKind::Build)],
            ),
        ];
        let violations = owners(&packages);
        assert_eq!(violations.len(), 3, "{violations:?}");
        assert!(violations[0].starts_with("trunkline-push depends on rocksdb"));
        assert!(violations[1].starts_with("trunkline-push depends on openraft-rt"));
        assert!(violations[2].starts_with("trunkline-pop depends on protox"));
    }

    #[test]
    fn indirect_dependencies_are_reported() {
        let packages = [
            package(
                "client",
                Some(2),
                &[("api", DependencyKind::Normal), ("wire", DependencyKind::Development)],
            ),
            package("api", Some(1), &[("wire", DependencyKind::Build), ("serde", DependencyKind::Normal)]),
            package("wire", Some(0), &[]),
        ];
        assert_eq!(
            reaches_only(&packages, "client", &["api"]),
            ["api depends on wire, which client must not need"]
        );
        assert_eq!(reaches_only(&packages, "client", &["api", "wire"]), Vec::<String>::new());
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
    fn missing_inheritance_is_reported() {
        assert_eq!(member("good", GOOD).unwrap(), Vec::<String>::new());
        for (old, new) in [
            ("bytes.workspace = true", "bytes = \"1\""),
            ("bytes.workspace = true", "bytes = { path = \"../bytes\" }"),
            ("bytes.workspace = true", "bytes = { workspace = true, version = \"1\" }"),
            ("edition.workspace = true", "edition = \"2021\""),
            ("description", "homepage"),
            ("[lints]", "[other]"),
        ] {
            let violations = member("bad", &GOOD.replace(old, new)).unwrap();
            assert_eq!(violations.len(), 1, "{new}: {violations:?}");
        }
    }

    #[test]
    fn unused_dependencies_are_reported() {
        let root = "[workspace.dependencies]\nbytes = \"1\"\nidle = \"1\"";
        let packages = [package("one", Some(1), &[("bytes", DependencyKind::Development)])];
        assert_eq!(
            unused_workspace_dependencies(root, &packages).unwrap(),
            ["Cargo.toml: no member uses the workspace dependency idle"]
        );
        let package = package(
            "one",
            Some(1),
            &[("some-crate", DependencyKind::Normal), ("idle", DependencyKind::Normal)],
        );
        let violations = unused_dependencies(&package, "use some_crate::Thing; // idleness");
        assert_eq!(violations, ["one declares idle but does not use it"]);
    }
}
