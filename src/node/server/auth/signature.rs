//! Signatures of requests (RFC 9421).
//!
//! A signature covers exactly the method, the authority, the path, the query and the digest of the
//! body, in this order. It is bound to this service, and valid for a minute by the device's clock,
//! which may be off by [`SKEW`].
//!
//! Replays in that time are harmless. A write has a time, so it counts as a retry, and a read
//! changes nothing. Replays do not use up the device's own rate limit either; see
//! [`screening`](super::screening).

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::http::request::Parts;
use oncekey_api::{
    Code, Problem, header, path,
    signature::{
        ALGORITHM, COMPONENTS, Components, DEFAULT_PORTS, LIFETIME_MAX_S, TAG, content_digest_with,
        without_default_port,
    },
};
use oncekey_types::TimestampMs;
use oncekey_x3dh::keys::{AuthenticationPublic, Signature};
use sfv::{BareItem, Dictionary, FieldType as _, InnerList, List, ListEntry, Parser};
use sha2::{Digest as _, Sha256};
use tokio::sync::OnceCell;

use super::registration::StoredRegistration;
use crate::http::extract::single_header;

/// How far the clock of a device may be off. People set clocks by hand.
const SKEW: Duration = Duration::from_secs(10 * 60);

/// Identifies a signature and the data that it covers. A replay has the same id, however its
/// headers are written.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct SignatureId([u8; 32]);

/// A signed request whose form, time and host have been checked. The signature itself is unverified
/// until [`verify`](Self::verify) accepts it.
#[derive(Clone)]
pub(crate) struct SignedRequest {
    pub(crate) id: SignatureId,
    /// The device that claims to have signed.
    pub(crate) key_id: String,
    /// The header `Content-Digest`; see [`check_body`].
    pub(crate) digest: String,
    /// The signature bases that may have been signed; see [`bases`].
    pub(crate) bases: Vec<String>,
    signature: Signature,
    /// The key that has verified the signature, shared by all clones. Screening and authentication
    /// both verify it, usually with the same key, so this saves the second verification.
    verified_with: Arc<OnceLock<AuthenticationPublic>>,
    /// What the nearest replica has for the device of `key_id`, shared likewise. That replica may
    /// be on another node.
    pub(super) nearest: Arc<OnceCell<Option<StoredRegistration>>>,
}

/// What a signature is checked against, besides a key.
#[derive(Clone, Copy)]
pub(crate) struct Expected<'a> {
    pub(crate) now: TimestampMs,
    /// Checks that the header `Host` names this service. The error is shown to the client.
    pub(crate) check_host: &'a dyn Fn(&str) -> Result<(), String>,
}

/// Checks that `body` matches `digest`, the value of the signed header `Content-Digest`.
pub(crate) fn check_body(digest: &str, body: &[u8]) -> Result<(), Problem> {
    // Without the SHA extensions of the processor, aws-lc's assembly is faster than `sha2`.
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, body);
    if digest != content_digest_with(hash.as_ref()) {
        return Err(invalid("content-digest does not match the body"));
    }
    Ok(())
}

