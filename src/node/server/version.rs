//! Refuses requests that nodes of the first cluster version could not decode (ADR 26).

use oncekey_api::{Code, Problem};
use oncekey_raft::Node;
use oncekey_state_machine::ClusterVersion;
use oncekey_types::AnyDeviceId;

/// Fails unless the second cluster version is active. `feature` is what the request uses.
pub(crate) fn check_second(node: &Node, feature: &str) -> Result<(), Problem> {
    if node.active_version() >= ClusterVersion::SECOND {
        return Ok(());
    }

    let detail = format!(
        "{feature} needs cluster version {}, which is not active at this node; after an upgrade, \
         run `oncekey cluster finalize`",
        ClusterVersion::SECOND
    );
    Err(Problem::new(Code::NotReady, detail))
}

/// Fails if one of the `devices` has a name, and the cluster cannot store names yet.
pub(crate) fn check_named(
    node: &Node,
    devices: impl IntoIterator<Item = AnyDeviceId>,
) -> Result<(), Problem> {
    if devices.into_iter().all(|device| device.name().is_none()) {
        return Ok(());
    }
    check_second(node, "a device with a name")
}
