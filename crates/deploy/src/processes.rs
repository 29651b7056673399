//! The files of the platforms `systemd` and `manual`: a configuration file for each process, and with systemd its unit.

use std::collections::BTreeSet;

use trunkline_objects::Location;
use trunkline_types::Role;

use crate::cluster::{
    Cluster, Datacenter, Machine, Platform, Process, address, certificate_holder, role_list,
};
use crate::config::ConfigFile;
use crate::files::{Files, GENERATED, MACHINES};

/// The unit of a process with all roles.
const UNIT: &str = include_str!("../../../deploy/systemd/trunkline@.service");
/// The line of [`UNIT`] that the directories of a cluster's archive replace.
const ARCHIVE_DIRECTORY: &str = "StateDirectory=trunkline/archive\n";

pub(crate) fn generate(cluster: &Cluster, files: &mut Files) {
    let mut targets = Vec::new();
    for datacenter in &cluster.datacenters {
        for (machine, process) in datacenter.processes() {
            let (directory, name) = (format!("{MACHINES}/{}", machine.name), &process.name);
            let config = config(cluster, datacenter, machine, process);
            files.text(format!("{directory}/{name}.toml"), config.as_str());
            files.require_valid(config, &process.roles);
            files.process_credentials(&directory, cluster, &process.roles);
            if cluster.platform == Platform::Systemd {
                files.text(format!("{directory}/trunkline@{name}.service"), unit(cluster, &process.roles));
                files.installer(&directory, include_str!("../scripts/systemd.sh"));
            }
            targets.push(datacenter.admin_address(machine, process));
        }
    }
    files.text("prometheus-targets.json", format!("{:#}\n", serde_json::json!([{ "targets": targets }])));
}

fn unit(cluster: &Cluster, roles: &[Role]) -> String {
    let (_comment, unit) = UNIT.split_once("\n\n").expect("a blank line follows the unit's first comment");
    let urls = cluster.map.archive.values().filter(|_| cluster.archives_in(roles));
    let directories: BTreeSet<String> = urls.filter_map(|url| writable_directory(url)).collect();
    let unit = unit.replace(ARCHIVE_DIRECTORY, &String::from_iter(directories));
    format!("{GENERATED}\n\n{}", unit.replace(&role_list(&Role::ALL), &role_list(roles)))
}

/// Returns the line that lets a unit write to the archive location `url`, if that is a directory.
fn writable_directory(url: &str) -> Option<String> {
    let Ok(Location::Directory(path)) = Location::parse(url) else { return None };
    Some(match path.strip_prefix("..") {
        Ok(name) => format!("StateDirectory=trunkline/{}\n", name.display()),
        // With the hyphen, the process also starts while the directory is missing.
        Err(_) => format!("ReadWritePaths=-{}\n", path.display()),
    })
}

fn config(cluster: &Cluster, datacenter: &Datacenter, machine: &Machine, process: &Process) -> String {
    let Process { name, roles } = process;
    let (title, etc, data) = if cluster.platform == Platform::Systemd {
        (
            format!("The unit trunkline@{name} reads this file from /etc/trunkline/{name}.toml."),
            "/etc/trunkline/",
            "/var/lib/trunkline",
        )
    } else {
        (
            format!(
                "In the directory that has certs/, run: trunkline serve {} --config {name}.toml",
                role_list(roles)
            ),
            "",
            "data",
        )
    };
    let voters = cluster.map.nodes.iter().filter(|node| node.role == Role::MessageId);
    let seeds = voters.map(|node| node.address.clone()).collect();
    let certs = format!("{etc}certs/{}", certificate_holder(roles));
    let mut file = ConfigFile::new(title, cluster, seeds, roles, &certs);

    file.section("node").set("datacenter", datacenter.name.as_str());
    // By default, nodes are named after their datacenter and role.
    if *name != datacenter.name {
        file.section("node").set("name", name.as_str());
    }
    file.section("node").set("data-dir", format!("{data}/{name}"));

    let listen = |port| address(&cluster.listen.to_string(), port);
    if roles.contains(&Role::Push) {
        file.section("listen").set("clients", listen(datacenter.clients_port()));
        if cluster.serves_kafka {
            file.section("listen")
                .set("kafka", listen(datacenter.kafka_port))
                .because("Also uses one following port for each broker.");
            file.section("kafka").set("brokers", cluster.kafka_brokers());
        }
    }
    for role in roles {
        let port = datacenter.port(*role);
        file.section("listen").set(role.as_str(), listen(port));
        if address(&machine.host, port) != listen(port) {
            file.section("advertise").set(role.as_str(), address(&machine.host, port));
        }
    }
    file.section("listen").set("admin", listen(datacenter.admin_port(roles[0])));

    // The web console uses the probe's endpoints by default.
    let section = if roles.contains(&Role::Probe) { "probe" } else { "console" };
    file.section(section)
        .set("endpoints", cluster.endpoints().join(","))
        .because("The client addresses of all datacenters.");
    if roles.contains(&Role::Probe) && cluster.serves_kafka {
        let broker = |dc: &Datacenter| format!("{}={}", dc.name, address(&dc.client_host, dc.kafka_port));
        file.section("probe")
            .set("kafka-endpoints", cluster.datacenters.iter().map(broker).collect::<Vec<_>>().join(","));
    }
    file.finish(cluster, roles)
}