impl SignedRequest {
    /// Parses the signature headers of a request, and checks everything that needs no key.
    pub(crate) fn read(head: &Parts, expected: Expected<'_>) -> Result<Self, Problem> {
        let Some(input) = single_header(head, header::SIGNATURE_INPUT)? else {
            return Err(missing());
        };
        let signatures = single_header(head, header::SIGNATURE)?.ok_or_else(missing)?;
        let (label, input) = find_our_signature(input)?;
        let parameters = Parameters::of(&input)?;
        parameters.check_time(expected)?;

        // Reconstruct the text that the client has signed, the signature base.
        let digest = single_header(head, header::CONTENT_DIGEST)?
            .ok_or_else(|| invalid("the header content-digest is missing"))?;
        let components = Components {
            method: head.method.as_str(),
            authority: authority(head, expected)?,
            path: head.uri.path(),
            query: head.uri.query(),
            content_digest: digest,
        };
        let list: List = vec![ListEntry::InnerList(input)];
        let serialized = list.serialize().ok_or_else(malformed)?;
        let path = path::normalized(components.path);
        let authority = without_default_port(components.authority);
        let normal = Components { authority, path: &path, ..components };
        let bases = bases(components, normal, &serialized);

        // The id covers the normalized base, so that an attacker cannot make a replay look new by
        // spelling the path or the host differently.
        let signature = signature_under(signatures, &label)?;
        let id =
            Sha256::new().chain_update(signature.as_bytes()).chain_update(normal.base(&serialized));
        let id = SignatureId(id.finalize().into());

        Ok(Self {
            id,
            key_id: parameters.key_id,
            digest: digest.to_owned(),
            bases,
            signature,
            verified_with: Arc::default(),
            nearest: Arc::default(),
        })
    }

    pub(super) fn is_signed_by(&self, device: &StoredRegistration) -> bool {
        device.authentication.as_ref().is_some_and(|key| self.verify(key))
    }

    /// Whether `key` has signed the request.
    pub(crate) fn verify(&self, key: &AuthenticationPublic) -> bool {
        if self.verified_with.get() == Some(key) {
            return true;
        }

        let is_valid =
            self.bases.iter().any(|base| key.verify(base.as_bytes(), &self.signature).is_ok());
        if is_valid {
            self.verified_with.get_or_init(|| *key);
        }
        is_valid
    }
}

/// Returns the signature bases that the client may have signed, starting with the one for the
/// components as they `arrived`. There are several because a proxy may change the encoding of the
/// path, proxies and HTTP libraries add or remove the default port, and some clients include that
/// port in what they sign.
fn bases(arrived: Components<'_>, normal: Components<'_>, parameters: &str) -> Vec<String> {
    let has_port = normal.authority.rsplit(']').next().is_some_and(|end| end.contains(':'));
    let with_port = DEFAULT_PORTS.map(|port| format!("{}{port}", normal.authority));
    let with_port = with_port.iter().map(String::as_str).filter(|_| !has_port);

    let mut bases = Vec::new();
    for authority in [arrived.authority, normal.authority].into_iter().chain(with_port) {
        for path in [arrived.path, normal.path] {
            let components = Components { authority, path, ..arrived };
            if !bases.contains(&components) {
                bases.push(components);
            }
        }
    }
    bases.iter().map(|components| components.base(parameters)).collect()
}

/// The error for a signature that does not verify with the device's authentication key.
pub(crate) fn wrong_key() -> Problem {
    invalid(
        "it does not match the device's authentication key and this request; if a proxy forwards \
         requests, it must not change their method, path, query and Host",
    )
}

fn missing() -> Problem {
    Problem::new(
        Code::RequestSignatureMissing,
        "the headers signature-input and signature are required (RFC 9421); a device that does \
         not sign needs its token or a backend key",
    )
}

fn invalid(detail: &str) -> Problem {
    Problem::new(Code::RequestSignatureInvalid, detail)
}

fn malformed() -> Problem {
    invalid("signature-input is malformed")
}

/// Finds the one signature that is meant for this service, and its label. A proxy may have added
/// others.
fn find_our_signature(input: &str) -> Result<(String, InnerList), Problem> {
    let fields: Dictionary = Parser::new(input).parse().map_err(|_| malformed())?;
    let mut ours = fields.into_iter().filter_map(|(label, entry)| match entry {
        ListEntry::InnerList(list) if string_parameter(&list, "tag") == Some(TAG) => {
            Some((label.as_str().to_owned(), list))
        }
        ListEntry::InnerList(_) | ListEntry::Item(_) => None,
    });

    match (ours.next(), ours.next()) {
        (Some(one), None) => Ok(one),
        (None, _) => Err(invalid("no signature has the tag of this service")),
        (Some(_), Some(_)) => Err(invalid("more than one signature has the tag of this service")),
    }
}

