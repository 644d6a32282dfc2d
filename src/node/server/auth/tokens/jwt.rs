//! The form of a token: a JWT (RFC 7519) with a signature, in three parts (RFC 7515, section 7.1).
//!
//! We use no JWT library, because the libraries insist on the standard's claim formats, which real
//! issuers do not follow, and reject a whole key set if it has one unknown key. The part of a
//! library that we could use is no larger than this file.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use oncekey_api::{Code, Problem};
use oncekey_types::limits;
use serde_json::{Map, Value};

use super::key_set::KeySet;
use crate::config::auth::Algorithm;

/// The values of the header `typ` that an access token may have (RFC 7519, section 5.1; RFC 9068,
/// section 2.1).
const TYPES: [&str; 4] = ["JWT", "application/jwt", "at+jwt", "application/at+jwt"];

/// A token whose signature is not verified yet. Only [`verify`](Self::verify) gives its claims.
pub(crate) struct Jwt<'a> {
    algorithm: Algorithm,
    key_id: Option<String>,
    /// The first two parts, with the dot between them.
    signed: &'a str,
    claims: &'a str,
    signature: Vec<u8>,
}

/// Why no key of a set has verified a token.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unverified {
    UnknownKey,
    WrongSignature,
    /// The issuer has signed something other than claims.
    NoClaims,
}

impl<'a> Jwt<'a> {
    /// Splits `token` and checks its header. A key or a URL of keys in the header is ignored.
    pub(crate) fn parse(token: &'a str) -> Result<Self, Problem> {
        if token.len() > limits::TOKEN_MAX_BYTES {
            let bytes = token.len();
            let max = limits::TOKEN_MAX_BYTES;
            return Err(invalid(format!(
                "it has {bytes} bytes, but at most {max} are allowed; let the issuer leave out groups or roles"
            )));
        }

        let no_jwt = || {
            invalid(
                "it is not a signed JWT; some issuers give an opaque token unless the client asks for an audience",
            )
        };
        let (signed, signature) = token.rsplit_once('.').ok_or_else(no_jwt)?;
        let (header, claims) = signed.split_once('.').ok_or_else(no_jwt)?;
        let header = object(header).filter(|_| !claims.contains('.')).ok_or_else(no_jwt)?;
        let signature = URL_SAFE_NO_PAD.decode(signature).map_err(|_| no_jwt())?;

        let text = |name| header.get(name).and_then(Value::as_str);
        let is_known = |typ: &str| TYPES.iter().any(|known| known.eq_ignore_ascii_case(typ));
        if header.contains_key("typ") && !text("typ").is_some_and(is_known) {
            return Err(invalid("its header typ is not JWT or at+jwt"));
        }
        if header.contains_key("crit") {
            return Err(invalid("its header crit names an extension, and none is supported"));
        }
        let algorithm = text("alg").and_then(Algorithm::named).ok_or_else(|| {
            let names = Algorithm::NAMES.map(|(name, _)| name).join(", ");
            invalid(format!("its header alg is not one of {names}"))
        })?;

        Ok(Self { algorithm, key_id: text("kid").map(str::to_owned), signed, claims, signature })
    }

    /// Returns the claims, if one of `keys` has signed them.
    pub(crate) fn verify(&self, keys: &KeySet) -> Result<Map<String, Value>, Unverified> {
        let mut candidates = keys.candidates(self.algorithm, self.key_id.as_deref()).peekable();
        if candidates.peek().is_none() {
            return Err(Unverified::UnknownKey);
        }
        if !candidates.any(|key| key.has_signed(self.signed.as_bytes(), &self.signature)) {
            return Err(Unverified::WrongSignature);
        }
        object(self.claims).ok_or(Unverified::NoClaims)
    }

    /// The problem to send if this token stays unverified.
    pub(crate) fn refusal(&self, why: Unverified) -> Problem {
        match why {
            Unverified::UnknownKey => invalid(format!(
                "auth.issuer has no key with its headers kid and alg ({}), or auth.algorithm excludes that key",
                self.algorithm.name()
            )),
            Unverified::WrongSignature => invalid("its signature does not match the issuer's key"),
            Unverified::NoClaims => invalid("its claims are not a JSON object"),
        }
    }
}

/// Decodes a token's header or claims, which are a JSON object in base64url.
fn object(part: &str) -> Option<Map<String, Value>> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

pub(super) fn invalid(detail: impl Into<String>) -> Problem {
    Problem::new(Code::TokenInvalid, detail)
}
