//! The handshake alone, for applications that have their own ratchet. Other applications use
//! [`Messenger`](crate::Messenger).
//!
//! A device has a [`Client`]. Bob publishes; Alice fetches, gets one bundle for each of Bob's
//! devices, and sends a first message to each. Then both sides have a [`Session`] with the same
//! keys. `examples/handshake.rs` runs this.
//!
//! A client trusts the same devices as a messenger: those on their user's signed device list. So a
//! user's first device needs an [account key](NewDevice::with_new_account), and
//! [adds](Client::add_paired) the others.
//!
//! ```no_run
//! # use oncekey_client::{StoreSecret, http::HttpTransport};
//! # async fn example(nodes: HttpTransport, secret: StoreSecret)
//! # -> Result<(), Box<dyn std::error::Error>> {
//! use oncekey_client::handshake::{
//!     Client, FetchOptions, NewDevice, ReceivedHandshake, SqliteKeyStore,
//! };
//!
//! // Once for each device. Later: `Client::open`.
//! let new = NewDevice::new("alice".parse()?, 1).with_new_account();
//! let alice = Client::create(SqliteKeyStore::open("alice", &secret)?, nodes.clone(), new)?;
//! let new = NewDevice::new("bob".parse()?, 1).with_new_account();
//! let bob = Client::create(SqliteKeyStore::open("bob", &secret)?, nodes, new)?;
//! alice.publish(100).await?;
//! bob.publish(100).await?;
//!
//! for device in alice.fetch(bob.user(), &FetchOptions::default()).await?.bundles {
//!     let outgoing = alice.initiate(device.bundle?, b"hello", b"")?;
//!     if let ReceivedHandshake::New { payload, session } =
//!         bob.receive(&outgoing.message, b"").await?
//!     {
//!         // Anybody can claim to be alice: show a name only when it is confirmed.
//!         assert_eq!(session.peer.confirmed(), Some(alice.address()));
//!         assert_eq!((payload.as_bytes(), session.id), (&b"hello"[..], outgoing.session.id));
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Starting your Double Ratchet
//!
//! In the terms of Signal's specification, both sides take from [`Session::keys`]:
//!
//! * [`root`](SessionKeys::root) as `SK`, and the bytes of [`Session::id`] as `AD`, which cover
//!   both identities;
//! * [`chain`](SessionKeys::chain) as the X25519 secret of Bob's first ratchet key pair, and for
//!   nothing else.
//!
//! The [initiator](Role) calls `RatchetInitAlice` with the public half of that pair, and the
//! responder calls `RatchetInitBob` with the pair. Signal uses Bob's signed prekey as that pair.
//! You cannot, because the signed prekey's secret serves all sessions and never leaves the key
//! store. As a result, an attacker who steals the session's keys can also read Alice's first
//! sending chain. From Bob's first reply on, there is no difference.
//!
//! Store the ratchet, then [erase the keys](Client::erase_keys), and only then encrypt. After a
//! restart, [`sessions_to_continue`](Client::sessions_to_continue) returns the sessions that a
//! crash has interrupted.
//!
//! # What is left to you
//!
//! * Send the [first message](Client::first_message) again until the peer answers. It is delivered
//!   at most once, and its payload is not stored: a crash right after [`receive`](Client::receive)
//!   loses it.
//! * Call [`maintain`](Client::maintain) regularly, or [run](Client::run_maintenance) it in a task.
//! * Show the [trust events](Client::trust_events). While a user's account key has changed, no
//!   session with that user starts and none is [confirmed](Peer::Confirmed), until you
//!   [accept](Client::resolve) the key.
//! * [Refresh](Client::refresh_device_list) the device lists of your peers, and [read a
//!   session](Client::session) before you use its ratchet. If it [has ended](Session::is_ended),
//!   its device was removed: delete the ratchet.
//!
//! Methods that are not `async` block until their transaction is on disk.
//!
//! # How a publish works
//!
//! 1. `flows/publish/write.rs` first resends the pending write, if an earlier call got no answer to
//!    it. Then `status.rs` counts the device's keys on the servers.
//! 2. `protocol/device.rs` generates and signs the missing keys. The write gets the servers' time,
//!    by which they order it if it arrives late or twice.
//! 3. `keystore/device.rs` stores the write with the new secrets, so the servers never have a key
//!    whose secret is lost.
//! 4. `write.rs` sends it to one node, and to another only if that one fails. If the outcome is
//!    unknown, the write stays stored for step 1.
//!
//! # How a fetch works
//!
//! 1. `flows/sessions/fetch.rs` chooses an idempotency key, and `oncekey-http` sends the same bytes
//!    to one node after the other until one answers. The key makes them all hand out the same
//!    one-time prekeys.
//! 2. Meanwhile `flows/contacts/directory.rs` reads the user's signed device list, unless the
//!    pinned one is fresh. So a first contact takes one round trip to the leader.
//! 3. `keystore/trust.rs` runs `oncekey-trust`, which compares the response with the pins and the
//!    transparency log. It stores the new list, or an event for the user, in the same transaction.
//! 4. `fetch.rs` asks the [`Gate`](oncekey_trust::Gate) about each bundle, and verifies its
//!    signatures.
//!
//! # How a receive works
//!
//! 1. `flows/sessions/receive.rs` loads the prekeys that the message names, checks whether it is a
//!    replay, and decrypts it. Nothing has changed so far.
//! 2. It looks up the user whom the sender names, and asks the gate about the sender's device.
//!    If no server answers, the session will be [unverified](Peer::Unverified).
//! 3. `keystore/handshake.rs` remembers the handshake, erases the one-time prekey's secret and
//!    stores the session, in one transaction. Only then does the application get the plaintext.

pub use oncekey_trust::protocol::PinnedDeviceList;
pub use oncekey_types::IdempotencyKey;
pub use oncekey_x3dh::SessionKeys;

pub use crate::{
    flows::{
        CheckedBundle, Client, DeviceBundle, FetchManyOptions, FetchOptions, Fetched,
        MaintenanceResult, NewDevice, Outgoing, Pools, ReceivedHandshake, UserFetched,
    },
    keystore::{Export, Peer, Role, Session, SessionId, SqliteKeyStore},
};

/// Why the methods of a [`Client`] fail.
pub mod error {
    pub use oncekey_api::Code;
    pub use oncekey_http::CallError;
    pub use oncekey_trust::{Unconfirmed, protocol::DeviceListRefused};

    pub use crate::{
        flows::{
            BundleRefused, FetchError, InitiateError, ListError, ReceiveError, SafetyNumberError,
            WriteError,
        },
        keystore::MissingPreKey,
    };
}
