//! Access to the decoders for fuzz targets.

use oncekey_types::HashRange;
use oncekey_x3dh::keys::OperatorKeyPair;

use crate::backup::{frames::Frames, manifest::Manifest};

/// Decodes and encodes a manifest; `None` when it is invalid.
pub fn manifest_again(bytes: &[u8]) -> Option<Vec<u8>> {
    let manifest = Manifest::decode(bytes, operator().public()).ok()?;
    manifest.encode(&operator()).ok().map(|(_, bytes)| bytes)
}

/// Replaces the checksum and the signature of a manifest by valid ones.
pub fn sealed(bytes: &[u8]) -> Option<Vec<u8>> {
    let manifest: Manifest = serde_json::from_slice(bytes).ok()?;
    manifest.encode(&operator()).ok().map(|(_, bytes)| bytes)
}

fn operator() -> OperatorKeyPair {
    OperatorKeyPair::from_seed(&[1; 32])
}

/// Decodes and encodes a file of a backup that arrives in `parts`; `None` when it is invalid.
pub fn file_again<'a>(parts: impl Iterator<Item = &'a [u8]>) -> Option<Vec<u8>> {
    let mut frames = Frames::new(HashRange::ALL);
    let mut written = Vec::new();
    for part in parts {
        frames.push(part);
        while let Some((frame, _)) = frames.next().ok()? {
            written.extend(frame);
        }
    }
    let summary = frames.finish().ok()?;
    assert_eq!(summary.bytes, written.len() as u64, "wrong length");
    Some(written)
}
