//! `trunkline plan`: connects the capacity planner to the generator of deployment files, and prints its result.

use serde_json::json;
use trunkline_capacity::{Args, PlanError};
use trunkline_cli::Printer;
use trunkline_deploy::generate_file;

use crate::startup_error::StartupError;

pub(super) fn run(args: &Args, out: &mut Printer) -> anyhow::Result<()> {
    let output = trunkline_capacity::run(args, generate_file).map_err(|error| match error {
        PlanError::Input(why) => anyhow::Error::from(StartupError::new(why)),
        other => other.into(),
    })?;
    for warning in &output.warnings {
        out.note(&format!("warning: {warning}"));
    }
    if out.is_json() && !output.is_file {
        out.print(&output.summary, |summary, out| write!(out, "{summary}"))?;
    } else {
        out.print_with(|| [json!({ "file": output.text })], |out| out.write_all(output.text.as_bytes()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use trunkline_cli::MapFile;
    use trunkline_types::Role;

    use super::*;

    #[derive(Parser)]
    struct Plan {
        #[command(flatten)]
        args: Args,
    }

    /// Uses fixed constants, so that new measurements do not break the tests. They give 22 stores for the default load.
    fn plan(flags: &str) -> String {
        let words = ["plan", "--measured", "../../capacity/tests/measured.toml"].into_iter();
        let args = Plan::parse_from(words.chain(flags.split(' '))).args;
        trunkline_capacity::run(&args, generate_file).unwrap().text
    }

    fn stores_per_datacenter(map: &MapFile) -> usize {
        map.nodes.iter().filter(|node| node.role == Role::MessageStore).count() / map.datacenters.len()
    }

    fn with_addresses(description: &str) -> String {
        let mut text = description.to_owned();
        for number in 1..=description.matches("<address>").count() {
            text = text.replacen("<address>", &format!("10.0.0.{number}"), 1);
        }
        text
    }

    #[test]
    fn description_is_rejected_until_all_placeholders_are_replaced() {
        let edits: [fn(&str) -> String; 3] = [
            |text| text.replace("<name>", "prod"),
            |text| text.replace("DC", "site"),
            |text| with_addresses(text).replace("<domain>", "pubsub.example"),
        ];
        for (flags, datacenters, stores) in [
            ("--platform systemd", 3, 22),
            ("--platform manual --datacenters 5", 5, 23),
            ("--platform compose --datacenters 2 --rate 10/s", 2, 2),
            ("--platform kubernetes", 3, 22),
            ("--compact --datacenters 1 --rate 10/s", 1, 1),
        ] {
            let description = plan(&format!("--emit cluster {flags}"));
            let generate_without = |omitted: Option<usize>| {
                let applied = edits.iter().enumerate().filter(|(index, _)| Some(*index) != omitted);
                generate_file(&applied.fold(description.clone(), |text, (_, edit)| edit(&text)), "map.toml")
            };
            for omitted in 0..edits.len() {
                assert!(generate_without(Some(omitted)).is_err(), "{flags}: {omitted}");
            }
            let map: MapFile = toml::from_str(&generate_without(None).unwrap()).unwrap();
            assert_eq!(
                (map.datacenters.len(), stores_per_datacenter(&map)),
                (datacenters, stores),
                "{flags}"
            );
        }
    }

    #[test]
    fn map_has_the_result_and_no_reachable_address() {
        let changes = "buckets=8192,copies=3,ordering-group-throughput=1000/s";
        let text = plan(&format!(
            "--emit map --datacenters fra,ams --round-trip 8ms --retention 1h --what-if {changes}"
        ));
        let map: MapFile = toml::from_str(&text).unwrap();
        assert_eq!((map.buckets, map.ordering_groups, map.position_groups), (8_192, Some(10), Some(2)));
        assert_eq!(
            (map.replicas_per_datacenter, map.voters_per_datacenter, stores_per_datacenter(&map)),
            (3, 3, 3)
        );
        assert!(text.contains(r#"name = "fra", round-trip-ms = { ams = 8 }"#), "{text}");
        assert!(map.nodes.iter().all(|node| node.address.contains(".invalid:")), "{text}");
    }

    #[test]
    fn description_with_an_archive_needs_a_location_for_each_datacenter() {
        let description =
            plan("--emit cluster --archive --datacenters fra,ams,lon").replace("<name>", "prod");
        let description = with_addresses(&description);
        assert!(generate_file(&description, "map.toml").unwrap_err().contains("archive"));
        let generated = generate_file(&description.replace("<bucket>", "old-messages"), "map.toml").unwrap();
        for text in [generated, plan("--emit map --archive")] {
            let map: MapFile = toml::from_str(&text).unwrap();
            assert_eq!((map.archive.len(), stores_per_datacenter(&map)), (3, 2), "{text}");
        }
    }

    #[test]
    fn compose_file_has_the_planned_stores() {
        let text = plan("--emit compose");
        let (_, last) = text.split_once("\n  nyc-message-store-22:\n").unwrap();
        let (last, _) = last.split_once("volumes:").unwrap();
        assert!(last.contains("profiles: [full]") && last.contains("mem_limit: 8192m"), "{last}");
        assert!(text.contains(r#"storage.block-cache = "2GiB""#), "{text}");
    }
}
