//! One side of a Double Ratchet session: its state, encryption, decryption and stored form.
//!
//! Section numbers and names such as RK, DHs and PN refer to revision 1 of Signal's Double Ratchet
//! specification.
//!
//! A forged message must not change the session (section 3.5). So decryption advances copies of the
//! root key and the chains, and commits them only after the message has been authenticated.

use alloc::{boxed::Box, vec::Vec};

use oncekey_types::UnixSeconds;
use rand_core::CryptoRng;
use zeroize::{ZeroizeOnDrop, Zeroizing};

use super::{
    chain::{Chain, ChainPublic, Key},
    message::{Header, Message},
    share::{NextShare, SHARE_BYTES, Share},
};
use crate::{
    encode::{Reader, Truncated, Writer},
    keys::{
        DhPublic, KemRatchetKey, NonContributory, RatchetKey, SignedPreKeyPair, SignedPreKeyPublic,
    },
    schedule::SessionKeys,
};

/// How many messages of a chain may be skipped at once (`MAX_SKIP`), and how many skipped message
/// keys a ratchet keeps. Beyond that, it erases the oldest keys.
pub const SKIPPED_MAX: usize = 2000;

/// How many of the peer's earlier chains a ratchet recognizes, to tell a repeated message from a
/// forged one.
const ENDED_MAX: usize = 100;

/// The version of the stored form. A number must never be reused.
const VERSION: u8 = 2;

/// Why a message was not decrypted. The ratchet is unchanged.
///
/// The reason is derived from an unauthenticated header, unless the message came in an
/// [`envelope`](crate::envelope).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RatchetError {
    /// The bytes are too short, or have an unknown version or an invalid ratchet key, or the
    /// ML-KEM share of a new chain is missing or invalid.
    #[error("the bytes are not a ratchet message")]
    Malformed,
    /// The message was decrypted before, or is so late that its key was erased. This is recognized
    /// for the peer's current chain and the 100 before it; older messages get one of the other
    /// errors.
    #[error("the key of the message is erased: the message is repeated or too late")]
    KeyErased,
    /// More than [`SKIPPED_MAX`] earlier messages of one chain are missing. The message can be
    /// decrypted once enough of them have arrived.
    #[error("more than {SKIPPED_MAX} messages before this one are missing")]
    TooFarAhead,
    /// The message was changed or belongs to another session, or one side was restored from an old
    /// copy.
    #[error("the message is not authentic in this session")]
    NotAuthentic,
}

impl From<NonContributory> for RatchetError {
    fn from(_: NonContributory) -> Self {
        Self::Malformed
    }
}

/// One side of a session.
///
/// Store the ratchet after every change, before you send the message or show the plaintext.
/// Otherwise a crash brings back an old state, which uses a message key again or accepts a replay.
pub struct Ratchet {
    /// `th` of the handshake, which is the associated data (AD) of every message.
    transcript: [u8; 32],
    /// RK, the root key.
    root: Key,
    sending: Sending,
    /// The current receiving chain. The initiator has none until it decrypts the first reply.
    receiving: Option<Receiving>,
    /// The peer's earlier chains, oldest first.
    ended: Vec<ChainId>,
    /// MKSKIPPED: the keys of skipped messages, oldest first.
    skipped: Vec<Skipped>,
}

// Every secret field erases itself when it is dropped.
impl ZeroizeOnDrop for Ratchet {}

/// The sending half of the state: our ratchet key pair (DHs), and its share and chain (CKs and Ns).
struct Sending {
    ratchet_key: RatchetKey,
    share: Share,
    chain: Chain,
    /// PN: how many messages the previous sending chain has.
    previous: u32,
}

impl Sending {
    /// Generates a new ratchet key pair and a share, and starts a sending chain towards the peer's
    /// ratchet key: `RK, CKs = KDF_RK(RK, DH(DHs, DHr), SS)`.
    fn start<R: CryptoRng + ?Sized>(
        root: &mut Key,
        peer: &DhPublic,
        share: NextShare,
        previous: u32,
        mut rng: &mut R,
    ) -> Result<Self, NonContributory> {
        let ratchet_key = RatchetKey::generate(rng);
        let dh = ratchet_key.diffie_hellman(peer)?;
        let (share, kem) = share.generate(&mut rng);

        let public = ChainPublic { ratchet_key: ratchet_key.public(), share: &share.bytes };
        let chain = Chain::start(root, &dh, kem.as_ref(), public);
        Ok(Self { ratchet_key, share, chain, previous })
    }
}

