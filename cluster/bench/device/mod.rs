//! Makes the requests of devices, without their tokens, and for much less CPU time than an app.
//!
//! The signatures are real. The one-time prekeys are random bytes in a valid encoding, whose
//! secrets nobody has.

mod keys;
mod library;
mod libsignal;

use anyhow::Result;
use hyper::Method;
use oncekey_api::{header, path};
use oncekey_types::{Epoch, UserId};

pub(crate) use self::{keys::FIRST_ID, library::LibraryDevice, libsignal::LibsignalDevice};
use crate::{request::Request, workload::Profile};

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
