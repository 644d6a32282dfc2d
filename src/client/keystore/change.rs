//! Changes of trust as they are stored.

use oncekey_tlog::{Listed, Proof};
use oncekey_types::{
    ByteString, DeviceId, Seq, TimestampMs, UnixSeconds, UserId, key::DeviceList as WireList,
};
use oncekey_x3dh::{
    device_list::ListedDevice,
    keys::{AccountPublic, AuthenticationPublic, IdentityPublic},
};
use serde::{Deserialize, Serialize};

use super::{KeyStoreError, db::address_of};
use crate::protocol::{
    AccountChanged, Change, Contradiction, DevicesChanged, IdentityChanged, ListContradiction,
    LogContradiction, PinnedDeviceList, StartOver, UnconfirmedList, UnlistedDevices,
};

const EVENT: &str = "trust event";

/// A change as it is stored. Names are stable, never reuse.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stored {
    Identity {
        user: ByteString,
        device: u32,
        pinned: ByteString,
        offered: ByteString,
    },
    Devices {
        user: UserId,
        seq: Seq,
        added: Vec<StoredDevice>,
        renewed: Vec<StoredDevice>,
        removed: Vec<DeviceId>,
        trusted: bool,
    },
    Unlisted {
        user: UserId,
        devices: Vec<(DeviceId, ByteString)>,
    },
    Account {
        user: UserId,
        pinned: ByteString,
        offered: Option<WireList>,
    },
    Contradiction {
        user: UserId,
        kind: Contradiction,
    },
    StartOver {
        user: UserId,
        device: DeviceId,
        at: TimestampMs,
    },
    Log {
        user: UserId,
        shown: Option<Listed>,
        proof: Proof,
    },
    Unconfirmed {
        user: UserId,
        since: TimestampMs,
    },
}

/// A device with its identity key, its authentication key, and when it was added.
type StoredDevice = (DeviceId, ByteString, ByteString, UnixSeconds);

pub(crate) fn encode(change: &Change) -> Result<Vec<u8>, KeyStoreError> {
    let stored = match change.clone() {
        Change::Identity(IdentityChanged { peer, pinned, offered }) => Stored::Identity {
            user: peer.user().to_vec().into(),
            device: peer.device().0,
            pinned: pinned.to_tagged_bytes().to_vec().into(),
            offered: offered.to_tagged_bytes().to_vec().into(),
        },
        Change::Devices(DevicesChanged { user, seq, added, renewed, removed, trusted }) => {
            let devices = |listed: Vec<ListedDevice>| listed.iter().map(stored_device).collect();
            Stored::Devices {
                user,
                seq,
                added: devices(added),
                renewed: devices(renewed),
                removed,
                trusted,
            }
        }
        Change::Unlisted(UnlistedDevices { user, devices }) => {
            let stored =
                |(device, key): (_, IdentityPublic)| (device, key.to_tagged_bytes().into());
            Stored::Unlisted { user, devices: devices.into_iter().map(stored).collect() }
        }
        Change::Account(AccountChanged { user, pinned, offered }) => Stored::Account {
            user,
            pinned: (*pinned.as_bytes()).into(),
            offered: offered.as_ref().map(PinnedDeviceList::to_wire),
        },
        Change::Contradiction(ListContradiction { user, kind }) => {
            Stored::Contradiction { user, kind }
        }
        Change::StartOver(StartOver { user, device, at }) => Stored::StartOver { user, device, at },
        Change::LogContradiction(LogContradiction { user, shown, proof }) => {
            Stored::Log { user, shown, proof }
        }
        Change::Unconfirmed(UnconfirmedList { user, since }) => Stored::Unconfirmed { user, since },
    };
    serde_json::to_vec(&stored).map_err(|_| KeyStoreError::Damaged { record: EVENT })
}

fn stored_device(listed: &ListedDevice) -> StoredDevice {
    let identity = listed.identity.to_tagged_bytes().to_vec().into();
    (listed.device, identity, (*listed.authentication.as_bytes()).into(), listed.added_at)
}

