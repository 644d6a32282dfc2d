//! Signed checkpoints: c2sp.org/signed-note, c2sp.org/tlog-checkpoint and
//! c2sp.org/tlog-cosignature, with Ed25519.

use std::{fmt, str::FromStr};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use oncekey_types::UnixSeconds;

use crate::{Hash, tree::SIZE_MAX};

/// Maximum length of a note in bytes. The signatures of 16 witnesses fit.
pub(crate) const NOTE_MAX_BYTES: usize = 8192;

/// The signature type of a log's key.
const ED25519: u8 = 0x01;
/// The signature type of a witness's key, whose signatures also cover a timestamp.
const COSIGNATURE: u8 = 0x04;

/// Why a signed checkpoint is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoteError {
    #[error("the signed note is longer than {NOTE_MAX_BYTES} bytes")]
    TooLong,
    #[error("malformed signed checkpoint: {0}")]
    Malformed(&'static str),
    #[error("the signature of {0} is missing or invalid")]
    Unsigned(String),
}

/// The head of a log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Checkpoint {
    /// The name of the log.
    pub origin: String,
    /// The number of entries in the log.
    pub size: u64,
    /// Root of the tree of all entries.
    pub root: Hash,
}

/// The text of a checkpoint, without signatures.
impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n{}\n{}", self.origin, self.size, STANDARD.encode(self.root))
    }
}

impl FromStr for Checkpoint {
    type Err = NoteError;

    fn from_str(text: &str) -> Result<Self, NoteError> {
        let mut lines = text.split_terminator('\n');
        let mut next_line = || {
            let line = lines.next().filter(|line| !line.is_empty());
            line.ok_or(NoteError::Malformed("expected an origin, a tree size and a root hash"))
        };
        let origin = next_line()?;
        let size = next_line()?;
        let root = next_line()?;

        let size: u64 = size.parse().map_err(|_| NoteError::Malformed("invalid tree size"))?;
        let root = STANDARD.decode(root).ok().and_then(|root| root.try_into().ok());
        let root = root.ok_or(NoteError::Malformed("invalid root hash"))?;
        let checkpoint = Self { origin: origin.to_owned(), size, root };

        // Accept only the canonical text. That also refuses the extension lines that the format
        // allows, which nobody here would check.
        if size > SIZE_MAX || checkpoint.to_string() != text {
            return Err(NoteError::Malformed("non-canonical encoding"));
        }
        Ok(checkpoint)
    }
}

/// The name and the public key of a log or a witness, as in a policy: `name+id+base64(type ‖ key)`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VerifierKey {
    name: String,
    kind: u8,
    key: VerifyingKey,
}

impl VerifierKey {
    fn new(name: String, kind: u8, key: VerifyingKey) -> Self {
        Self { name, kind, key }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether this is the key of a witness, not of a log.
    pub fn is_witness(&self) -> bool {
        self.kind == COSIGNATURE
    }

    /// The same key under another name; `None` if that is not a valid name for a log or a witness.
    pub(crate) fn renamed(&self, name: String) -> Option<Self> {
        is_name(&name).then(|| Self::new(name, self.kind, self.key))
    }

    pub(crate) fn is_same_key(&self, other: &Self) -> bool {
        self.key == other.key
    }

    /// Returns the key id, by which a signature line refers to this key.
    fn id(&self) -> [u8; 4] {
        use sha2::{Digest as _, Sha256};
        let parts = [self.name.as_bytes(), b"\n", &[self.kind], self.key.as_bytes()];
        let [a, b, c, d, ..]: Hash = Sha256::digest(parts.concat()).into();
        [a, b, c, d]
    }
}

impl fmt::Display for VerifierKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = [&[self.kind], &self.key.as_bytes()[..]].concat();
        write!(f, "{}+{:08x}+{}", self.name, u32::from_be_bytes(self.id()), STANDARD.encode(key))
    }
}

