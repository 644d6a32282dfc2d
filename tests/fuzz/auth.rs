//! Authentication: tokens, the keys that they are verified with, and signatures of requests.

use std::{path::Path, sync::LazyLock, time::Duration};

use oncekey_api::{
    header, path,
    signature::{ACCEPT, LIFETIME_MAX_S, content_digest},
};
use oncekey_client::internal::Method;
use oncekey_server::{
    Config, Overrides,
    config::{
        Auth,
        auth::{Algorithm, Tokens},
    },
    fuzzing::{KnownKeys, RequestParts, Signed, signature},
};
use oncekey_types::{ByteString, DeviceId, UserId, limits};
use serde_json::{Value, json};

use crate::{
    examples::{DEVICE, NOW, bob},
    target::{choose, chosen, take},
};

const ALGORITHMS: &[Option<Algorithm>] = &[None, Some(Algorithm::Es256)];

static SETTINGS: LazyLock<Tokens> = LazyLock::new(|| {
    let file = "[node]\nid = 1\ndata_dir = 'data'\n[auth]\nissuer = 'issuer'\naudience = 'oncekey'\n\
                jwks_file = 'keys'";
    let config =
        Config::from_sources(Some((Path::new("node.toml"), file)), [], &Overrides::default());
    let Auth::Tokens(tokens) = config.expect("it is valid").auth else { unreachable!() };
    *tokens
});

/// The key of the issuer is one that a device has: both are Ed25519.
fn public_key() -> Value {
    let x = ByteString::from(*DEVICE.authentication().public().as_bytes());
    json!({"kty": "OKP", "crv": "Ed25519", "kid": "one", "x": x})
}

static KEYS: LazyLock<KnownKeys> = LazyLock::new(|| {
    let set = json!({ "keys": [public_key()] }).to_string();
    KnownKeys::parse(set.as_bytes(), &SETTINGS).expect("it is a set of keys")
});

/// The token of this header and these claims, whatever they are.
fn signed(header: &[u8], claims: &[u8]) -> String {
    let part = |bytes: &[u8]| ByteString(bytes.to_vec()).to_text();
    let text = format!("{}.{}", part(header), part(claims));
    let signature = DEVICE.authentication().sign(text.as_bytes());
    format!("{text}.{}", part(signature.as_bytes()))
}

const AS_IT_COMES: u8 = 0;
const SIGNED: u8 = 1;

pub(crate) fn token(data: &[u8]) {
    match choose(&[AS_IT_COMES, SIGNED], data) {
        Some((AS_IT_COMES, text)) => {
            let Ok(text) = std::str::from_utf8(text) else { return };
            if KEYS.verify(text, NOW).is_ok() {
                take();
                assert_eq!(text, genuine(), "a token that nobody signed is taken");
            }
        }
        Some((_, parts)) => {
            let line = parts.iter().position(|byte| *byte == b'\n').unwrap_or(parts.len());
            let (header, claims) = parts.split_at(line);
            let claims = claims.get(1..).unwrap_or_default();
            if let Ok((user, may_erase)) = KEYS.verify(&signed(header, claims), NOW) {
                take();
                check_claims(header, claims, user.as_ref().map(UserId::as_str), may_erase);
            }
        }
        None => {}
    }
}

