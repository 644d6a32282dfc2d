//! The state of one side, and the form in which it is stored.

use alloc::{boxed::Box, vec::Vec};

use oncekey_types::UnixSeconds;
use rand_core::CryptoRng;
use zeroize::{ZeroizeOnDrop, Zeroizing};

use super::{
    chain::{Chain, Key},
    message::{Header, Message},
};
use crate::{
    encode::{Reader, Truncated, Writer},
    keys::{
        DhPublic, NonContributory, RatchetKey, SharedSecret, SignedPreKeyPair, SignedPreKeyPublic,
    },
    schedule::SessionKeys,
};

/// How many messages of a chain may be skipped at once (`MAX_SKIP`), and how many skipped message keys a ratchet
/// keeps. Beyond that, it erases the oldest keys.
pub const SKIPPED_MAX: usize = 2000;

/// How many of the peer's earlier chains a ratchet recognizes, to tell a repeated message from a forged one.
const ENDED_MAX: usize = 100;

/// The version of the stored form. A number must never be reused.
const VERSION: u8 = 1;

/// Why a message was not decrypted. The ratchet is unchanged.
///
/// The reason is derived from an unauthenticated header, unless the message came in an
/// [`envelope`](crate::envelope).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RatchetError {
    /// The bytes are too short, or have an unknown version or an invalid ratchet key.
    #[error("the bytes are not a ratchet message")]
    Malformed,
    /// The message was decrypted before, or is so late that its key was erased. This is recognized for the
    /// peer's current chain and the 100 before it; older messages are [`NotAuthentic`](Self::NotAuthentic).
    #[error("the key of the message is erased: the message is repeated or too late")]
    KeyErased,
    /// More than [`SKIPPED_MAX`] earlier messages of one chain are missing. The message can be decrypted
    /// once enough of them have arrived.
    #[error("more than {SKIPPED_MAX} messages before this one are missing")]
    TooFarAhead,
    /// The message was changed or belongs to another session, or one side was restored from an old copy.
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
/// Store it after every change, and before a message or a plaintext leaves the program.
pub struct Ratchet {
    transcript: [u8; 32],
    root: Key,
    sending: Sending,
    /// The initiator has none until it reads the first reply.
    receiving: Option<Receiving>,
    /// The peer's earlier chains, oldest first.
    ended: Vec<ChainId>,
    /// The keys of skipped messages, oldest first.
    skipped: Vec<Skipped>,
}

// All secrets in it erase themselves.
impl ZeroizeOnDrop for Ratchet {}

struct Sending {
    ratchet_key: RatchetKey,
    chain: Chain,
    /// PN: how many messages the previous sending chain has.
    previous: u32,
}

impl Sending {
    fn start<R: CryptoRng + ?Sized>(
        root: &mut Key,
        peer: &DhPublic,
        previous: u32,
        rng: &mut R,
    ) -> Result<Self, NonContributory> {
        let ratchet_key = RatchetKey::generate(rng);
        let chain = Chain::start(root, &ratchet_key.diffie_hellman(peer)?);
        Ok(Self { ratchet_key, chain, previous })
    }
}

/// The first bytes of a chain's ratchet key. They only select the message key to try. The whole ratchet key is
/// authenticated with the message.
type ChainId = [u8; 8];

fn chain_id(ratchet_key: &DhPublic) -> ChainId {
    core::array::from_fn(|index| ratchet_key.as_bytes()[index])
}

#[derive(Clone)]
struct Receiving {
    id: ChainId,
    chain: Chain,
}

struct Skipped {
    chain: ChainId,
    number: u32,
    since: UnixSeconds,
    /// The box stays in place when the list grows or shrinks, so that no copy of the key is left behind.
    key: Box<Key>,
}

/// What a message changes in a receiving chain. It takes effect only if the message is authentic.
struct Read {
    receiving: Receiving,
    skipped: Vec<Skipped>,
    plaintext: Zeroizing<Vec<u8>>,
}

impl Receiving {
    fn start(root: &mut Key, header: &Header, secret: &SharedSecret) -> Self {
        Self { id: chain_id(&header.ratchet_key), chain: Chain::start(root, secret) }
    }