/// The string is not a valid verifier key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("expected an Ed25519 key of the form NAME+ID+KEY, with an ID that matches the key")]
pub struct InvalidVerifierKey;

impl FromStr for VerifierKey {
    type Err = InvalidVerifierKey;

    fn from_str(text: &str) -> Result<Self, InvalidVerifierKey> {
        let parse = || {
            // The base64 of the key may contain plus signs, but the name and the id cannot.
            let (name, rest) = text.split_once('+')?;
            let key = STANDARD.decode(rest.split_once('+')?.1).ok()?;
            let (&kind, key) = key.split_first()?;
            let key = VerifyingKey::from_bytes(key.try_into().ok()?).ok()?;

            if !matches!(kind, ED25519 | COSIGNATURE) || !is_name(name) {
                return None;
            }
            if key.is_weak() {
                return None;
            }
            Some(Self::new(name.to_owned(), kind, key))
        };

        // Formatting the key recomputes its id, so this comparison also checks the id.
        parse().filter(|key| key.to_string() == text).ok_or(InvalidVerifierKey)
    }
}

/// Whether logs and witnesses can have this name.
pub(crate) fn is_name(name: &str) -> bool {
    let is_valid =
        |character: char| !character.is_whitespace() && !character.is_control() && character != '+';
    !name.is_empty() && name.len() <= 255 && name.chars().all(is_valid)
}

/// A checkpoint with the signatures of its log and of witnesses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Note {
    pub checkpoint: Checkpoint,
    signatures: Vec<SignatureLine>,
}

/// One signature of a note, with the name and the id of the key that made it.
#[derive(Clone, PartialEq, Eq, Debug)]
struct SignatureLine {
    name: String,
    id: [u8; 4],
    signature: Vec<u8>,
}

impl fmt::Display for SignatureLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let signature = STANDARD.encode([&self.id[..], &self.signature].concat());
        writeln!(f, "\u{2014} {} {signature}", self.name)
    }
}

impl FromStr for SignatureLine {
    type Err = NoteError;

    fn from_str(line: &str) -> Result<Self, NoteError> {
        let parse = || {
            let (name, signature) = line.strip_prefix("\u{2014} ")?.split_once(' ')?;
            let signature = STANDARD.decode(signature).ok()?;
            let (id, signature) = signature.split_first_chunk()?;
            is_name(name).then(|| Self {
                name: name.to_owned(),
                id: *id,
                signature: signature.to_vec(),
            })
        };

        parse().ok_or(NoteError::Malformed("invalid signature line"))
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.checkpoint)?;
        self.signatures.iter().try_for_each(|line| line.fmt(f))
    }
}

impl FromStr for Note {
    type Err = NoteError;

    fn from_str(text: &str) -> Result<Self, NoteError> {
        if text.len() > NOTE_MAX_BYTES {
            return Err(NoteError::TooLong);
        }

        let parts = text.rsplit_once("\n\n").filter(|_| text.ends_with('\n'));
        let (checkpoint, signatures) = parts.ok_or(NoteError::Malformed(
            "expected an empty line before the signatures and a newline after them",
        ))?;

        let signatures = signatures.split_terminator('\n').map(str::parse);
        Ok(Self {
            checkpoint: format!("{checkpoint}\n").parse()?,
            signatures: signatures.collect::<Result<_, _>>()?,
        })
    }
}

impl Note {
    fn signature_of(&self, key: &VerifierKey) -> Option<&[u8]> {
        let id = key.id();
        let mut lines = self.signatures.iter();
        Some(&lines.find(|line| line.name == key.name && line.id == id)?.signature)
    }

