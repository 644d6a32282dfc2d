//! The handshake alone: Alice and Bob agree on the keys from which a Double Ratchet of their own
//! starts.
//!
//! With `oncekey dev --open` in another terminal:
//!
//! ```text
//! cargo run -p oncekey-client --example handshake -- 127.0.0.1:8701
//! ```
#![expect(clippy::print_stdout, reason = "an example talks to its reader")]

use std::{env, error::Error, time::UNIX_EPOCH};

use oncekey_client::{
    handshake::{Client, FetchOptions, NewDevice, ReceivedHandshake, SqliteKeyStore},
    http::{HttpConfig, HttpTransport},
};
use x25519_dalek::{PublicKey, StaticSecret};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let alice = publish_new_user("alice").await?;
    let bob = publish_new_user("bob").await?;

    // Alice fetches a bundle for each of Bob's devices, and sends each device a first message.
    for device in alice.fetch(bob.user(), &FetchOptions::default()).await?.bundles {
        let outgoing = alice.initiate(device.bundle?, b"hello, bob", b"")?;
        let ReceivedHandshake::New { payload, session } =
            bob.receive(&outgoing.message, b"").await?
        else {
            return Err("the message was delivered before".into());
        };

        // Anybody can claim a name, so use the sender's address only if it is confirmed.
        let sender = session.peer.confirmed().ok_or("the sender is unverified")?;
        println!("{sender} writes: {}", String::from_utf8_lossy(payload.as_bytes()));

        for (name, client, session) in [("alice", &alice, outgoing.session), ("bob", &bob, session)]
        {
            let keys = session.keys.ok_or("the keys are erased")?;
            let first_ratchet_key = PublicKey::from(&StaticSecret::from(*keys.chain().as_bytes()));
            // `keys.chain()` serves as the secret of Bob's first ratchet key. Here an application
            // would start its ratchet from that key and `keys.root()`, and store the ratchet.
            client.erase_keys(session.id)?;
            println!("{name} starts from {:02x?}", first_ratchet_key.as_bytes());
        }
    }
    Ok(())
}

/// Creates and publishes the first device of a new user. Its keys are only in memory, so each run
/// needs new user names.
async fn publish_new_user(name: &str) -> Result<Client, Box<dyn Error>> {
    let user = format!("{name}-{}", UNIX_EPOCH.elapsed()?.as_millis());
    let endpoints = env::args().skip(1).map(|node| node.parse()).collect::<Result<_, _>>()?;
    let transport = HttpTransport::new(HttpConfig::new(endpoints, user.parse()?)?);

    let new = NewDevice::new(user.parse()?, 1).with_new_account();
    let client = Client::create(SqliteKeyStore::in_memory()?, transport, new)?;
    client.publish(20).await?;
    Ok(client)
}
