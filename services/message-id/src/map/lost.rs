//! Declares a datacenter lost, so that retention no longer waits for it.

use tokio::time::Instant;
use trunkline_types::{ClusterMap, Datacenter, DatacenterName};
use trunkline_wire::internal::{OrderDeclareDatacenterRequest, OrderDeclareDatacenterResponse};

use super::group::MapGroup;
use crate::error::{InvalidField, MapError};

/// Marks a datacenter in the cluster map as lost, or as no longer lost.
pub(crate) async fn declare(
    group: &MapGroup,
    deadline: Instant,
    request: OrderDeclareDatacenterRequest,
) -> Result<OrderDeclareDatacenterResponse, MapError> {
    let name = DatacenterName(request.datacenter);
    let (map, changed) = group.change(deadline, |map| with_lost_flag(map, &name, request.lost)).await?;
    if changed {
        tracing::info!(datacenter = %name, lost = request.lost, "changed whether a datacenter is declared lost");
    }
    Ok(OrderDeclareDatacenterResponse { map_version: map.version })
}

/// Returns the map with the datacenter's `lost` flag changed, or `None` if it already has that value.
fn with_lost_flag(
    map: &ClusterMap,
    name: &DatacenterName,
    lost: bool,
) -> Result<Option<ClusterMap>, MapError> {
    let unknown = |_| InvalidField::new("datacenter", format!("is {:?}, which is not in the map", name.0));
    let Some(newer) = map.set_lost(name, lost).map_err(unknown)? else { return Ok(None) };
    let are_all_lost = |datacenters: &[Datacenter]| datacenters.iter().all(|datacenter| datacenter.lost);
    if are_all_lost(&newer.datacenters) || are_all_lost(newer.target().datacenters) {
        return Err(InvalidField::new("datacenter", "is the last one that is not lost").into());
    }
    Ok(Some(newer))
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::MapBuilder;

    use super::*;

    #[test]
    fn last_datacenter_cannot_be_lost() {
        let before = ClusterMap { version: 1, ..MapBuilder::three_datacenters().build() };
        let name = |name: &str| DatacenterName(name.to_owned());
        let lost = with_lost_flag(&before, &name("sea"), true).unwrap().unwrap();
        assert_eq!((lost.version, lost.datacenters[2].lost), (2, true));
        assert_eq!(with_lost_flag(&lost, &name("sea"), true).unwrap(), None, "already declared lost");
        let found = with_lost_flag(&lost, &name("sea"), false).unwrap().unwrap();
        assert_eq!(found, ClusterMap { version: 3, ..before });
        let two = with_lost_flag(&lost, &name("nyc"), true).unwrap().unwrap();
        for (name, problem) in [("mci", "the last one"), ("lax", "not in the map")] {
            let error = with_lost_flag(&two, &DatacenterName(name.to_owned()), true).unwrap_err();
            assert!(error.to_string().contains(problem), "{error}");
        }
    }
}