    /// Verifies the signature of the log that has this `key`.
    ///
    /// # Errors
    ///
    /// Returns [`NoteError::Unsigned`] if that signature is missing or invalid, or if `key` is not
    /// the key of a log.
    pub fn verify(&self, key: &VerifierKey) -> Result<(), NoteError> {
        let unsigned = || NoteError::Unsigned(key.name.clone());
        if key.kind != ED25519 {
            return Err(unsigned());
        }

        let signature = self.signature_of(key).ok_or_else(unsigned)?;
        let signature = Signature::from_slice(signature).map_err(|_| unsigned())?;

        let message = self.checkpoint.to_string();
        key.key.verify_strict(message.as_bytes(), &signature).map_err(|_| unsigned())
    }

    /// The time at which the witness with this `key` cosigned; `None` if it has not, or its
    /// signature is invalid.
    pub fn cosigned_at(&self, key: &VerifierKey) -> Option<UnixSeconds> {
        if key.kind != COSIGNATURE {
            return None;
        }

        let (time, signature) = self.signature_of(key)?.split_first_chunk()?;
        let time = UnixSeconds(u64::from_be_bytes(*time));
        let signature = Signature::from_slice(signature).ok()?;

        let message = cosigned_message(&self.checkpoint, time);
        key.key.verify_strict(message.as_bytes(), &signature).ok()?;
        Some(time)
    }

    /// Takes the first cosignature of `key` from the `response` of a witness, and adds it to the
    /// note if it is valid. It replaces an earlier one of that witness. Returns whether it was
    /// added.
    pub fn add_cosignature(&mut self, response: &str, key: &VerifierKey) -> bool {
        let id = key.id();
        let mut lines = response.split_terminator('\n').filter_map(|line| line.parse().ok());
        let is_by_witness = |line: &SignatureLine| line.name == key.name && line.id == id;
        let Some(line) = lines.find(is_by_witness) else { return false };

        // Verify on a copy, so that an invalid cosignature does not replace a valid one.
        let mut cosigned = self.clone();
        cosigned.signatures.retain(|line| !is_by_witness(line));
        cosigned.signatures.push(line);
        let is_valid = cosigned.cosigned_at(key).is_some();
        if is_valid {
            *self = cosigned;
        }
        is_valid
    }
}

fn cosigned_message(checkpoint: &Checkpoint, time: UnixSeconds) -> String {
    format!("cosignature/v1\ntime {}\n{checkpoint}", time.0)
}

/// Signs the checkpoints of a log.
pub struct LogSigner {
    key: SigningKey,
    public: VerifierKey,
}

impl LogSigner {
    /// The signer of the log `origin`; `None` if that is not a valid log name.
    pub fn new(origin: &str, seed: &[u8; 32]) -> Option<Self> {
        let key = SigningKey::from_bytes(seed);
        let public = VerifierKey::new(origin.to_owned(), ED25519, key.verifying_key());
        is_name(origin).then_some(Self { key, public })
    }

    pub fn public(&self) -> &VerifierKey {
        &self.public
    }

    /// The signed checkpoint of the log with `size` entries.
    pub fn sign(&self, size: u64, root: Hash) -> Note {
        let checkpoint = Checkpoint { origin: self.public.name.clone(), size, root };
        let signature = self.key.sign(checkpoint.to_string().as_bytes());

        let line = SignatureLine {
            name: self.public.name.clone(),
            id: self.public.id(),
            signature: signature.to_bytes().to_vec(),
        };
        Note { checkpoint, signatures: vec![line] }
    }
}

/// Cosigns checkpoints with the private key of a witness.
pub struct Cosigner {
    key: SigningKey,
    public: VerifierKey,
}

impl Cosigner {
    /// The witness `name`; `None` if that is not a valid witness name.
    pub fn new(name: &str, seed: &[u8; 32]) -> Option<Self> {
        let key = SigningKey::from_bytes(seed);
        let public = VerifierKey::new(name.to_owned(), COSIGNATURE, key.verifying_key());
        is_name(name).then_some(Self { key, public })
    }

    pub fn public(&self) -> &VerifierKey {
        &self.public
    }

