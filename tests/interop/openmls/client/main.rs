//! Bob and Carol publish KeyPackages of OpenMLS. Alice fetches them and makes groups, also of last
//! resorts.
//!
//! The arguments are the URL of a node, and a token of each of `alice`, `bob` and `carol` for the
//! device 1. This program sends each request once; docs/reference/http-api.md says how a real
//! client repeats them.

use std::{collections::BTreeSet, env, time::UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use openmls::prelude::{
    tls_codec::{Deserialize as _, Serialize as _},
    *,
};
use openmls_basic_credential::SignatureKeyPair;
use openmls_rust_crypto::OpenMlsRustCrypto;
use serde_json::{Value, json};

const SUITE: Ciphersuite = Ciphersuite::MLS_128_DHKEMX25519_AES128GCM_SHA256_Ed25519;
const KIND: &str = "mls-1";
/// One-time KeyPackages of each device.
const POOL: usize = 3;

struct Device {
    node: String,
    user: &'static str,
    token: String,
    provider: OpenMlsRustCrypto,
    signer: SignatureKeyPair,
}

impl Device {
    fn new(node: &str, user: &'static str, token: &str) -> Result<Self> {
        let signer = SignatureKeyPair::new(SUITE.signature_algorithm())?;
        let provider = OpenMlsRustCrypto::default();
        Ok(Self { node: node.to_owned(), user, token: token.to_owned(), provider, signer })
    }

    fn credential(&self) -> CredentialWithKey {
        let credential = BasicCredential::new(self.user.into()).into();
        CredentialWithKey { credential, signature_key: self.signer.public().into() }
    }

    fn call(&self, method: &str, path: &str, idempotency_key: &str, body: &Value) -> Result<Value> {
        let request = ureq::http::Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.node))
            .header("authorization", format!("Bearer {}", self.token))
            .header("content-type", "application/json")
            .header("idempotency-key", idempotency_key)
            .body(body.to_string())?;
        let agent = ureq::Agent::config_builder().http_status_as_error(false).build().new_agent();
        let mut response = agent.run(request)?;
        let text = response.body_mut().read_to_string()?;
        ensure!(response.status().is_success(), "{method} {path}: {text}");
        Ok(serde_json::from_str(&text)?)
    }

    /// Makes a KeyPackage, whose private keys the provider stores.
    fn prekey(&self, is_last_resort: bool) -> Result<Value> {
        // A KeyPackage may only have extensions that its capabilities list.
        let capabilities = Capabilities::builder().extensions(vec![ExtensionType::LastResort]);
        let mut builder = KeyPackage::builder().leaf_node_capabilities(capabilities.build());
        if is_last_resort {
            builder = builder.mark_as_last_resort();
        }
        let bundle = builder.build(SUITE, &self.provider, &self.signer, self.credential())?;
        Ok(json!({"key": BASE64.encode(bundle.key_package().tls_serialize_detached()?)}))
    }

    fn publish(&self) -> Result<()> {
        let one_time: Vec<_> = (0..POOL).map(|_| self.prekey(false)).collect::<Result<_>>()?;
        let keys = json!({
            "time": UNIX_EPOCH.elapsed()?.as_millis(),
            "identity_key": {"kind": "ed25519", "key": BASE64.encode(self.signer.public())},
            "pools": [{"kind": KIND, "one_time_prekeys": one_time, "last_resort": self.prekey(true)?}],
        });
        let path = format!("/v1/users/{}/devices/1/keys", self.user);
        self.call("POST", &path, "first", &keys).map(drop)
    }

    /// Takes a KeyPackage of `user`, and checks that it is valid and names that user.
    fn claim(&self, user: &str, idempotency_key: &str) -> Result<KeyPackage> {
        let path = format!("/v1/users/{user}/bundles");
        let fetched = self.call("POST", &path, idempotency_key, &json!({"kinds": [KIND]}))?;
        let pool = &fetched["bundles"][0]["one_time_prekeys"][0];
        let key = pool["prekey"]["key"].as_str().or(pool["last_resort"]["key"].as_str());
        let bytes = BASE64.decode(key.with_context(|| format!("no KeyPackage in {fetched}"))?)?;
        let MlsMessageBodyIn::KeyPackage(unchecked) = parse(&bytes)?.extract() else {
            bail!("the prekey is no KeyPackage");
        };
        let package = unchecked.validate(self.provider.crypto(), ProtocolVersion::Mls10)?;
        ensure!(package.leaf_node().credential().serialized_content() == user.as_bytes());
        Ok(package)
    }

    /// Makes a group. Returns its Welcome, and a message with `text`.
    fn invite(&self, packages: &[KeyPackage], text: &str) -> Result<(Vec<u8>, Vec<u8>)> {
        let builder = MlsGroup::builder().ciphersuite(SUITE).use_ratchet_tree_extension(true);
        let mut group = builder.build(&self.provider, &self.signer, self.credential())?;
        let (_, welcome, _) = group.add_members(&self.provider, &self.signer, packages)?;
        group.merge_pending_commit(&self.provider)?;
        let message = group.create_message(&self.provider, &self.signer, text.as_bytes())?;
        Ok((welcome.to_bytes()?, message.to_bytes()?))
    }

    /// Joins the group, and returns the text of the message.
    fn join_and_read(&self, welcome: &[u8], message: &[u8]) -> Result<String> {
        let MlsMessageBodyIn::Welcome(welcome) = parse(welcome)?.extract() else {
            bail!("the message is no Welcome");
        };
        let config = MlsGroupJoinConfig::default();
        let staged = StagedWelcome::new_from_welcome(&self.provider, &config, welcome, None)?;
        let mut group = staged.into_group(&self.provider)?;
        let message = parse(message)?.try_into_protocol_message()?;
        match group.process_message(&self.provider, message)?.into_content() {
            ProcessedMessageContent::ApplicationMessage(message) => {
                Ok(String::from_utf8(message.into_bytes())?)
            }
            _ => bail!("the message has no text"),
        }
    }
}

fn parse(bytes: &[u8]) -> Result<MlsMessageIn> {
    Ok(MlsMessageIn::tls_deserialize_exact(bytes)?)
}

fn main() -> Result<()> {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let [node, alice, bob, carol] = &arguments[..] else { bail!("give a URL and three tokens") };
    let alice = Device::new(node, "alice", alice)?;
    let members = [Device::new(node, "bob", bob)?, Device::new(node, "carol", carol)?];
    members.iter().try_for_each(Device::publish)?;

    let mut one_time = BTreeSet::new();
    // The last two groups have the same last resorts, whose private keys OpenMLS must keep.
    for group in 0..POOL + 2 {
        let claim = |member: &Device| alice.claim(member.user, &format!("{}-{group}", member.user));
        let packages = members.iter().map(claim).collect::<Result<Vec<_>>>()?;
        for package in &packages {
            ensure!(
                package.last_resort() == (group >= POOL),
                "group {group} has the wrong KeyPackage"
            );
            let init_key = package.hpke_init_key().as_slice().to_vec();
            ensure!(package.last_resort() || one_time.insert(init_key), "a KeyPackage came twice");
        }
        let text = format!("Hello group {group}!");
        let (welcome, message) = alice.invite(&packages, &text)?;
        for member in &members {
            ensure!(member.join_and_read(&welcome, &message)? == text);
            println!("{} reads: {text}", member.user);
        }
    }
    Ok(())
}