struct Parameters {
    created: u64,
    expires: u64,
    key_id: String,
}

impl Parameters {
    /// Reads the parameters of a signature, and checks that it has exactly the components and the
    /// algorithm that we require.
    fn of(input: &InnerList) -> Result<Self, Problem> {
        let has_no_parameters = input.items.iter().all(|item| item.params.is_empty());
        let names =
            input.items.iter().map(|item| item.bare_item.as_string().map(|name| name.as_str()));
        if !has_no_parameters || !names.eq(COMPONENTS.into_iter().map(Some)) {
            return Err(invalid(
                "it must cover @method, @authority, @path, @query and content-digest, in this order",
            ));
        }

        if string_parameter(input, "alg") != Some(ALGORITHM) {
            return Err(invalid("the parameter alg must be ed25519"));
        }
        let key_id = string_parameter(input, "keyid")
            .ok_or_else(|| invalid("the parameter keyid is missing"))?;
        let missing_time = || invalid("the parameters created and expires are needed");
        let created = seconds(input, "created").ok_or_else(missing_time)?;
        let expires = seconds(input, "expires").ok_or_else(missing_time)?;

        // Only `alg`, `keyid`, `created`, `expires` and `tag` are allowed.
        if input.params.len() != 5 {
            return Err(invalid("it has an unknown parameter"));
        }
        Ok(Self { created, expires, key_id: key_id.to_owned() })
    }

    /// Checks that the signature's lifetime is short enough and includes the present, give or take
    /// [`SKEW`].
    fn check_time(&self, expected: Expected<'_>) -> Result<(), Problem> {
        let Self { created, expires, .. } = *self;
        let expired = |detail: String| Err(Problem::new(Code::RequestSignatureExpired, detail));
        if expires <= created || expires - created > LIFETIME_MAX_S {
            return expired(format!("it must be valid for 1 to {LIFETIME_MAX_S} seconds"));
        }

        let now = expected.now.to_seconds().0;
        let skew = SKEW.as_secs();
        if created > now.saturating_add(skew) {
            let minutes = (created - now) / 60;
            return expired(format!("your clock is {minutes} minutes ahead: set it"));
        }
        if expires.saturating_add(skew) < now {
            let minutes = (now - created) / 60;
            return expired(format!(
                "your clock is {minutes} minutes behind, or the request was signed so long ago: set \
                 the clock, and sign again"
            ));
        }
        Ok(())
    }
}

fn string_parameter<'a>(list: &'a InnerList, name: &str) -> Option<&'a str> {
    list.params.get(name).and_then(BareItem::as_string).map(|text| text.as_str())
}

fn seconds(list: &InnerList, name: &str) -> Option<u64> {
    let value = list.params.get(name).and_then(BareItem::as_integer)?;
    u64::try_from(i64::from(value)).ok()
}

fn authority<'a>(head: &'a Parts, expected: Expected<'_>) -> Result<&'a str, Problem> {
    let host = single_header(head, "host")?.ok_or_else(|| invalid("the header host is missing"))?;
    (expected.check_host)(host).map_err(|reason| invalid(&reason))?;
    Ok(host)
}

/// Extracts the signature with `label` from the value of the header `Signature`.
fn signature_under(signatures: &str, label: &str) -> Result<Signature, Problem> {
    let malformed = || invalid("the header signature must have 64 bytes in standard base64");
    let fields: Dictionary = Parser::new(signatures).parse().map_err(|_| malformed())?;
    let Some(ListEntry::Item(item)) = fields.get(label) else {
        return Err(invalid("the header signature lacks the label of signature-input"));
    };

    let bytes = item.bare_item.as_byte_sequence().ok_or_else(malformed)?;
    let bytes = <[u8; 64]>::try_from(bytes).map_err(|_| malformed())?;
    Ok(Signature::from_bytes(bytes))
}
