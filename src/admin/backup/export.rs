//! Prints the devices of a backup as the lines that an import reads.
//!
//! A file has all its device lists before its devices, both in the order of their users. So two
//! readers go through it side by side, and only one user is in memory at a time.

use std::{
    collections::VecDeque,
    io::{self, Write},
};

use oncekey_api::{
    import,
    keys::{PoolKeys, PreKey, SignedPreKey},
};
use oncekey_state_machine::{
    Kind,
    backup::{StoredDevice, device_in, list_in},
    command::DeviceInfo,
    state::Record,
};
use oncekey_types::{ByteString, Epoch, PreKeyKind, escape_output, key};

use crate::backup::{
    changes::CorrectedBackup,
    verify::{Chunks, VerifyError},
};

#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error(transparent)]
    Backup(#[from] VerifyError),
    #[error("cannot write the export")]
    Write(#[from] io::Error),
}

/// How much an export has written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Exported {
    pub users: u64,
    pub devices: u64,
}

/// Writes a line to `out` for each device, except those of the users who were erased since. A
/// user's devices follow each other, the oldest first, because that one is in charge of the
/// account.
///
/// # Errors
///
/// If a file is unreadable or has changed since it was verified, or `out` fails.
pub async fn export(
    corrected: &CorrectedBackup,
    mut out: impl Write,
) -> Result<Exported, ExportError> {
    let CorrectedBackup { backup, erased_users, .. } = corrected;
    let mut exported = Exported::default();

    for file in &backup.manifest.files {
        let mut lists = Cursor::new(backup.read_again(file).await?, Kind::DeviceList);
        let mut records = Cursor::new(backup.read_again(file).await?, Kind::Device);

        while let Some(first) = records.next_if(|_| true).await? {
            // The key of a device is that of its user's list, with the device id appended.
            let Some(device) = device_in(&first) else { continue };
            let user_key = &first.0[1..first.0.len() - device.device.to_bytes().len()];
            let mut devices = vec![device];
            while let Some(record) = records.next_if(|key| key.starts_with(user_key)).await? {
                devices.extend(device_in(&record));
            }

            while lists.next_if(|key| key < user_key).await?.is_some() {}
            let list = lists.next_if(|key| key == user_key).await?;
            let list = list.as_ref().and_then(list_in).map(|(_, list)| list.signed);

            devices.retain(|device| !erased_users.contains(&device.user));
            devices.sort_by_key(|device| device.first_installation);
            exported.users += u64::from(!devices.is_empty());
            for device in devices {
                let json = serde_json::to_string(&line(device, list.clone()));
                writeln!(out, "{}", escape_output(&json.map_err(io::Error::from)?))?;
                exported.devices += 1;
            }
        }
    }

    out.flush()?;
    Ok(exported)
}

/// The records of one kind in a file.
struct Cursor<'a> {
    chunks: Chunks<'a>,
    kind: Kind,
    read: VecDeque<Record>,
    is_at_end: bool,
}

impl<'a> Cursor<'a> {
    fn new(chunks: Chunks<'a>, kind: Kind) -> Self {
        Self { chunks, kind, read: VecDeque::new(), is_at_end: false }
    }

    /// Takes the next record, if its key without the kind's prefix is `wanted`.
    async fn next_if(
        &mut self,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<Record>, VerifyError> {
        while self.read.is_empty() && !self.is_at_end {
            let Some(records) = self.chunks.next_records().await? else { break };
            self.is_at_end = records.last().is_some_and(|(key, _)| Kind::of(key) > Some(self.kind));
            self.read
                .extend(records.into_iter().filter(|(key, _)| Kind::of(key) == Some(self.kind)));
        }

        let is_wanted = self.read.front().is_some_and(|(key, _)| wanted(&key[1..]));
        Ok(if is_wanted { self.read.pop_front() } else { None })
    }
}

/// Gives the keys of a device the form in which it has published them.
fn line(stored: StoredDevice, list: Option<key::DeviceList>) -> import::Device {
    let DeviceInfo { identity_key, registration_id, signed_prekey, last_resort } = stored.info;
    let pool = |kind, prekey| PoolKeys { kind, last_resort: Some(prekey), ..PoolKeys::default() };

    let mut pools = Vec::new();
    for stored in last_resort {
        let key::OneTimePreKey { id, key, signature } = stored.prekey;
        pools.push(pool(stored.kind, PreKey { id: Some(id.0), key, signature }));
    }
    let signed_prekey = signed_prekey.map(|signed| {
        let key::SignedPreKey { id, key, signature, created, expires, kem } = signed;
        let kem = kem.map(|key::KemPreKey { key, signature }| PreKey { id: None, key, signature });
        pools.extend(kem.map(|kem| pool(PreKeyKind::MlKem1024, kem)));
        SignedPreKey { id, key, signature, created, expires }
    });

    let present = |bytes: ByteString| (!bytes.0.is_empty()).then_some(bytes);
    import::Device {
        user: stored.user,
        device: stored.device,
        registration_id,
        identity_key,
        signed_prekey,
        pools,
        authentication_key: present(stored.authentication_key),
        authentication_signature: present(stored.authentication_signature),
        device_list: list,
        epoch: Epoch::FIRST,
    }
}
