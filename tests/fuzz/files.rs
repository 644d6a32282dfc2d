//! Files that people bring: backups, exports, configurations, histories.

use std::path::Path;

use oncekey_admin::backup::fuzzing::{file_again, manifest_again, sealed};
use oncekey_client::{
    StoreKey, StoreSecret,
    fuzzing::{export_of, export_secret, export_secret_again, trust_record},
    handshake::Export,
};
use oncekey_harness::{check, history::History};
use oncekey_server::{Config, Overrides};
use oncekey_types::DeviceId;
use oncekey_x3dh::keys::{AccountKeyPair, AuthenticationKeyPair, IdentityKeyPair};

use crate::{
    examples::{DEVICE, NOW, bob, device_list},
    state::backup_chunks,
    target::{choose, chosen, comes_back, take},
};

/// Reads a part of a backup.
type Part = fn(&[u8]);

const PARTS: &[Part] = &[
    |manifest| comes_back(manifest, manifest_again),
    |manifest| {
        if let Some(manifest) = sealed(manifest) {
            comes_back(&manifest, manifest_again);
        }
    },
    file,
];

pub(crate) fn backup(data: &[u8]) {
    if let Some((part, bytes)) = choose(PARTS, data) {
        part(bytes);
    }
}

/// However a stream is cut, it is refused or written as it came.
fn file(data: &[u8]) {
    let Some((cut, stream)) = data.split_first() else { return };
    let whole = file_again(std::iter::once(stream));
    if let Some(written) = &whole {
        take();
        assert_eq!(written, stream, "what is written is not what came");
    }
    let in_parts = file_again(stream.chunks(usize::from(*cut) + 1));
    assert_eq!(whole, in_parts, "the backup depends on the cuts");
}

pub(crate) fn backups() -> Vec<Vec<u8>> {
    let manifest = serde_json::json!({
        "format": 10, "backup": "09".repeat(16), "cluster": "test", "cluster_id": "c1", "epoch": 1,
        "without_quorum": false, "cluster_version": 1,
        "taken_ms": NOW, "program": "0.1.0",
        "members": [{"id": 1, "peer": "a:1", "public": "a:2"}],
        "files": [{
            "name": "users-00000000.backup", "hashes": {"start": 0, "end": 1_u64 << 32}, "bytes": 1000,
            "sha256": "07".repeat(32), "users": 2, "devices": 3, "one_time_prekeys": 40,
            "newest_signed_prekey_ms": NOW,
        }],
        "totals": {
            "users": 2, "devices": 3, "one_time_prekeys": 40, "newest_signed_prekey_ms": NOW,
        },
        "checksum": "00".repeat(32), "signature": "",
    })
    .to_string();
    let right = sealed(manifest.as_bytes()).expect("it is a manifest");
    let frames = backup_chunks().iter().fold(vec![7], |mut stream, chunk| {
        let length = u32::try_from(chunk.len()).expect("the state is small");
        stream.extend(length.to_be_bytes());
        stream.extend(chunk);
        stream
    });
    vec![chosen(0, &right), chosen(1, manifest.as_bytes()), chosen(2, &frames)]
}

fn key() -> StoreSecret {
    StoreKey::from_bytes(&[7; 32]).into()
}

pub(crate) fn run_export(data: &[u8]) {
    // Nobody can make a box without the key, but for those who hold it.
    if let Ok(export) = Export::from_bytes(data, &key()) {
        take();
        assert_eq!(*export.device.user(), bob(), "a forged export opens");
    }
    comes_back(data, export_secret_again);
}

pub(crate) fn exports() -> Vec<Vec<u8>> {
    let list = device_list();
    let account = DEVICE.account().map(|account| AccountKeyPair::from_seed(&account.to_seed()));
    let identity = DEVICE.identity().to_seed().expect("it was made from one");
    let device = oncekey_client::internal::Device::from_keys(
        bob(),
        DeviceId(1),
        IdentityKeyPair::from_seed(&identity),
        AuthenticationKeyPair::from_seed(&DEVICE.authentication().to_seed()),
        account,
    );
    let export = export_of(device, &list);
    let secret = export_secret(&export).expect("the device has its seed");
    vec![secret, export.to_bytes(&key()).expect("the device has its seed")]
}

pub(crate) fn trust_records() -> Vec<Vec<u8>> {
    let list = device_list();
    Vec::from_iter(trust_record(&DEVICE, &list))
}

const FILE: u8 = 0;
const VARIABLES: u8 = 1;

/// A configuration is taken or refused, and read the same way twice.
pub(crate) fn configuration(data: &[u8]) {
    let Some((form, text)) = choose(&[FILE, VARIABLES], data) else { return };
    let Ok(text) = std::str::from_utf8(text) else { return };
    let read = || match form {
        FILE => {
            let file = Some((Path::new("node.toml"), text));
            Config::from_sources(file, [], &Overrides::default())
        }
        _ => {
            let lines = text.lines().filter_map(|line| line.split_once('='));
            let variables = lines.map(|(name, value)| (name.to_owned(), value.to_owned()));
            Config::from_sources(None, variables, &Overrides::default())
        }
    };
    match (read(), read()) {
        (Ok(one), Ok(other)) => {
            take();
            assert_eq!((one.http, one.admin), (other.http, other.admin));
        }
        (Err(one), Err(other)) => assert_eq!(one.to_string(), other.to_string()),
        _ => panic!("a configuration is taken once and refused once"),
    }
}

pub(crate) fn configurations() -> Vec<Vec<u8>> {
    let file = "[node]\nid = 1\ndata_dir = \"data\"\n[cluster]\njoin = [\"a:1\"]\n[log]\n\
                format = \"json\"\n[policy]\nper_caller_capacity = 0\n";
    let variables = "ONCEKEY_NODE_ID=1\nONCEKEY_NODE_DATA_DIR=data\nONCEKEY_CLUSTER_JOIN=[\"a:1\"]\n\
                     ONCEKEY_LISTEN_PUBLIC=[::1]:8080\nONCEKEY_HTTP_CONNECTIONS_MAX=2048\n";
    let example = oncekey_server::config::example();
    vec![chosen(0, file.as_bytes()), chosen(1, variables.as_bytes()), chosen(0, example.as_bytes())]
}

/// A history is read or refused, and one that is read can be checked.
pub(crate) fn history(data: &[u8]) {
    if let Ok(history) = History::read(data) {
        take();
        let _ = check::check(&history).to_string();
    }
}

pub(crate) fn histories() -> Vec<Vec<u8>> {
    vec![include_bytes!("history.jsonl").to_vec()]
}
