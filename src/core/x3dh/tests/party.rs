//! Devices with their keys.

use oncekey_types::{DeviceId, OneTimePreKeyId, SignedPreKeyId, UnixSeconds};
use rand::{SeedableRng, rngs::StdRng};

use crate::{
    Address, AppAd, Bundle, Expectations, Failure, LocalDevice, ReceivedMessage, Suite,
    initiator::Sealed,
    keys::{
        IdentityKeyPair, KemPreKeyId, KemPreKeyKind, KemPreKeyPair, OneTimePreKeyPair,
        SignedPreKeyPair,
    },
    responder::Accepted,
};

pub(crate) const CREATED: UnixSeconds = UnixSeconds(1_000);
pub(crate) const NOW: UnixSeconds = UnixSeconds(1_500);
pub(crate) const EXPIRES: UnixSeconds = UnixSeconds(2_000);

/// A device that can initiate and answer handshakes.
pub(crate) struct Party {
    pub(crate) address: Address,
    pub(crate) identity: IdentityKeyPair,
    pub(crate) spk: SignedPreKeyPair,
    pub(crate) opk: Option<OneTimePreKeyPair>,
    /// The server hands out the first one.
    pub(crate) kem: Vec<KemPreKeyPair>,
    pub(crate) rng: StdRng,
}

pub(crate) fn address(user: &[u8], device: u32) -> Address {
    Address::from_bytes(user, DeviceId(device)).expect("a short name")
}

impl Party {
    /// A device that requires PQXDH, with keys from `seed`: one one-time prekey, one one-time KEM
    /// prekey and one last-resort KEM prekey.
    pub(crate) fn new(user: &str, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let kem = [KemPreKeyKind::OneTime, KemPreKeyKind::LastResort];
        let kem = (5..).zip(kem).map(|(id, kind)| {
            KemPreKeyPair::generate(KemPreKeyId(id), kind, &mut StdRng::seed_from_u64(seed + 100))
        });
        Self {
            kem: kem.collect(),
            address: address(user.as_bytes(), 1),
            identity: IdentityKeyPair::generate(&mut rng),
            spk: SignedPreKeyPair::generate(SignedPreKeyId(7), Suite::Pqxdh, &mut rng),
            opk: Some(OneTimePreKeyPair::generate(OneTimePreKeyId(41), &mut rng)),
            rng,
        }
    }

    pub(crate) fn local(&self) -> LocalDevice<'_> {
        LocalDevice { address: &self.address, identity: &self.identity }
    }

    /// The bundle that a server hands out.
    pub(crate) fn bundle(&mut self) -> Bundle {
        let Self { address, identity, spk, opk, kem, rng } = self;
        Bundle {
            owner: address.clone(),
            identity: *identity.public(),
            signed_prekey: spk.sign(identity, address, CREATED, EXPIRES, rng),
            one_time_prekey: opk.as_ref().map(|opk| opk.sign(identity, address, rng)),
            kem_prekey: kem.first().map(|kem| kem.sign(identity, address, rng)),
        }
    }

    /// Starts a handshake with the owner of `bundle`.
    pub(crate) fn start(&mut self, bundle: Bundle, payload: &[u8]) -> Result<Sealed, Failure> {
        let verified = bundle.verify(NOW, &Expectations::default())?;
        let local = LocalDevice { address: &self.address, identity: &self.identity };
        let initiated = verified.initiate(local, AppAd::default(), &mut self.rng)?;
        Ok(initiated.seal(payload).expect("a short payload"))
    }

    /// Answers a message.
    pub(crate) fn answer(&self, message: &[u8]) -> Result<Accepted, Failure> {
        let received = ReceivedMessage::parse(message, &self.address)?;
        if received.message().signed_prekey_id() != self.spk.id() {
            return Err(Failure::SpkUnknown);
        }
        let opk = match received.message().one_time_prekey_id() {
            None => None,
            Some(id) => {
                let held = self.opk.as_ref().filter(|opk| opk.id() == id);
                Some(held.ok_or(Failure::OpkMissing)?)
            }
        };
        let kem = match received.message().kem_prekey_id() {
            None => None,
            Some(id) => {
                let held = self.kem.iter().find(|kem| kem.id() == id);
                Some(held.ok_or(Failure::KemMissing)?)
            }
        };
        let opened = received.open(self.local(), &self.spk, opk, kem, AppAd::default())?;
        Ok(opened.accept(&Expectations::default())?)
    }
}