pub(crate) fn decode(bytes: &[u8]) -> Result<Change, KeyStoreError> {
    let damaged = || KeyStoreError::Damaged { record: EVENT };
    let identity =
        |key: &ByteString| IdentityPublic::from_tagged_bytes(&key.0).map_err(|_| damaged());
    let devices = |stored: Vec<StoredDevice>| -> Result<Vec<_>, KeyStoreError> {
        let listed = stored.into_iter().map(|(device, key, authentication, added_at)| {
            let (identity, authentication) =
                (identity(&key)?, AuthenticationPublic::from_bytes(&authentication.0));
            let authentication = authentication.map_err(|_| damaged())?;
            Ok(ListedDevice { device, identity, authentication, added_at })
        });
        listed.collect()
    };
    match serde_json::from_slice(bytes).map_err(|_| damaged())? {
        Stored::Identity { user, device, pinned, offered } => {
            Ok(Change::Identity(IdentityChanged {
                peer: address_of(&user.0, device)?,
                pinned: identity(&pinned)?,
                offered: identity(&offered)?,
            }))
        }
        Stored::Devices { user, seq, added, renewed, removed, trusted } => {
            Ok(Change::Devices(DevicesChanged {
                user,
                seq,
                added: devices(added)?,
                renewed: devices(renewed)?,
                removed,
                trusted,
            }))
        }
        Stored::Unlisted { user, devices } => {
            let devices = devices.iter().map(|(device, key)| Ok((*device, identity(key)?)));
            let devices = devices.collect::<Result<_, KeyStoreError>>()?;
            Ok(Change::Unlisted(UnlistedDevices { user, devices }))
        }
        Stored::Account { user, pinned, offered } => {
            let pinned = AccountPublic::from_bytes(&pinned.0).map_err(|_| damaged())?;
            let offered = offered.map(|list| PinnedDeviceList::from_wire(&list, &user));
            let offered = offered.transpose().map_err(|_| damaged())?;
            Ok(Change::Account(AccountChanged { user, pinned, offered }))
        }
        Stored::Contradiction { user, kind } => {
            Ok(Change::Contradiction(ListContradiction { user, kind }))
        }
        Stored::StartOver { user, device, at } => {
            Ok(Change::StartOver(StartOver { user, device, at }))
        }
        Stored::Log { user, shown, proof } => {
            Ok(Change::LogContradiction(LogContradiction { user, shown, proof }))
        }
        Stored::Unconfirmed { user, since } => {
            Ok(Change::Unconfirmed(UnconfirmedList { user, since }))
        }
    }
}

#[cfg(test)]
mod tests {
    use oncekey_x3dh::{Address, keys::AccountKeyPair};
    use proptest::prelude::*;
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::protocol::{Device, ListChange};

    fn device(number: u32, rng: &mut StdRng) -> Device {
        let account = AccountKeyPair::generate(rng);
        let user = UserId::new("bob").unwrap();
        Device::generate(user, DeviceId(number), Some(account), rng)
    }

    proptest! {
        #[test]
        fn prop_a_change_comes_back_as_it_went(
            seed: u64, number: u32, seq: u64, user in prop::collection::vec(any::<u8>(), 0..255),
            trusted: bool, at in 0u64..1 << 50,
        ) {
            let rng = &mut StdRng::seed_from_u64(seed);
            let (one, two) = (device(number, rng), device(number ^ 1, rng));
            let (bob, at) = (one.user().clone(), TimestampMs(at));
            let add = ListChange::Add(Box::new(one.listed(at)));
            let kinds = [
                Contradiction::RolledBack { pinned: Seq(seq), offered: Seq(seq / 2) },
                Contradiction::Forked { offered: Seq(seq) },
            ];
            let contradictions = kinds.map(|kind| {
                Change::Contradiction(ListContradiction { user: bob.clone(), kind })
            });
            let changes = [
                Change::Identity(IdentityChanged {
                    peer: Address::from_bytes(&user, DeviceId(number)).unwrap(),
                    pinned: *one.identity().public(),
                    offered: *two.identity().public(),
                }),
                Change::Devices(DevicesChanged {
                    user: bob.clone(),
                    seq: Seq(seq),
                    added: vec![one.listed(at)],
                    renewed: vec![two.listed(at), one.listed(at)],
                    removed: vec![DeviceId(number)],
                    trusted,
                }),
                Change::Unlisted(UnlistedDevices {
                    user: bob.clone(),
                    devices: vec![(DeviceId(number), *one.identity().public())],
                }),
                Change::Account(AccountChanged {
                    user: bob.clone(),
                    pinned: *two.account().unwrap().public(),
                    offered: one.next_device_list(None, &add).unwrap().filter(|_| trusted),
                }),
                Change::StartOver(StartOver { user: bob.clone(), device: DeviceId(number), at }),
                Change::LogContradiction(LogContradiction {
                    user: bob.clone(),
                    shown: Some(Listed::none()),
                    proof: Proof {
                        vrf: vec![1; 80].into(),
                        listed: Some(Listed::none()),
                        count: number,
                        other: None,
                        map_path: vec![2; 32].into(),
                        last: vec![3; 68].into(),
                        log_path: vec![4; 64].into(),
                        checkpoint: "a checkpoint\n".to_owned(),
                    },
                }),
                Change::Unconfirmed(UnconfirmedList { user: bob.clone(), since: at }),
            ];
            for change in changes.into_iter().chain(contradictions) {
                let bytes = encode(&change).unwrap();
                prop_assert_eq!(decode(&bytes).unwrap(), change);
                prop_assert!(decode(&bytes[..bytes.len() - 1]).is_err());
            }
        }
    }
}