/// Identifies a receiving chain by the first bytes of the peer's ratchet key (DHr). A prefix is
/// enough, because it only selects the message key to try. Decryption then authenticates the whole
/// ratchet key as part of the header.
type ChainId = [u8; 8];

fn chain_id(ratchet_key: &DhPublic) -> ChainId {
    core::array::from_fn(|index| ratchet_key.as_bytes()[index])
}

/// The receiving half of the state: the chain (CKr and Nr) of the peer's current ratchet key.
#[derive(Clone)]
struct Receiving {
    id: ChainId,
    chain: Chain,
}

/// The key of a message that has not arrived, although a later message has (section 2.6).
struct Skipped {
    chain: ChainId,
    number: u32,
    /// When the message was skipped, so that its key can expire.
    since: UnixSeconds,
    /// The key is boxed so that it does not move when the list grows or shrinks. A move would leave
    /// a copy in memory that is never erased.
    key: Box<Key>,
}

/// An authenticated plaintext, with the changes of state that [`Ratchet::commit`] has yet to apply.
struct Decrypted {
    receiving: Receiving,
    skipped: Vec<Skipped>,
    plaintext: Zeroizing<Vec<u8>>,
}

impl Receiving {
    fn new(header: &Header<'_>, chain: Chain) -> Self {
        Self { id: chain_id(&header.ratchet_key), chain }
    }

    /// Advances the chain to message `number`, and returns the keys of the messages that it skips
    /// (`SkipMessageKeys`, section 3.5).
    fn skip_to(&mut self, number: u32, now: UnixSeconds) -> Result<Vec<Skipped>, RatchetError> {
        // The number may be forged, so limit the work that it can cause.
        let missing = self.chain.next..number;
        if missing.len() > SKIPPED_MAX {
            return Err(RatchetError::TooFarAhead);
        }

        let mut skipped = Vec::with_capacity(missing.len());
        for number in missing {
            let key = Box::new(self.chain.step());
            skipped.push(Skipped { chain: self.id, number, since: now, key });
        }
        Ok(skipped)
    }

    /// Decrypts a message of this chain. Takes the chain by value, and returns its advanced state
    /// only if the message is authentic.
    fn decrypt(
        mut self,
        message: &Message<'_>,
        transcript: &[u8; 32],
        now: UnixSeconds,
    ) -> Result<Decrypted, RatchetError> {
        if message.header.number < self.chain.next {
            return Err(RatchetError::KeyErased);
        }
        let skipped = self.skip_to(message.header.number, now)?;

        // CKr, MK = KDF_CK(CKr)
        let message_key = self.chain.step();
        let plaintext = message.open(&message_key, transcript).ok_or(RatchetError::NotAuthentic)?;
        Ok(Decrypted { receiving: self, skipped, plaintext })
    }
}

impl Ratchet {
    /// Starts the initiator's side (`RatchetInitAlice`, section 3.3). `peer` is the signed prekey
    /// of the bundle, which serves as the responder's first ratchet key.
    ///
    /// # Errors
    ///
    /// [`NonContributory`] if `peer` has low order.
    pub fn initiator<R: CryptoRng + ?Sized>(
        keys: &SessionKeys,
        peer: &SignedPreKeyPublic,
        rng: &mut R,
    ) -> Result<Self, NonContributory> {
        let mut root = Key::new(*keys.root().as_bytes());
        let sending = Sending::start(&mut root, peer.dh(), NextShare::Empty, 0, rng)?;
        Ok(Self::new(keys, root, sending))
    }

