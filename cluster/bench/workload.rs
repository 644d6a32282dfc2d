//! What the devices of a benchmark publish, and how their keys are fetched.

use clap::ValueEnum;
use oncekey_types::PreKeyKind;
use serde::Serialize;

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
    /// seen, and opens its connections with full TLS handshakes. Only for --profile library.
    NewConnections,
    /// The hourly syncs of idle devices, as fast as the servers answer. Each is one signed request,
    /// with a new token and on a new connection. Only for --profile library.
    Polls,
}

/// Which one-time prekeys a device has, and who makes its requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Profile {
    /// A backend for Signal's apps, with libsignal's keys: 100 X25519 and 100 ML-KEM-1024 prekeys.
    /// A first contact is a fetch and a count. When fewer than ten keys are left, both pools are
    /// replaced.
    #[default]
    Backend,
    /// Devices with our client library: 82 X25519 and 40 ML-KEM-1024 prekeys. A first contact is a
    /// fetch and two lookups. After ten of them, a device counts its keys and refills both pools.
    Library,
    /// One large pool of the client library, which is never refilled. Failovers are measured with
    /// it.
    #[value(skip)]
    X25519Only,
}

/// How a device refills its pools, with one publish for both.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Refills {
    /// The first contacts that cause a refill.
    pub(crate) contacts: u32,
    /// The new keys of each pool.
    pub(crate) keys: u32,
    /// Whether they replace the keys that are left.
    pub(crate) replace: bool,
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
            Self::Backend => &[
                Pool { kind: PreKeyKind::X25519, keys: 100 },
                Pool { kind: PreKeyKind::MlKem1024, keys: 100 },
            ],
            Self::Library => &[
                Pool { kind: PreKeyKind::X25519, keys: 82 },
                Pool { kind: PreKeyKind::MlKem1024, keys: 40 },
            ],
            Self::X25519Only => &[Pool { kind: PreKeyKind::X25519, keys: 200 }],
        }
    }

    pub(crate) fn refills(self) -> Refills {
        match self {
            Self::Backend => Refills { contacts: 91, keys: 100, replace: true },
            Self::Library | Self::X25519Only => Refills { contacts: 10, keys: 10, replace: false },
        }
    }

    /// How many first contacts one device gets at most. By default, nodes withhold the keys of a
    /// rationed pool after 200, and those of any pool after six fetches by each of the 512 callers.
    pub(crate) fn contacts_per_device(self) -> u32 {
        match self {
            Self::Backend => 2_000,
            Self::Library | Self::X25519Only => 140,
        }
    }

    /// A backend keeps its connections open, and its apps do not sync with the nodes.
    pub(crate) fn workloads(self) -> &'static [Workload] {
        match self {
            Self::Backend => &[Workload::SteadyState, Workload::FixedRate],
            Self::Library | Self::X25519Only => Workload::value_variants(),
        }
    }

    /// The body of a fetch that takes one key of each pool.
    pub(crate) fn fetch_body(self) -> &'static str {
        match self {
            Self::Backend | Self::Library => r#"{"kinds":["x25519","ml-kem-1024"]}"#,
            Self::X25519Only => "{}",
        }
    }

    /// Bytes of the keys and signatures that a device publishes, with its signed prekey and its
    /// last-resort KEM prekey.
    pub(crate) fn device_bytes(self) -> u64 {
        let pools = self.pools().iter();
        let one_time = pools.map(|pool| u64::from(pool.keys) * self.one_time_bytes(pool.kind));
        let reusable = X25519_KEY_BYTES + KEM_KEY_BYTES + 2 * SIGNATURE_BYTES;
        one_time.sum::<u64>() + reusable as u64
    }

    /// Bytes of the keys and signatures that are uploaded for each first contact.
    pub(crate) fn refill_bytes(self) -> u64 {
        let Refills { contacts, keys, .. } = self.refills();
        let one_of_each: u64 = self.pools().iter().map(|pool| self.one_time_bytes(pool.kind)).sum();
        one_of_each * u64::from(keys) / u64::from(contacts)
    }

    /// libsignal does not sign its one-time X25519 prekeys.
    fn one_time_bytes(self, kind: PreKeyKind) -> u64 {
        let bytes = match (self, kind) {
            (_, PreKeyKind::MlKem1024) => KEM_KEY_BYTES + SIGNATURE_BYTES,
            (Self::Backend, _) => X25519_KEY_BYTES,
            _ => X25519_KEY_BYTES + SIGNATURE_BYTES,
        };
        bytes as u64
    }
}
