//! Validates the settings that several sections depend on.

use std::net::SocketAddr;

use oncekey_types::{NodeId, limits};

use super::{error::Error, settings::Settings, sources::Setting};

pub(super) fn node_id(settings: &Settings) -> Result<NodeId, Error> {
    settings.node.id.within(1..=NodeId::PLACES - 1).map(NodeId)
}

pub(super) fn cluster_name(setting: &Setting<String>) -> Result<String, Error> {
    let name: String = setting.parsed()?;
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if name.is_empty() || name.len() > limits::CLUSTER_NAME_MAX_BYTES || !name.bytes().all(plain) {
        let reason = format!(
            "must be 1 to {} letters, digits, '-', '_' or '.'",
            limits::CLUSTER_NAME_MAX_BYTES
        );
        return Err(setting.error(reason));
    }
    Ok(name)
}

pub(super) fn admits_by_certificate(settings: &Settings) -> Result<bool, Error> {
    settings.cluster.admission.one_of(&[("operator", false), ("certificate", true)])
}

/// Reads an address to listen on. Port 0 is refused, because the operating system would pick a port
/// that nobody else knows.
pub(super) fn address(setting: &Setting<SocketAddr>) -> Result<SocketAddr, Error> {
    let address: SocketAddr = setting.parsed()?;
    if address.port() == 0 {
        return Err(setting.error("has port 0"));
    }
    Ok(address)
}
