//! Makes the requests of devices, without their tokens, and for much less CPU time than an app.
//!
//! The signatures are real. The one-time prekeys are random bytes in a valid encoding, whose
//! secrets nobody has.

mod library;
mod libsignal;

use anyhow::Result;
use hyper::Method;
use oncekey_api::{header, path};
use oncekey_types::{DeviceId, Epoch, PreKeyKind, SignedPreKeyId, UserId};
use rand::Rng as _;

pub(crate) use self::{library::LibraryDevice, libsignal::LibsignalDevice};
use crate::{
    request::Request,
    workload::{KEM_KEY_BYTES, Profile, X25519_KEY_BYTES},
};

const DEVICE: DeviceId = DeviceId(1);
const SIGNED_PREKEY: SignedPreKeyId = SignedPreKeyId(1);
/// The id of the first key of each pool. The last-resort KEM prekey of libsignal has the one before.
pub(crate) const FIRST_ID: u32 = 2;

/// The only device of its user.
#[expect(clippy::large_enum_variant, reason = "a population has only one of the two")]
pub(crate) enum Device {
    /// Its backend makes the requests.
    Libsignal(LibsignalDevice),
    Library(LibraryDevice),
}

impl Device {
    pub(crate) fn new(user: UserId, profile: Profile) -> Self {
        match profile {
            Profile::Backend => Self::Libsignal(LibsignalDevice::new(user)),
            Profile::Library | Profile::X25519Only => {
                Self::Library(LibraryDevice::new(user, profile))
            }
        }
    }

    pub(crate) fn user(&self) -> &UserId {
        match self {
            Self::Libsignal(device) => &device.user,
            Self::Library(device) => &device.user,
        }
    }

    /// Takes one key of each of this device's pools, which are those of `profile`.
    pub(crate) fn fetch(&self, profile: Profile) -> Request {
        let request = Request::new(
            Method::POST,
            path::user_bundles(self.user()),
            profile.fetch_body().into(),
        );
        let key = rand::random::<u128>();
        request.with_header(&format!("{}: {key:032x}\r\n", header::IDEMPOTENCY_KEY))
    }

    /// Counts the keys of both pools.
    pub(crate) fn count(&self) -> Request {
        match self {
            Self::Libsignal(device) => device.count(),
            Self::Library(device) => device.count(),
        }
    }

    /// The publish that refills the pools after so many `earlier` refills.
    pub(crate) fn refill(&self, earlier: u32, epoch: Epoch) -> Result<Request> {
        match self {
            Self::Libsignal(device) => device.upload(earlier + 1),
            Self::Library(device) => device.refill(earlier, epoch),
        }
    }
}

/// A public key that passes the checks of a node, and that no store can compress.
fn random_key(kind: PreKeyKind) -> Vec<u8> {
    const KEM_MODULUS: u32 = 3329;
    const KEM_SEED_BYTES: usize = 32;

    if kind != PreKeyKind::MlKem1024 {
        let mut key: [u8; X25519_KEY_BYTES] = rand::random();
        key[X25519_KEY_BYTES - 1] &= 0x7f;
        return key.into();
    }

    let mut key = vec![0; KEM_KEY_BYTES];
    rand::rng().fill_bytes(&mut key);

    // Three bytes hold two coefficients, each of which must be below the modulus (FIPS 203, section
    // 7.2).
    for bytes in key[..KEM_KEY_BYTES - KEM_SEED_BYTES].as_chunks_mut::<3>().0 {
        let pair = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]);
        let (low, high) = ((pair & 0xfff) % KEM_MODULUS, (pair >> 12) % KEM_MODULUS);
        bytes.copy_from_slice(&(high << 12 | low).to_le_bytes()[..3]);
    }
    key
}