    /// Starts the responder's side from any message of the initiator's first chain, and returns the
    /// ratchet with the plaintext of that message.
    ///
    /// This combines `RatchetInitBob` (section 3.3) with the first decryption. That way the ratchet
    /// never stores the secret of `spk`, and has a sending chain from the start.
    ///
    /// Call this only once for a handshake, and then erase `keys`: a second ratchet would accept
    /// the same messages again.
    ///
    /// # Errors
    ///
    /// [`RatchetError`] if the message is malformed, too far ahead in its chain, or not authentic.
    pub fn responder<R: CryptoRng + ?Sized>(
        keys: &SessionKeys,
        spk: &SignedPreKeyPair,
        message: &[u8],
        now: UnixSeconds,
        rng: &mut R,
    ) -> Result<(Self, Zeroizing<Vec<u8>>), RatchetError> {
        let message = Message::parse(message).ok_or(RatchetError::Malformed)?;
        let header = &message.header;
        if !header.share.is_empty() {
            return Err(RatchetError::Malformed);
        }

        // RK, CKr = KDF_RK(RK, DH(SPK_B, DHr))
        let mut root = Key::new(*keys.root().as_bytes());
        let dh = spk.diffie_hellman(&header.ratchet_key)?;
        let chain = Chain::start(&mut root, &dh, None, header.chain_public());
        let receiving = Receiving::new(header, chain);
        let decrypted = receiving.decrypt(&message, keys.transcript().as_bytes(), now)?;

        // The message is authentic. A new ratchet key takes over from the signed prekey.
        let sending = Sending::start(&mut root, &header.ratchet_key, NextShare::Key, 0, rng)?;
        let mut ratchet = Self::new(keys, root, sending);
        let plaintext = ratchet.commit(decrypted);
        Ok((ratchet, plaintext))
    }

    fn new(keys: &SessionKeys, root: Key, sending: Sending) -> Self {
        let transcript = *keys.transcript().as_bytes();
        Self { transcript, root, sending, receiving: None, ended: Vec::new(), skipped: Vec::new() }
    }

    /// Encrypts `plaintext` with the next key of the sending chain, and erases that key
    /// (`RatchetEncrypt`, section 3.4). The message is at most
    /// [`OVERHEAD_BYTES`](super::OVERHEAD_BYTES) longer than the plaintext.
    pub fn encrypt<R: CryptoRng + ?Sized>(&mut self, plaintext: &[u8], rng: &mut R) -> Vec<u8> {
        let Sending { ratchet_key, share, chain, previous } = &mut self.sending;
        let header = Header {
            ratchet_key: *ratchet_key.public(),
            previous: *previous,
            number: chain.next,
            share: &share.bytes,
        };

        // CKs, MK = KDF_CK(CKs)
        let message_key = chain.step();
        header.seal(&message_key, &self.transcript, plaintext, rng)
    }

    /// Decrypts `message`, and erases its key (`RatchetDecrypt`, section 3.5).
    ///
    /// Messages may arrive out of order. If earlier messages are missing, the ratchet keeps their
    /// keys with the timestamp `now`; see [`erase_skipped_before`](Self::erase_skipped_before).
    ///
    /// # Errors
    ///
    /// [`RatchetError`] if the message is malformed, repeated or too late, too far ahead, or not
    /// authentic. The ratchet is then unchanged.
    pub fn decrypt<R: CryptoRng + ?Sized>(
        &mut self,
        message: &[u8],
        now: UnixSeconds,
        rng: &mut R,
    ) -> Result<Zeroizing<Vec<u8>>, RatchetError> {
        let message = Message::parse(message).ok_or(RatchetError::Malformed)?;
        let id = chain_id(&message.header.ratchet_key);
        let number = message.header.number;

        // A late message uses the key that was kept when it was skipped (`TrySkippedMessageKeys`).
        // Remove the key only after authentication, or a forgery could destroy it.
        let late = self.skipped.iter().position(|key| key.chain == id && key.number == number);
        if let Some(index) = late {
            let plaintext = message.open(&self.skipped[index].key, &self.transcript);
            let plaintext = plaintext.ok_or(RatchetError::NotAuthentic)?;
            self.skipped.remove(index);
            return Ok(plaintext);
        }

        match &self.receiving {
            // The message belongs to the current chain, so only the symmetric ratchet advances.
            Some(receiving) if receiving.id == id => {
                let decrypted = receiving.clone().decrypt(&message, &self.transcript, now)?;
                Ok(self.commit(decrypted))
            }
            // The message belongs to an earlier chain, and we no longer have its key.
            _ if self.ended.contains(&id) => Err(RatchetError::KeyErased),
            // The peer has a new ratchet key.
            _ => self.decrypt_in_new_chain(&message, now, rng),
        }
    }

