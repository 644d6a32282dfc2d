//! What the devices of a benchmark publish, and how their keys are fetched.

use clap::ValueEnum;
use oncekey_types::PreKeyKind;
use serde::Serialize;

/// The client library replaces the keys of both pools after so many first contacts, with one
/// publish.
pub(crate) const REFILL_KEYS: u32 = 10;
/// First contacts with one device. By default, nodes withhold keys after 200, and the last quarter
/// of a pool.
pub(crate) const CONTACTS_PER_DEVICE: u32 = 140;

pub(crate) const X25519_KEY_BYTES: usize = 32;
pub(crate) const KEM_KEY_BYTES: usize = 1568;
/// The Merkle paths of batch signatures do not count as bytes of keys, so they add to the write
/// amplification.
const SIGNATURE_BYTES: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Workload {
    /// First contacts and the refills that they cause, as fast as the servers answer. Connections
    /// stay open, and the servers have seen the tokens before.
    SteadyState,
    /// The same at --rate. Latency counts from the time at which a first contact is due, so stalls
    /// show.
    FixedRate,
    /// The steady state with devices that have just woken up. Each has a token that no server has
    /// seen, and opens its connections with full TLS handshakes.
    NewConnections,
    /// The hourly syncs of idle devices, as fast as the servers answer. Each is one signed request,
    /// with a new token and on a new connection.
    Polls,
}

/// Which one-time prekeys a device has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Profile {
    /// The pools of the client library, which the device refills.
    PostQuantum,
    /// One large pool, which is never refilled. Failovers are measured with it.
    X25519Only,
}

/// A pool as a device publishes it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pool {
    pub(crate) kind: PreKeyKind,
    pub(crate) keys: u32,
}

impl Profile {
    /// The pools in the order of a bundle. The first is that of X25519.
    pub(crate) fn pools(self) -> &'static [Pool] {
        match self {
            Self::PostQuantum => &[
                Pool { kind: PreKeyKind::X25519, keys: 82 },
                Pool { kind: PreKeyKind::MlKem1024, keys: 40 },
            ],
            Self::X25519Only => &[Pool { kind: PreKeyKind::X25519, keys: 200 }],
        }
    }

    /// The body of a fetch that takes one key of each pool.
    pub(crate) fn fetch_body(self) -> &'static str {
        match self {
            Self::PostQuantum => r#"{"kinds":["x25519","ml-kem-1024"]}"#,
            Self::X25519Only => "{}",
        }
    }

    /// Bytes of the keys and signatures that a device publishes, with its signed prekey and its
    /// last-resort KEM prekey.
    pub(crate) fn device_bytes(self) -> u64 {
        let one_time =
            self.pools().iter().map(|pool| u64::from(pool.keys) * signed_bytes(pool.kind));
        one_time.sum::<u64>()
            + signed_bytes(PreKeyKind::X25519)
            + signed_bytes(PreKeyKind::MlKem1024)
    }

    /// Bytes of the keys and signatures that are uploaded for each first contact.
    pub(crate) fn refill_bytes(self) -> u64 {
        self.pools().iter().map(|pool| signed_bytes(pool.kind)).sum()
    }
}

fn signed_bytes(kind: PreKeyKind) -> u64 {
    let key = if kind == PreKeyKind::MlKem1024 { KEM_KEY_BYTES } else { X25519_KEY_BYTES };
    (key + SIGNATURE_BYTES) as u64
}
