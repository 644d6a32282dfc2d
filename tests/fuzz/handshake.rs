//! What people and devices send each other.

use std::sync::LazyLock;

use oncekey_client::{ContactCode, PairingCode};
use oncekey_types::{
    ByteString, DeviceId, OneTimePreKeyId, Seq, SignedPreKeyId, UnixSeconds, UserId, limits,
};
use oncekey_x3dh::{
    Address, AppAd, Bundle, Expectations, LocalDevice, ReceivedMessage, Suite,
    device_list::{DeviceList, FIRST_PREV_HASH, ListedDevice},
    keys::{
        AccountPublic, AuthenticationPublic, IdentityKeyPair, IdentityPublic, KemPreKeyId,
        KemPreKeyKind, KemPreKeyPair, KemPreKeyPublic, OneTimePreKeyPair, OneTimePreKeyPublic,
        SignedPreKeyPair, SignedPreKeyPublic,
    },
    message::InitialMessage,
    pairing::PairingData,
};

use crate::{
    examples::{DEVICE, NOW, rng},
    target::{choose, chosen, one_encoding, take},
};

/// Prekeys of Bob's device, and what another device wrote to it.
pub(crate) struct Story {
    spk: SignedPreKeyPair,
    opk: OneTimePreKeyPair,
    kem: KemPreKeyPair,
    pub(crate) messages: Vec<Vec<u8>>,
}

pub(crate) static STORY: LazyLock<Story> = LazyLock::new(Story::new);

impl Story {
    fn new() -> Self {
        let rng = &mut rng(4);
        let (bob, identity) = (DEVICE.address(), DEVICE.identity());
        let spk = SignedPreKeyPair::generate(SignedPreKeyId(12), Suite::X3dh, rng);
        let opk = OneTimePreKeyPair::generate(OneTimePreKeyId(341), rng);
        let kem = KemPreKeyPair::generate(KemPreKeyId(7), KemPreKeyKind::OneTime, rng);
        let alice = Address::new(&UserId::new("alice").expect("it is a name"), DeviceId(1));
        let ik_a = IdentityKeyPair::generate(rng);
        let now = NOW.to_seconds();
        let expires = UnixSeconds(now.0 + 1);
        let prekeys = [(None, None), (Some(&opk), None), (Some(&opk), Some(&kem))];
        let messages = prekeys.map(|(opk, kem)| {
            let bundle = Bundle {
                owner: bob.clone(),
                identity: *identity.public(),
                signed_prekey: spk.sign(identity, bob, now, expires, rng),
                one_time_prekey: opk.map(|opk| opk.sign(identity, bob, rng)),
                kem_prekey: kem.map(|kem| kem.sign(identity, bob, rng)),
            };
            let verified = bundle.verify(now, &Expectations::default()).expect("it is genuine");
            let local = LocalDevice { address: &alice, identity: &ik_a };
            let initiated = verified.initiate(local, AppAd::default(), rng).expect("good points");
            initiated.seal(b"hello, bob").expect("it is short").message
        });
        Self { spk, opk, kem, messages: messages.into() }
    }
}

pub(crate) fn initial_message(data: &[u8]) {
    one_encoding(data, |bytes| {
        InitialMessage::from_bytes(bytes).ok().map(|message| message.to_bytes())
    });
    let story = &*STORY;
    let Ok(received) = ReceivedMessage::parse(data, DEVICE.address()) else { return };
    let opk = received.message().one_time_prekey_id().map(|_| &story.opk);
    let kem = received.message().kem_prekey_id().map(|_| &story.kem);
    if received.open(DEVICE.local(), &story.spk, opk, kem, AppAd::default()).is_ok() {
        assert!(story.messages.iter().any(|sealed| sealed == data), "a forged message opens");
    }
}

pub(crate) fn device_list(data: &[u8]) {
    if data.len() > limits::DEVICE_LIST_MAX_BYTES {
        assert!(DeviceList::from_bytes(data).is_err(), "a list over the limit was taken");
    }
    one_encoding(data, |bytes| DeviceList::from_bytes(bytes).ok().map(|list| list.to_bytes()));
}

pub(crate) fn device_lists() -> Vec<Vec<u8>> {
    let listed = |device| ListedDevice {
        device: DeviceId(device),
        identity: *DEVICE.identity().public(),
        authentication: *DEVICE.authentication().public(),
        added_at: NOW.to_seconds(),
    };
    let first = DeviceList::new(DEVICE.address(), Seq(1), FIRST_PREV_HASH, vec![listed(1)]);
    let first = first.expect("it is a first list");
    let devices = vec![listed(1), listed(2), listed(3)];
    let second = DeviceList::new(DEVICE.address(), Seq(2), first.hash(), devices);
    vec![first.to_bytes(), second.expect("it follows").to_bytes()]
}

