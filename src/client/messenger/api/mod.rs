//! The methods of [`Messenger`].
//!
//! `messenger` has the type, `lookups` looks users up on the servers, and `delivery` gets messages into the outbox. The
//! rest is what applications call: `queues`, `sync`, `devices`, `contacts`, `access` and `events`.

mod access;
mod contacts;
mod delivery;
mod devices;
mod events;
mod lookups;
mod messenger;
mod queues;
mod sync;
mod wait;

pub use messenger::Messenger;
