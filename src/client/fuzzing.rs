//! What this crate decodes and keeps to itself, opened to the fuzz targets.

use oncekey_api::bundle::Bundle as WireBundle;
use oncekey_types::{OneTimePreKeyId, Seq, SignedPreKeyId, UserId};
use oncekey_x3dh::Bundle;

use crate::{
    keystore::{Export, change, export},
    protocol::{BundleMalformed, Device, PinnedDeviceList, packet, wire},
};

/// Parses the bundle of a device of `user`, as a reply brings it.
pub fn bundle(user: &UserId, wire: &WireBundle) -> Result<Bundle, BundleMalformed> {
    wire::bundle(user, wire)
}

/// An export of `device`, which has pinned its own identity key and `list`.
pub fn export_of(device: Device, list: PinnedDeviceList) -> Export {
    Export {
        seq: Seq(7),
        highest_signed_prekey: SignedPreKeyId(12),
        highest_one_time_prekey: OneTimePreKeyId(341),
        identities: vec![(device.address().clone(), *device.identity().public())],
        device_lists: vec![(device.user().clone(), list)],
        trust_events: Vec::new(),
        contacts: Vec::new().into(),
        device,
    }
}

/// The content of an export, as it is locked.
pub fn export_secret(export: &Export) -> Option<Vec<u8>> {
    export.encode().ok().map(|secret| secret.to_vec())
}

/// The content of an export, decoded and encoded again; none when it is refused.
pub fn export_secret_again(secret: &[u8]) -> Option<Vec<u8>> {
    export_secret(&export::decode_secret(secret).ok()?)
}

/// A stored change of trust, decoded and encoded again; none when it is refused.
pub fn change_again(bytes: &[u8]) -> Option<Vec<u8>> {
    change::encode(&change::decode(bytes).ok()?).ok()
}

/// What messengers say to each other, decoded and encoded again; none when it is refused as a packet and as a payload.
pub fn packet_again(bytes: &[u8]) -> Option<Vec<u8>> {
    let payload = packet::decode::<packet::Payload>(bytes).map(|it| packet::encode(&it).to_vec());
    packet::decode::<packet::Packet>(bytes).map(|it| packet::encode(&it).to_vec()).or(payload)
}