pub(crate) fn pairing_code(data: &[u8]) {
    one_encoding(data, |bytes| {
        PairingData::from_bytes(bytes).ok().map(|pairing| pairing.to_bytes())
    });
    let Ok(text) = std::str::from_utf8(data) else { return };
    if let Ok(code) = text.parse::<PairingCode>() {
        take();
        assert_eq!(code.to_string(), text.trim(), "a second text of the same code");
    }
}

pub(crate) fn pairing_codes() -> Vec<Vec<u8>> {
    let (address, authentication) = (DEVICE.address().clone(), *DEVICE.authentication().public());
    let data = PairingData::new(address, DEVICE.identity(), authentication, &mut rng(5));
    let code = ByteString([data.to_bytes(), vec![7; 16]].concat());
    vec![data.to_bytes(), format!("oncekey-device:{}", code.to_text()).into_bytes()]
}

/// The input is the code without its base64, through which a fuzzer would make little progress.
pub(crate) fn contact_code(data: &[u8]) {
    let text = format!("oncekey-contact:{}", ByteString(data.to_vec()).to_text());
    if let Ok(code) = text.parse::<ContactCode>() {
        take();
        assert_eq!(code.to_string().parse(), Ok(code));
    }
}

pub(crate) fn contact_codes() -> Vec<Vec<u8>> {
    let account = DEVICE.identity().public().as_bytes();
    vec![[&b"\x02\x03bob"[..], &[7; 16], account, &[5, 3]].concat()]
}

pub(crate) fn packet(data: &[u8]) {
    if let Some(again) = oncekey_client::fuzzing::packet_again(data) {
        take();
        assert!(again.len() <= data.len(), "a packet has grown");
    }
}

/// A message with a handshake, a reply with one of everything, and the payload of a message with
/// its recipient.
pub(crate) fn packets() -> Vec<Vec<u8>> {
    let (id, session) = (&[7; 16][..], &[8; 32][..]);
    vec![
        [&[1, 5, 1], id, &[0, 0], id, &[1, 9], session, &[1, 2, 7, 7, 1, 7, 3]].concat(),
        [&[1, 5, 0, 0, 2, 1], id, &[1], id, &[3, 1], session, &[0, 1, 7, 0]].concat(),
        [
            id,
            b"\x01\x01a\x02hi\x01\x01\x03bob\x01\x03bob\x05\x01\x00\x00\x01\x01",
            id,
            &[5, 3, 0, 0, 0, 0, 0, 0, 9, 1],
            id,
            &[9, 0, 1, 10],
        ]
        .concat(),
    ]
}

/// Parses a key of one kind and gives its bytes.
type Parse = fn(&[u8]) -> Option<Vec<u8>>;

const KINDS: &[Parse] = &[
    |bytes| IdentityPublic::from_tagged_bytes(bytes).ok().map(|key| key.to_tagged_bytes().to_vec()),
    |bytes| AuthenticationPublic::from_bytes(bytes).ok().map(|key| key.as_bytes().to_vec()),
    |bytes| AccountPublic::from_bytes(bytes).ok().map(|key| key.as_bytes().to_vec()),
    |bytes| SignedPreKeyPublic::from_bytes(bytes).ok().map(|key| key.as_bytes().to_vec()),
    |bytes| OneTimePreKeyPublic::from_bytes(bytes).ok().map(|key| key.as_bytes().to_vec()),
    |bytes| KemPreKeyPublic::from_bytes(bytes).ok().map(|key| key.to_bytes().to_vec()),
];

pub(crate) fn public_key(data: &[u8]) {
    if let Some((parse, key)) = choose(KINDS, data) {
        one_encoding(key, parse);
    }
}

pub(crate) fn public_keys() -> Vec<Vec<u8>> {
    let keys = [
        DEVICE.identity().public().to_tagged_bytes().to_vec(),
        DEVICE.authentication().public().as_bytes().to_vec(),
        DEVICE.authentication().public().as_bytes().to_vec(),
        STORY.spk.public().as_bytes().to_vec(),
        STORY.opk.public().as_bytes().to_vec(),
        STORY.kem.public().to_bytes().to_vec(),
    ];
    keys.iter().enumerate().map(|(kind, key)| chosen(kind, key)).collect()
}
