//! Exposes this crate's private decoders to the fuzz targets.

use oncekey_api::bundle::Bundle as WireBundle;
use oncekey_trust::{
    Context, Evidence, TrustRecord,
    protocol::{
        BundleMalformed, PinnedDeviceList,
        encoding::{decode, encode},
        wire,
    },
};
use oncekey_types::{Epoch, OneTimePreKeyId, SignedPreKeyId, TimestampMs, UserId};
use oncekey_x3dh::Bundle;

use crate::{
    keystore::{Export, export, queues::OwnState},
    protocol::{Device, packet},
};

/// Parses the bundle of a device of `user`, as it comes in a reply.
pub fn bundle(user: &UserId, wire: &WireBundle) -> Result<Bundle, BundleMalformed> {
    wire::bundle(user, wire)
}

/// An export of `device`, which has pinned `list`.
pub fn export_of(device: Device, list: &PinnedDeviceList) -> Export {
    Export {
        last_write: TimestampMs(7),
        highest_signed_prekey: SignedPreKeyId(12),
        highest_one_time_prekey: OneTimePreKeyId(341),
        trust: vec![own_record(&device, list)],
        own: OwnState::default(),
        tombstones: Vec::new(),
        conversations: Vec::new(),
        device,
    }
}

/// The plaintext of an export.
pub fn export_secret(export: &Export) -> Option<Vec<u8>> {
    export.encode().ok().map(|secret| secret.to_vec())
}

/// The plaintext of an export, decoded and encoded again; none when it is refused.
pub fn export_secret_again(secret: &[u8]) -> Option<Vec<u8>> {
    export_secret(&export::decode_secret(secret).ok()?)
}

/// The stored trust record of a device that has published `list`.
pub fn trust_record(device: &Device, list: &PinnedDeviceList) -> Option<Vec<u8>> {
    serde_json::to_vec(&own_record(device, list)).ok()
}

/// A stored trust record, decoded and encoded again; none when it is refused.
pub fn trust_record_again(bytes: &[u8]) -> Option<Vec<u8>> {
    serde_json::to_vec(&serde_json::from_slice::<TrustRecord>(bytes).ok()?).ok()
}

fn own_record(me: &Device, list: &PinnedDeviceList) -> TrustRecord {
    let context = Context { now: TimestampMs(0), me: me.public(), sessions: &[] };
    let evidence = Evidence::OwnListPublished(list, Epoch::FIRST);
    oncekey_trust::apply(TrustRecord::new(me.user().clone()), evidence, &context).record
}

/// A packet or a payload, decoded and encoded again; none when the bytes are neither.
pub fn packet_again(bytes: &[u8]) -> Option<Vec<u8>> {
    let payload: Option<packet::Payload> = decode(bytes);
    let as_payload = payload.map(|payload| encode(&payload).to_vec());
    let packet: Option<packet::Packet> = decode(bytes);
    packet.map(|packet| encode(&packet).to_vec()).or(as_payload)
}
