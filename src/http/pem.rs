//! Reads certificates, private keys and revocation lists in PEM (RFC 7468).
//!
//! Every block is used or refused, because a revocation list that is skipped lets a thief in. The
//! parser of rustls skips unknown blocks, and those that do not begin their line, as happens when
//! files are joined. So it gets one block at a time. Its errors are dropped, because they quote the
//! input, which may be a private key.

use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, pem::PemObject,
};
use zeroize::Zeroizing;

const BEGIN: &str = "-----BEGIN";
const END: &str = "-----END";

/// Why PEM cannot be used. The message continues a sentence that begins with the name of the file.
/// Blocks are numbered from 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PemError {
    /// There is no block at all.
    #[error("is empty or not PEM; convert DER or PKCS #12 with openssl, and save text as UTF-8")]
    NotPem,
    /// The block with this number is cut off, commented out or not base64.
    #[error("has a damaged PEM block (number {0}); copy it again, with its BEGIN and END lines")]
    Damaged(usize),
    /// Files in different encodings were joined.
    #[error("is joined from files in different encodings; convert each to PEM in UTF-8 first")]
    MixedEncodings,
    /// Spaces or escapes have replaced the line breaks.
    #[error("has lost its line breaks; copy it with `jq -r`, or with quotes in the shell")]
    NoLineBreaks,
    /// A private key needs a passphrase.
    #[error("has an encrypted private key; decrypt it with `openssl pkey -in FILE`")]
    Encrypted,
    /// The block with this number is of a kind that has no use here.
    #[error(
        "has a PEM block (number {0}) that is not a plain CERTIFICATE, a PRIVATE KEY or an X509 CRL; \
         remove or convert it"
    )]
    Unsupported(usize),
    /// A block of this kind is needed.
    #[error("has no {0} in PEM")]
    Missing(&'static str),
    /// A block of this kind belongs into another file.
    #[error("has a {0}, which would have no effect here; move it to a file of its own")]
    Misplaced(&'static str),
    /// There are different private keys.
    #[error("has more than one private key; keep only that of the certificate")]
    SeveralKeys,
}

/// The blocks of one or more files, in their order.
#[derive(Default, Debug)]
pub struct Pem {
    /// The certificates.
    pub certificates: Vec<CertificateDer<'static>>,
    /// The private keys.
    pub keys: Vec<PrivateKeyDer<'static>>,
    /// The certificate revocation lists.
    pub revocation_lists: Vec<CertificateRevocationListDer<'static>>,
}

impl Pem {
    /// Parses all blocks in `bytes`. Text between blocks is a comment.
    ///
    /// # Errors
    ///
    /// Fails if there is no block, or if one is damaged, encrypted or of an unknown kind.
    pub fn parse(bytes: &[u8]) -> Result<Self, PemError> {
        let text = Zeroizing::new(String::from_utf8_lossy(bytes).into_owned());
        let mut pieces = text.split(BEGIN);
        let mut before = pieces.next().unwrap_or_default();
        if before.contains(END) {
            return Err(PemError::Damaged(1));
        }
        if !text.contains(BEGIN) {
            return Err(PemError::NotPem);
        }

        // Another file in DER or UTF-16 would pass for a comment. It has zero bytes, and after one
        // in UTF-16, each two dashes of a file in UTF-8 read as U+2D2D.
        if text.contains(['\0', '\u{2d2d}']) {
            return Err(PemError::MixedEncodings);
        }

        let mut pem = Self::default();
        for (number, piece) in (1..).zip(pieces) {
            let is_commented_out = before.trim_end_matches(' ').ends_with('#');
            if is_commented_out || piece.matches(END).count() != 1 {
                return Err(PemError::Damaged(number));
            }
            pem.add_block(piece, number)?;
            before = piece;
        }
        Ok(pem)
    }

    /// Adds the block in `piece`, which begins after [`BEGIN`] and has one [`END`].
    fn add_block(&mut self, piece: &str, number: usize) -> Result<(), PemError> {
        let first_line = piece.split(['\r', '\n']).next().unwrap_or_default();
        if first_line.contains(END) {
            return Err(PemError::NoLineBreaks);
        }

        match first_line.trim().trim_end_matches('-') {
            "CERTIFICATE" => self.certificates.push(decode(piece, number)?),
            "X509 CRL" => self.revocation_lists.push(decode(piece, number)?),
            "ENCRYPTED PRIVATE KEY" => return Err(PemError::Encrypted),
            _ if piece.contains("Proc-Type: 4,ENCRYPTED") => return Err(PemError::Encrypted),
            "PRIVATE KEY" | "EC PRIVATE KEY" | "RSA PRIVATE KEY" => {
                self.keys.push(decode(piece, number)?);
            }
            // `openssl ecparam` writes these before a key, which names its curve again.
            "EC PARAMETERS" => {}
            _ => return Err(PemError::Unsupported(number)),
        }
        Ok(())
    }

    /// Adds the blocks of another file. Both files may have the same certificates.
    pub fn append(&mut self, mut other: Self) {
        other.certificates.retain(|certificate| !self.certificates.contains(certificate));
        self.certificates.extend(other.certificates);
        self.keys.extend(other.keys);
        self.revocation_lists.extend(other.revocation_lists);
    }

    /// Returns the certificates.
    ///
    /// # Errors
    ///
    /// Fails if there is none, or if there are other blocks.
    pub fn into_certificates(self) -> Result<Vec<CertificateDer<'static>>, PemError> {
        refuse(&self.keys, KEY)?;
        refuse(&self.revocation_lists, REVOCATION_LIST)?;
        require(self.certificates, CERTIFICATE)
    }

    /// Returns the revocation lists.
    ///
    /// # Errors
    ///
    /// Fails if there is none, or if there are other blocks.
    pub fn into_revocation_lists(
        self,
    ) -> Result<Vec<CertificateRevocationListDer<'static>>, PemError> {
        refuse(&self.keys, KEY)?;
        refuse(&self.certificates, CERTIFICATE)?;
        require(self.revocation_lists, REVOCATION_LIST)
    }

    /// Returns the certificates and the private key.
    ///
    /// # Errors
    ///
    /// Fails unless there are certificates and one key, and nothing else.
    pub fn into_chain_and_key(
        mut self,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), PemError> {
        refuse(&self.revocation_lists, REVOCATION_LIST)?;
        let chain = require(self.certificates, CERTIFICATE)?;
        let key = self.keys.pop().ok_or(PemError::Missing(KEY))?;
        if self.keys.iter().any(|other| *other != key) {
            return Err(PemError::SeveralKeys);
        }
        Ok((chain, key))
    }
}