/// What a token that is taken says, read by another parser.
fn check_claims(header: &[u8], claims: &[u8], user: Option<&str>, may_erase: bool) {
    let [header, claims] =
        [header, claims].map(|json| serde_json::from_slice::<Value>(json).expect("it is JSON"));
    assert!(header["alg"] == "EdDSA" || header["alg"] == "Ed25519", "{header}");
    assert!(header["crit"].is_null(), "{header}");
    assert_eq!(claims["iss"], "issuer");
    let is_for = |audience: &Value| *audience == "oncekey";
    let audiences = claims["aud"].as_array().map(Vec::as_slice);
    assert!(is_for(&claims["aud"]) || audiences.is_some_and(|all| all.iter().any(is_for)));
    match &claims["sub"] {
        Value::String(subject) => assert_eq!(Some(&**subject), user),
        subject => assert_eq!(subject.is_null(), user.is_none()),
    }
    let seconds =
        |name: &str| claims[name].as_f64().or_else(|| claims[name].as_str()?.parse().ok());
    let (now, skew) = (NOW.to_seconds().0 as f64, 30.0);
    assert!(seconds("exp").is_some_and(|end| end + skew > now), "{claims}");
    assert!(seconds("nbf").unwrap_or(0.0).floor() - skew <= now, "{claims}");
    let has_scope = |claim: &Value| match claim {
        Value::Array(scopes) => scopes.contains(&"oncekey:erase".into()),
        scopes => {
            scopes.as_str().unwrap_or_default().split(' ').any(|scope| scope == "oncekey:erase")
        }
    };
    assert_eq!(has_scope(&claims["scope"]) || has_scope(&claims["scp"]), may_erase);
}

fn header_and_claims() -> (Value, Value) {
    let claims = json!({
        "iss": "issuer", "aud": ["others", "oncekey"], "sub": "alice", "exp": NOW.to_seconds().0 + 60,
        "nbf": NOW.to_seconds().0, "scope": "read oncekey:erase",
    });
    (json!({"alg": "EdDSA", "typ": "JWT", "kid": "one"}), claims)
}

fn genuine() -> String {
    let (header, claims) = header_and_claims();
    signed(header.to_string().as_bytes(), claims.to_string().as_bytes())
}

pub(crate) fn tokens() -> Vec<Vec<u8>> {
    let (header, claims) = header_and_claims();
    vec![
        chosen(AS_IT_COMES.into(), genuine().as_bytes()),
        chosen(SIGNED.into(), format!("{header}\n{claims}").as_bytes()),
    ]
}

/// A set that is taken is within its limit, and has keys, all of them for the configured algorithm.
pub(crate) fn key_set(data: &[u8]) {
    let Some((algorithm, bytes)) = choose(ALGORITHMS, data) else { return };
    let Some(keys) = KnownKeys::parse(bytes, &Tokens { algorithm, ..SETTINGS.clone() }) else {
        return;
    };
    take();
    assert!(bytes.len() <= limits::KEY_SET_MAX_BYTES && keys.algorithms().count() > 0);
    assert!(algorithm.is_none() || keys.algorithms().all(|name| name == "ES256"));
    assert!(keys.verify(&genuine(), NOW).is_err() || algorithm.is_none());
}

pub(crate) fn key_sets() -> Vec<Vec<u8>> {
    // The generator of P-256, which is a point as any other.
    let (x, y) = (
        "axfR8uEsQkf4vOblY6RA8ncDfYEt6zOg9KE5RdiYwpY",
        "T-NC4v4af5uO5-tKfA-eFivOM1drMV7Oy7ZAaDe_UfU",
    );
    let ec = json!({"kty": "EC", "crv": "P-256", "use": "sig", "alg": "ES256", "x": x, "y": y});
    let set = |keys: Value| json!({ "keys": keys }).to_string();
    let (mut other, ed) = (public_key(), public_key());
    other["kid"] = "two".into();
    let rsa = json!({"kty": "RSA", "n": ByteString(vec![0xc3; 256]), "e": "AQAB"});
    vec![
        chosen(0, set(json!([ed, other, ec, rsa])).as_bytes()),
        chosen(1, set(json!([ec, ed])).as_bytes()),
    ]
}

/// A request as text: method and target, fields, an empty line, the body.
fn read(data: &[u8]) -> Option<Signed> {
    let end = data.windows(2).position(|pair| pair == b"\n\n")?;
    let (head, body) = (&data[..end], &data[end + 2..]);
    let mut lines = head.split(|byte| *byte == b'\n');
    let (method, target) = std::str::from_utf8(lines.next()?).ok()?.split_once(' ')?;
    let fields: Option<Vec<_>> = lines
        .map(|line| {
            let colon = line.iter().position(|byte| *byte == b':')?;
            Some((std::str::from_utf8(&line[..colon]).ok()?, &line[colon + 1..]))
        })
        .collect();
    let parts = RequestParts { method, target, fields: &fields?, body };
    let signed = signature(parts, NOW, DEVICE.authentication().public())?;
    check_base(&signed, parts);
    Some(signed)
}

