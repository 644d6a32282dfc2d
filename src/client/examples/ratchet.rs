//! A conversation: a handshake through the cluster, and from there on a Double Ratchet.
//!
//! With `oncekey dev --open` in another terminal:
//!
//! ```text
//! cargo run -p oncekey-client --features ratchet --example ratchet -- [NODE…]
//! ```
#![expect(clippy::print_stdout, reason = "an example talks to its reader")]

use std::error::Error;

use oncekey_client::{
    Client, FetchOptions, NewDevice, SendError, SqliteKeyStore, UserId, ratchet::Ratchet,
};

mod support;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = support::nodes("ratchet", 0)?;
    let make = |new| Client::create(SqliteKeyStore::in_memory()?, nodes.clone(), new);
    let bob: UserId = support::somebody("bob")?.parse()?;
    let alice = make(NewDevice::new(support::somebody("alice")?.parse()?, 1))?;
    let bob = make(NewDevice::new(bob, 1))?;
    // Bob sees who writes to him only if the servers know Alice.
    alice.publish(10).await?;
    bob.publish(10).await?;

    // The handshake carries the first message.
    let sent = alice.send_to_all(bob.user(), b"hello", b"", &FetchOptions::default()).await?;
    let outgoing = sent.devices.into_iter().next().ok_or(SendError::NoBundle)?.outcome?;
    bob.receive(&outgoing.message, b"").await?;

    // The ratchets live in the key stores. An application saves one after every message, before anything
    // leaves or is shown, and can end at any time.
    let id = outgoing.session.id;
    let (mut alices, mut bobs) = (alice.ratchet(id)?, bob.ratchet(id)?);

    // Bob may answer at once; Alice may go on at the same time; the network mixes it all up.
    let one = bobs.encrypt(b"one")?;
    let two = bobs.encrypt(b"two")?;
    bob.save_ratchet(&mut bobs)?;
    let three = alices.encrypt(b"three")?;
    alice.save_ratchet(&mut alices)?;
    println!("alice reads: {}", read(&mut alices, &two)?);
    println!("bob reads:   {}", read(&mut bobs, &three)?);
    bob.save_ratchet(&mut bobs)?;

    // After a restart.
    let four = bob.ratchet(id)?.encrypt(b"four")?;
    println!("alice reads: {}", read(&mut alices, &four)?);
    println!("alice reads: {}", read(&mut alices, &one)?);
    match read(&mut alices, &one) {
        Ok(text) => println!("alice reads twice: {text}"),
        Err(error) => println!("not twice: {error}"),
    }
    Ok(())
}

fn read(ratchet: &mut Ratchet, message: &[u8]) -> Result<String, Box<dyn Error>> {
    Ok(String::from_utf8_lossy(&ratchet.decrypt(message)?).into_owned())
}