    /// Advances the chain to message `number`, and returns the keys of the messages that it skips.
    fn skip_to(&mut self, number: u32, now: UnixSeconds) -> Result<Vec<Skipped>, RatchetError> {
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

    fn read(
        mut self,
        message: &Message<'_>,
        transcript: &[u8; 32],
        now: UnixSeconds,
    ) -> Result<Read, RatchetError> {
        if message.header.number < self.chain.next {
            return Err(RatchetError::KeyErased);
        }
        let skipped = self.skip_to(message.header.number, now)?;
        let plaintext =
            message.open(&self.chain.step(), transcript).ok_or(RatchetError::NotAuthentic)?;
        Ok(Read { receiving: self, skipped, plaintext })
    }
}

impl Ratchet {
    /// Starts the initiator's side. `peer` is the signed prekey of the bundle.
    pub fn initiator<R: CryptoRng + ?Sized>(
        keys: &SessionKeys,
        peer: &SignedPreKeyPublic,
        rng: &mut R,
    ) -> Result<Self, NonContributory> {
        let mut root = Key::new(*keys.root().as_bytes());
        let sending = Sending::start(&mut root, peer.dh(), 0, rng)?;
        Ok(Self::new(keys, root, sending))
    }

    /// Starts the responder's side from any message of the initiator's first chain, and
    /// returns the plaintext of that message. So the ratchet never holds the secret of `spk`, and can always send.
    ///
    /// Call it once for a handshake, and then erase `keys`: a second ratchet would accept the same messages again.
    pub fn responder<R: CryptoRng + ?Sized>(
        keys: &SessionKeys,
        spk: &SignedPreKeyPair,
        message: &[u8],
        now: UnixSeconds,
        rng: &mut R,
    ) -> Result<(Self, Zeroizing<Vec<u8>>), RatchetError> {
        let message = Message::parse(message).ok_or(RatchetError::Malformed)?;
        let peer = &message.header.ratchet_key;
        let mut root = Key::new(*keys.root().as_bytes());
        let receiving = Receiving::start(&mut root, &message.header, &spk.diffie_hellman(peer)?);
        let read = receiving.read(&message, keys.transcript().as_bytes(), now)?;
        let sending = Sending::start(&mut root, peer, 0, rng)?;
        let mut ratchet = Self::new(keys, root, sending);
        let plaintext = ratchet.accept(read);
        Ok((ratchet, plaintext))
    }

    fn new(keys: &SessionKeys, root: Key, sending: Sending) -> Self {
        let transcript = *keys.transcript().as_bytes();
        Self { transcript, root, sending, receiving: None, ended: Vec::new(), skipped: Vec::new() }
    }

    /// Returns a message that is [`OVERHEAD_BYTES`](super::OVERHEAD_BYTES) longer than `plaintext`, and
    /// erases its key.
    pub fn encrypt<R: CryptoRng + ?Sized>(&mut self, plaintext: &[u8], rng: &mut R) -> Vec<u8> {
        let Sending { ratchet_key, chain, previous } = &mut self.sending;
        let header =
            Header { ratchet_key: *ratchet_key.public(), previous: *previous, number: chain.next };
        header.seal(&chain.step(), &self.transcript, plaintext, rng)
    }

    /// Returns the plaintext of `message`, and erases its key. The keys of the messages that it skips are kept with the
    /// time `now`. After an error, the ratchet is unchanged.
    pub fn decrypt<R: CryptoRng + ?Sized>(
        &mut self,
        message: &[u8],
        now: UnixSeconds,
        rng: &mut R,
    ) -> Result<Zeroizing<Vec<u8>>, RatchetError> {
        let message = Message::parse(message).ok_or(RatchetError::Malformed)?;
        let id = chain_id(&message.header.ratchet_key);
        let number = message.header.number;
        let late = self.skipped.iter().position(|key| key.chain == id && key.number == number);
        if let Some(index) = late {
            let plaintext = message.open(&self.skipped[index].key, &self.transcript);
            let plaintext = plaintext.ok_or(RatchetError::NotAuthentic)?;
            self.skipped.remove(index);
            return Ok(plaintext);
        }
        match &self.receiving {
            Some(receiving) if receiving.id == id => {
                let read = receiving.clone().read(&message, &self.transcript, now)?;
                Ok(self.accept(read))
            }
            _ if self.ended.contains(&id) => Err(RatchetError::KeyErased),
            _ => self.decrypt_in_new_chain(&message, now, rng),
        }
    }