    /// Decrypts a message that has a new ratchet key, and replaces both chains (`DHRatchet`,
    /// section 3.5). The fresh keys of this step give post-compromise security.
    fn decrypt_in_new_chain<R: CryptoRng + ?Sized>(
        &mut self,
        message: &Message<'_>,
        now: UnixSeconds,
        rng: &mut R,
    ) -> Result<Zeroizing<Vec<u8>>, RatchetError> {
        let header = &message.header;

        // Derive the new receiving chain from a copy of the root key, and authenticate the message.
        // RK, CKr = KDF_RK(RK, DH(DHs, DHr), SS)
        let kem = self.sending.share.receive(header.share).ok_or(RatchetError::Malformed)?;
        let dh = self.sending.ratchet_key.diffie_hellman(&header.ratchet_key)?;
        let mut root = self.root.clone();
        let chain = Chain::start(&mut root, &dh, kem.secret.as_ref(), header.chain_public());
        let decrypted = Receiving::new(header, chain).decrypt(message, &self.transcript, now)?;

        // PN says how many messages the peer has sent in the chain that now ends. Keep the keys of
        // those that have not arrived yet.
        let missing = match self.receiving.clone() {
            Some(mut ending) => ending.skip_to(header.previous, now)?,
            None => Vec::new(),
        };

        // PN = Ns; DHs = GENERATE_DH(); RK, CKs = KDF_RK(RK, DH(DHs, DHr), SS)
        let previous = self.sending.chain.next;
        let sending = Sending::start(&mut root, &header.ratchet_key, kem.next, previous, rng)?;

        // Nothing can fail from here on, so commit the new state.
        self.root = root;
        self.sending = sending;
        if let Some(ending) = &self.receiving {
            self.ended.push(ending.id);
        }
        keep_newest(&mut self.ended, ENDED_MAX);
        self.skipped.extend(missing);
        Ok(self.commit(decrypted))
    }

    /// Stores the advanced receiving chain and the keys that it skipped, and returns the plaintext.
    fn commit(&mut self, decrypted: Decrypted) -> Zeroizing<Vec<u8>> {
        self.receiving = Some(decrypted.receiving);
        self.skipped.extend(decrypted.skipped);
        keep_newest(&mut self.skipped, SKIPPED_MAX);
        decrypted.plaintext
    }

    /// Erases the keys of the messages that were skipped before `time`, and returns whether there
    /// were any. Until then, an attacker who steals the ratchet can read those messages.
    pub fn erase_skipped_before(&mut self, time: UnixSeconds) -> bool {
        let before = self.skipped.len();
        self.skipped.retain(|key| key.since >= time);
        self.skipped.len() < before
    }

    /// Resets the timestamps of skipped message keys to `now`, if they are later than `after`. Call
    /// this when a wrong clock has been corrected, so that the keys are erased neither too early
    /// nor too late.
    pub fn correct_skipped(&mut self, after: UnixSeconds, now: UnixSeconds) {
        for key in self.skipped.iter_mut().filter(|key| key.since > after) {
            key.since = now;
        }
    }

    /// When the oldest of the skipped message keys was stored.
    pub fn oldest_skipped(&self) -> Option<UnixSeconds> {
        self.skipped.iter().map(|key| key.since).min()
    }