/// What is signed is the request, line by line, and nothing that can be taken for another line.
fn check_base(signed: &Signed, request: RequestParts<'_>) {
    let lines: Vec<_> = signed.bases[0].split('\n').collect();
    let [method, authority, target, query, digest, parameters] = lines[..] else {
        panic!("not six lines: {:?}", signed.bases[0])
    };
    assert_eq!(method, format!("\"@method\": {}", request.method));
    let host = request.fields.iter().find(|(name, _)| name.eq_ignore_ascii_case("host"));
    let host = host.map(|(_, host)| host.to_ascii_lowercase()).unwrap_or_default();
    assert_eq!(authority.as_bytes(), [b"\"@authority\": ", &host[..]].concat());
    let (path, asked) = (target.strip_prefix("\"@path\": "), query.strip_prefix("\"@query\": ?"));
    let (Some(path), Some(asked)) = (path, asked) else { panic!("{target:?}, {query:?}") };
    // A target may also be a whole address; what comes before its path is not signed.
    let ours = request.target.split('#').next().unwrap_or_default();
    let ours = ours.split_once('?').unwrap_or((ours, ""));
    assert!(ours.0.ends_with(path) || path == "/", "{path:?} of {:?}", request.target);
    assert_eq!(asked, ours.1);
    assert_eq!(digest, format!("\"content-digest\": {}", content_digest(request.body)));
    let parameters = parameters.strip_prefix("\"@signature-params\": ").expect("they come last");
    let components = ACCEPT.trim_start_matches("oncekey=").split(';').next().unwrap_or_default();
    assert!(parameters.starts_with(components), "{parameters}");
    let number = |name: &str| {
        let (_, rest) = parameters.split_once(&format!(";{name}="))?;
        rest.split(';').next()?.parse::<u64>().ok()
    };
    let (created, expires) = (number("created"), number("expires"));
    let (Some(created), Some(expires)) = (created, expires) else { panic!("{parameters}") };
    assert!(created < expires && expires - created <= LIFETIME_MAX_S, "{parameters}");
    assert!(created.abs_diff(NOW.to_seconds().0) <= LIFETIME_MAX_S + 30, "{parameters}");
}

pub(crate) fn request_signature(data: &[u8]) {
    let Some(signed) = read(data) else { return };
    take();
    if signed.is_of_key {
        // A proxy may change the encoding of the path, and the default port.
        let is_same = |known: Signed| signed.bases.contains(&known.bases[0]);
        let known = requests().iter().filter_map(|seed| read(seed)).any(is_same);
        assert!(known, "a request that nobody signed is taken: {:?}", signed.bases);
    }
}

pub(crate) fn requests() -> Vec<Vec<u8>> {
    let signer = DEVICE.signer(NOW);
    [
        (Method::Post, path::keys(&bob(), DeviceId(1)), &b"{\"time\":1}"[..]),
        (Method::Get, path::events(&bob(), DeviceId(1)), b""),
    ]
    .into_iter()
    .map(|(method, target, body)| {
        let fields = signer.sign(method, "node:8080", &target, body, Duration::ZERO);
        let names = [header::CONTENT_DIGEST, header::SIGNATURE_INPUT, header::SIGNATURE];
        let values = [fields.content_digest, fields.signature_input, fields.signature];
        let fields = names.iter().zip(values).map(|(name, value)| format!("{name}:{value}\n"));
        let head = format!("{method} {target}\nhost:node:8080\n{}\n", fields.collect::<String>());
        [head.as_bytes(), body].concat()
    })
    .collect()
}