    /// The step of the Diffie-Hellman ratchet, which replaces both chains.
    fn decrypt_in_new_chain<R: CryptoRng + ?Sized>(
        &mut self,
        message: &Message<'_>,
        now: UnixSeconds,
        rng: &mut R,
    ) -> Result<Zeroizing<Vec<u8>>, RatchetError> {
        let header = &message.header;
        let mut root = self.root.clone();
        let secret = self.sending.ratchet_key.diffie_hellman(&header.ratchet_key)?;
        let receiving = Receiving::start(&mut root, header, &secret);
        let read = receiving.read(message, &self.transcript, now)?;
        let missing = match self.receiving.clone() {
            Some(mut ending) => ending.skip_to(header.previous, now)?,
            None => Vec::new(),
        };
        let sending = Sending::start(&mut root, &header.ratchet_key, self.sending.chain.next, rng)?;

        // Nothing fails from here on.
        self.root = root;
        self.sending = sending;
        if let Some(ending) = &self.receiving {
            self.ended.push(ending.id);
        }
        keep_newest(&mut self.ended, ENDED_MAX);
        self.skipped.extend(missing);
        Ok(self.accept(read))
    }

    fn accept(&mut self, read: Read) -> Zeroizing<Vec<u8>> {
        self.receiving = Some(read.receiving);
        self.skipped.extend(read.skipped);
        keep_newest(&mut self.skipped, SKIPPED_MAX);
        read.plaintext
    }

    /// Erases the keys of the messages that were skipped before `time`, and returns whether there were any.
    /// Until then, an attacker who steals the ratchet can read those messages.
    pub fn erase_skipped_before(&mut self, time: UnixSeconds) -> bool {
        let before = self.skipped.len();
        self.skipped.retain(|key| key.since >= time);
        self.skipped.len() < before
    }

    /// Treats the messages that were skipped later than `after` as skipped `now`. Call it when a wrong clock was
    /// corrected, so that their keys are erased neither too early nor too late.
    pub fn correct_skipped(&mut self, after: UnixSeconds, now: UnixSeconds) {
        for key in self.skipped.iter_mut().filter(|key| key.since > after) {
            key.since = now;
        }
    }

    /// When the oldest of the skipped message keys was stored.
    pub fn oldest_skipped(&self) -> Option<UnixSeconds> {
        self.skipped.iter().map(|key| key.since).min()
    }

    /// The secret state, to be stored.
    ///
    /// ```text
    /// u8 version = 1 ‖ th ‖ RK ‖ secret ratchet key ‖ CKs ‖ u32 Ns ‖ u32 PN
    /// ‖ (0x01 ‖ chain[8] ‖ CKr ‖ u32 Nr  |  0x00)
    /// ‖ lp(chain[8] of each ended chain)
    /// ‖ u16 count ‖ (chain[8] ‖ u32 N ‖ u64 time ‖ MK) of each skipped message
    /// ```
    pub fn to_bytes(&self) -> Zeroizing<Vec<u8>> {
        // A buffer that grows would leave copies of the secrets in memory.
        let capacity = 186 + 8 * self.ended.len() + 52 * self.skipped.len();
        let writer = Writer::with_capacity(capacity)
            .u8(VERSION)
            .raw(&self.transcript)
            .raw(&*self.root)
            .raw(self.sending.ratchet_key.secret());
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

    /// Parses the output of [`to_bytes`](Self::to_bytes). Returns `None` for another version or form. The form
    /// has no checksum: the store must detect damage.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(bytes);
        if reader.u8().ok()? != VERSION {
            return None;
        }
        let transcript = reader.array().ok()?;
        let root = read_key(reader).ok()?;
        let sending = Sending {
            ratchet_key: RatchetKey::from_secret(&*read_key(reader).ok()?),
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