    /// Serializes the state for storage. The result contains secret keys and is not encrypted.
    ///
    /// ```text
    /// u8 version = 2 ‖ th ‖ RK ‖ secret ratchet key ‖ lp(share) ‖ lp(the responder's KEM seed)
    /// ‖ CKs ‖ u32 Ns ‖ u32 PN
    /// ‖ (0x01 ‖ chain[8] ‖ CKr ‖ u32 Nr  |  0x00)
    /// ‖ lp(chain[8] of each ended chain)
    /// ‖ u16 count ‖ (chain[8] ‖ u32 N ‖ u64 time ‖ MK) of each skipped message
    /// ```
    pub fn to_bytes(&self) -> Zeroizing<Vec<u8>> {
        // Allocate enough at once, because a reallocation would leave copies of the secrets in
        // freed memory. The fixed fields take at most 254 bytes and the share, and a skipped key
        // takes 52.
        let capacity = 254 + SHARE_BYTES + 8 * self.ended.len() + 52 * self.skipped.len();
        let writer = Writer::with_capacity(capacity)
            .u8(VERSION)
            .raw(&self.transcript)
            .raw(&*self.root)
            .raw(self.sending.ratchet_key.secret());
        let writer = write_share(writer, &self.sending.share);
        let writer = write_chain(writer, &self.sending.chain).u32(self.sending.previous);
        let writer = match &self.receiving {
            Some(receiving) => write_chain(writer.u8(1).raw(&receiving.id), &receiving.chain),
            None => writer.u8(0),
        };

        let count = u16::try_from(self.skipped.len()).unwrap_or(u16::MAX);
        let writer = writer.lp(self.ended.as_flattened()).u16(count);
        let writer = self.skipped.iter().fold(writer, |writer, key| {
            writer.raw(&key.chain).u32(key.number).u64(key.since.0).raw(&**key.key)
        });

        let bytes = Zeroizing::new(writer.finish());
        debug_assert!(bytes.len() <= capacity, "the buffer has grown");
        bytes
    }

    /// Parses the output of [`to_bytes`](Self::to_bytes). Returns `None` if the bytes are malformed
    /// or have an unknown version. The format has no checksum, so the store must detect corruption.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(bytes);
        if reader.u8().ok()? != VERSION {
            return None;
        }

        let transcript = reader.array().ok()?;
        let root = read_key(reader).ok()?;
        let sending = Sending {
            ratchet_key: RatchetKey::from_secret(&*read_key(reader).ok()?),
            share: read_share(reader)?,
            chain: read_chain(reader).ok()?,
            previous: reader.u32().ok()?,
        };
        let receiving = match reader.u8().ok()? {
            0 => None,
            1 => Some(Receiving { id: reader.array().ok()?, chain: read_chain(reader).ok()? }),
            _ => return None,
        };

        let (ended, rest) = reader.lp().ok()?.as_chunks();
        let count = usize::from(reader.u16().ok()?);
        if !rest.is_empty() || ended.len() > ENDED_MAX || count > SKIPPED_MAX {
            return None;
        }
        let skipped = (0..count).map(|_| read_skipped(reader).ok()).collect::<Option<_>>()?;

        if reader.remaining() != 0 {
            return None;
        }
        Some(Self { transcript, root, sending, receiving, ended: ended.to_vec(), skipped })
    }
}

fn keep_newest<T>(list: &mut Vec<T>, limit: usize) {
    list.drain(..list.len().saturating_sub(limit));
}

fn write_chain(writer: Writer, chain: &Chain) -> Writer {
    writer.raw(&*chain.key).u32(chain.next)
}

fn write_share(writer: Writer, share: &Share) -> Writer {
    let seed = share.key.as_ref().map(|key| key.0.as_slice());
    writer.lp(&share.bytes).lp(seed.unwrap_or_default())
}

fn read_share(reader: &mut Reader<'_>) -> Option<Share> {
    let bytes = reader.lp().ok()?;
    let seed = reader.lp().ok()?;
    let key = match (bytes.len(), seed) {
        (0 | SHARE_BYTES, []) => None,
        (SHARE_BYTES, seed) => Some(KemRatchetKey(Zeroizing::new(seed.try_into().ok()?))),
        _ => return None,
    };
    Some(Share { bytes: bytes.to_vec(), key })
}

fn read_key(reader: &mut Reader<'_>) -> Result<Key, Truncated> {
    reader.array().map(Key::new)
}

fn read_chain(reader: &mut Reader<'_>) -> Result<Chain, Truncated> {
    Ok(Chain { key: read_key(reader)?, next: reader.u32()? })
}

fn read_skipped(reader: &mut Reader<'_>) -> Result<Skipped, Truncated> {
    Ok(Skipped {
        chain: reader.array()?,
        number: reader.u32()?,
        since: UnixSeconds(reader.u64()?),
        key: Box::new(read_key(reader)?),
    })
}

#[cfg(test)]
mod tests;