const CERTIFICATE: &str = "certificate";
const KEY: &str = "private key";
const REVOCATION_LIST: &str = "revocation list";

fn decode<T: PemObject>(piece: &str, number: usize) -> Result<T, PemError> {
    // A block that was copied from YAML is indented.
    let mut block = Zeroizing::new(String::with_capacity(BEGIN.len() + piece.len() + 2));
    block.extend([BEGIN, " "]);
    block.extend(piece.split(['\r', '\n']).flat_map(|line| [line.trim(), "\n"]));
    T::from_pem_slice(block.as_bytes()).map_err(|_| PemError::Damaged(number))
}

fn refuse<T>(blocks: &[T], kind: &'static str) -> Result<(), PemError> {
    if blocks.is_empty() { Ok(()) } else { Err(PemError::Misplaced(kind)) }
}

fn require<T>(blocks: Vec<T>, kind: &'static str) -> Result<Vec<T>, PemError> {
    if blocks.is_empty() { Err(PemError::Missing(kind)) } else { Ok(blocks) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(label: &str, base64: &str) -> String {
        format!("{BEGIN} {label}-----\n{base64}\n{END} {label}-----\n")
    }

    fn parse(text: &str) -> Result<Pem, PemError> {
        Pem::parse(text.as_bytes())
    }

    #[test]
    fn both_blocks_are_read_however_their_files_were_saved_and_joined() {
        let (one, two) = (block("CERTIFICATE", "AQ\n=="), block("CERTIFICATE", "Ag=="));
        let both = format!("{one}{two}");
        for text in [
            format!("{}{}", one.trim_end(), two.trim_end()),
            format!("\u{feff}{one}\u{feff}{two}"),
            format!("Bag Attributes\n  name: a\n{one}#\nsubject=CN = b\n{two}the end"),
            both.replace('\n', "\r\n"),
            both.replace('\n', "\r"),
            both.replace('\n', " \t\n\n"),
            both.replace('\n', "\n    "),
        ] {
            let certificates = parse(&text).unwrap().into_certificates().unwrap();
            assert_eq!(certificates, [vec![1].into(), vec![2].into()], "{text:?}");
        }
        let in_latin_1 = [b"# M\xfcller\n", both.as_bytes()].concat();
        assert_eq!(Pem::parse(&in_latin_1).unwrap().certificates.len(), 2);
    }

    #[test]
    fn a_block_that_cannot_be_used_is_refused_with_its_cause() {
        let good = block("X509 CRL", "AQ==");
        let after_good = |text: &str| format!("{good}{text}");
        let legacy = block("EC PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\nDEK-Info: a\n\nAQ==");
        for (text, error) in [
            (String::new(), PemError::NotPem),
            (after_good(&good[..30]), PemError::Damaged(2)),
            (after_good(&good[3..]), PemError::Damaged(1)),
            (format!("{}{good}", &good[3..]), PemError::Damaged(1)),
            (after_good(&format!("# {good}")), PemError::Damaged(2)),
            (after_good(&block("X509 CRL", "A?==")), PemError::Damaged(2)),
            (after_good(&good.replace("END X509", "END X")), PemError::Damaged(2)),
            (after_good(&block("TRUSTED CERTIFICATE", "AQ==")), PemError::Unsupported(2)),
            (after_good("-\0-\0-\0"), PemError::MixedEncodings),
            (after_good("\u{2d2d}\u{2d2d}\u{422d}"), PemError::MixedEncodings),
            (good.replace('\n', " "), PemError::NoLineBreaks),
            (good.replace('\n', "\\n"), PemError::NoLineBreaks),
            (block("ENCRYPTED PRIVATE KEY", "AQ=="), PemError::Encrypted),
            (legacy, PemError::Encrypted),
        ] {
            assert_eq!(parse(&text).unwrap_err(), error, "{text:?}");
        }
    }

    #[test]
    fn a_block_of_another_kind_is_refused() {
        let [certificate, key, list] =
            ["CERTIFICATE", "EC PRIVATE KEY", "X509 CRL"].map(|label| block(label, "AQ=="));
        let joined = |blocks: &[&str]| parse(&blocks.concat()).unwrap();

        let with_list = || joined(&[&certificate, &list]);
        assert_eq!(with_list().into_certificates(), Err(PemError::Misplaced(REVOCATION_LIST)));
        assert_eq!(with_list().into_revocation_lists(), Err(PemError::Misplaced(CERTIFICATE)));
        assert_eq!(with_list().into_chain_and_key(), Err(PemError::Misplaced(REVOCATION_LIST)));
        let with_key = joined(&[&certificate, &key]);
        assert_eq!(with_key.into_certificates(), Err(PemError::Misplaced(KEY)));

        let curve = block("EC PARAMETERS", "AQ==");
        assert!(joined(&[&curve, &key, &certificate, &key]).into_chain_and_key().is_ok());
        let two_keys = joined(&[&certificate, &key, &block("EC PRIVATE KEY", "Ag==")]);
        assert_eq!(two_keys.into_chain_and_key(), Err(PemError::SeveralKeys));
    }
}