    /// The cosignature of `checkpoint`, as a line of a note. The caller must have checked that it
    /// extends the previous checkpoint.
    pub fn cosign(&self, checkpoint: &Checkpoint, time: UnixSeconds) -> String {
        let signature = self.key.sign(cosigned_message(checkpoint, time).as_bytes());
        let signature = [&time.0.to_be_bytes()[..], &signature.to_bytes()].concat();
        let name = self.public.name.clone();
        let id = self.public.id();
        SignatureLine { name, id, signature }.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From c2sp.org/signed-note and c2sp.org/tlog-cosignature.
    const KEY: &str = "example.com/foo+530d903a+AekyeRrm56hApGFkyQR4ZCbV54Id2LKaANYcrnKv3U2k";
    const NOTE: &str = "\
example.com/behind-the-sofa
20852163
CsUYapGGPo4dkMgIAUqom/Xajj7h2fB2MPA3j2jxq2I=

\u{2014} example.com/behind-the-sofa Az3grlgtzPICa5OS8npVmf1Myq/5IZniMp+ZJurmRDeOoRDe4URYN7u5/Zhcyv2q1gGzGku9nTo+zyWE+xeMcTOAYQ8=
\u{2014} witness.example.com/w1 jWbPPwAAAABkGFDLEZMHwSRaJNiIDoe9DYn/zXcrtPHeolMI5OWXEhZCB9dlrDJsX3b2oyin1nPZqhf5nNo0xUe+mbIUBkBIfZ+qnA==
";

    #[test]
    fn the_examples_of_the_specifications_are_read_and_written() {
        assert_eq!(KEY.parse::<VerifierKey>().unwrap().to_string(), KEY);
        let note: Note = NOTE.parse().unwrap();
        assert_eq!(note.checkpoint.size, 20_852_163);
        assert_eq!(note.to_string(), NOTE);
    }

    #[test]
    fn what_is_not_a_signed_checkpoint_is_refused() {
        let changed = |from: &str, to: &str| NOTE.replace(from, to).parse::<Note>().is_ok();
        assert!(changed("example", "other"));
        for (from, to) in [
            ("\n\n", "\n"),
            ("20852163", "020852163"),
            ("20852163", "+20852163"),
            ("20852163", "99999999999999999"),
            ("jxq2I=\n", "jxq2I=\nan extension\n"),
            ("jxq2I=", "jxq2J="),
            ("\u{2014} witness", "- witness"),
            ("w1 ", "w1"),
            ("w1 jWbP", "w1 !!!!"),
        ] {
            assert!(!changed(from, to), "{from} to {to}");
        }
        assert_eq!("x".repeat(NOTE_MAX_BYTES + 1).parse::<Note>(), Err(NoteError::TooLong));
        let key = KEY.replace("530d", "530e");
        assert!(key.parse::<VerifierKey>().is_err(), "the id does not match the key");
    }

    #[test]
    fn signatures_are_of_one_key_one_text_and_one_time() {
        let log = LogSigner::new("log.example/1", &[1; 32]).unwrap();
        let witness = Cosigner::new("witness.example", &[2; 32]).unwrap();
        let other = Cosigner::new("witness.example", &[3; 32]).unwrap();
        let mut note = log.sign(7, [9; 32]);
        let line = witness.cosign(&note.checkpoint, UnixSeconds(5));
        assert!(!note.add_cosignature(&line, other.public()));
        assert!(!log.sign(8, [9; 32]).add_cosignature(&line, witness.public()));
        assert!(note.add_cosignature(&format!("{line}{line}"), witness.public()));
        let mut note: Note = note.to_string().parse().unwrap();
        assert_eq!(note.verify(log.public()), Ok(()));
        assert_eq!(note.cosigned_at(witness.public()), Some(UnixSeconds(5)));
        assert_eq!(note.cosigned_at(log.public()), None);
        assert!(note.verify(witness.public()).is_err());
        note.checkpoint.size = 8;
        assert!(note.verify(log.public()).is_err());
        assert_eq!(note.cosigned_at(witness.public()), None);
    }
}
