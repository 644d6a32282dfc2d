//! Reads one token (JWT): its form, its signature and its claims. Times are checked at each use; see
//! [`Identity::check_time`].

use std::collections::BTreeMap;

use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, Header, Validation,
    crypto::{CryptoProvider, JwtVerifier, KeyUtils},
    decode, decode_header,
    errors::{Error, ErrorKind},
};
use oncekey_api::{Code, Problem};
use oncekey_types::{DeviceId, TimestampMs, UnixSeconds, UserId, limits};
use ring::signature::{ECDSA_P256_SHA256_FIXED, ED25519, UnparsedPublicKey, VerificationAlgorithm};
use serde::{Deserialize, de::IgnoredAny};
use unicode_normalization::is_nfc;

use crate::{config::auth, http::extract::NOT_NFC};

/// Checks the form, the signature and the claims of a token against the configuration.
pub(crate) struct TokenValidator {
    validation: Validation,
    operator_scope: String,
    start_over_scope: String,
    device_tokens: bool,
    skew_s: u64,
}

/// What a valid token says about its bearer.
pub(crate) struct Identity {
    pub(crate) user: UserId,
    /// The one device for which the token is enough, if the node accepts such tokens.
    pub(crate) device: Option<DeviceId>,
    pub(crate) is_operator: bool,
    /// Whether a device of the user may replace the account key.
    pub(crate) may_start_over: bool,
    valid_from: UnixSeconds,
    /// When this node begins to refuse the token.
    pub(crate) valid_until: UnixSeconds,
}

/// Issuer and audience are checked by `jsonwebtoken`. Times are whole seconds.
#[derive(Deserialize)]
struct Claims {
    sub: UserId,
    exp: u64,
    nbf: Option<u64>,
    /// Separated by spaces (RFC 8693, section 4.2).
    #[serde(default)]
    scope: String,
    device: Option<DeviceId>,
    /// Parsed as well, so that a token with invalid UTF-8 anywhere is refused.
    #[serde(flatten)]
    _others: BTreeMap<String, IgnoredAny>,
}

impl TokenValidator {
    pub(crate) fn new(settings: &auth::Tokens) -> Self {
        // This fails only if it was installed before, by another node in the same process.
        let _ = PROVIDER.install_default();
        let mut validation = Validation::new(settings.algorithm);
        validation.set_issuer(&[&settings.issuer]);
        validation.set_audience(&[&settings.audience]);
        validation.set_required_spec_claims(&["iss", "aud", "exp", "sub"]);
        // `Identity::check_time` does that, by the node's clock and also for tokens from the cache.
        validation.validate_exp = false;
        Self {
            validation,
            operator_scope: settings.operator_scope.clone(),
            start_over_scope: settings.start_over_scope.clone(),
            device_tokens: settings.device_tokens,
            skew_s: settings.skew.as_secs(),
        }
    }

    /// Checks the header of `token` and returns it, because it names the key to verify with.
    pub(crate) fn header(&self, token: &str) -> Result<Header, Problem> {
        if token.len() > limits::TOKEN_MAX_BYTES {
            return Err(invalid(&format!("it is longer than {} bytes", limits::TOKEN_MAX_BYTES)));
        }
        let header = decode_header(token).map_err(|_| invalid("it is not a JWT"))?;
        let typ = header.typ.as_deref().unwrap_or("JWT");
        if !["JWT", "at+jwt"].iter().any(|known| known.eq_ignore_ascii_case(typ)) {
            return Err(invalid("its type is not JWT or at+jwt"));
        }
        if header.crit.is_some() {
            return Err(invalid("it has an unsupported crit header"));
        }
        if !self.validation.algorithms.contains(&header.alg) {
            return Err(invalid("it uses another algorithm than auth.algorithm"));
        }
        Ok(header)
    }

    /// Verifies that `key` has signed `token` for this service, and returns whose it is.
    pub(crate) fn identity(&self, token: &str, key: &DecodingKey) -> Result<Identity, Problem> {
        // Details would help only those who have no token.
        let claims = decode::<Claims>(token, key, &self.validation)
            .map_err(|_| invalid("its signature, issuer or audience is wrong"))?
            .claims;
        if !is_nfc(claims.sub.as_str()) {
            return Err(invalid(&format!("sub: {NOT_NFC}")));
        }
        let has = |wanted: &str| claims.scope.split(' ').any(|scope| scope == wanted);
        Ok(Identity {
            device: claims.device.filter(|_| self.device_tokens),
            is_operator: has(&self.operator_scope),
            may_start_over: has(&self.start_over_scope),
            valid_from: UnixSeconds(claims.nbf.unwrap_or(0).saturating_sub(self.skew_s)),
            valid_until: UnixSeconds(claims.exp.saturating_add(self.skew_s)),
            user: claims.sub,
        })
    }
}

impl Identity {
    pub(crate) fn check_time(&self, now: TimestampMs) -> Result<(), Problem> {
        let now = now.to_seconds();
        if now < self.valid_from {
            return Err(Problem::new(Code::TokenExpired, "it is not valid yet"));
        }
        if now >= self.valid_until {
            return Err(Problem::new(Code::TokenExpired, "it has expired"));
        }
        Ok(())
    }
}

pub(super) fn invalid(detail: &str) -> Problem {
    Problem::new(Code::TokenInvalid, detail)
}

/// The two algorithms that tokens may have, over `ring`. The backends of `jsonwebtoken` would add RSA, HMAC
/// and P-384; what is not there cannot be confused.
static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(Error::from(ErrorKind::UnsupportedAlgorithm)),
    verifier_factory: verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>, Error> {
    let (scheme, family): (&'static dyn VerificationAlgorithm, _) = match algorithm {
        Algorithm::EdDSA => (&ED25519, AlgorithmFamily::Ed),
        Algorithm::ES256 => (&ECDSA_P256_SHA256_FIXED, AlgorithmFamily::Ec),
        _ => return Err(ErrorKind::UnsupportedAlgorithm.into()),
    };
    if key.family() != family {
        return Err(ErrorKind::InvalidKeyFormat.into());
    }
    let key = UnparsedPublicKey::new(scheme, key.try_get_as_bytes()?.to_vec());
    Ok(Box::new(RingVerifier { algorithm: *algorithm, key }))
}

struct RingVerifier {
    algorithm: Algorithm,
    key: UnparsedPublicKey<Vec<u8>>,
}

impl signature::Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        self.key.verify(message, signature).map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}
