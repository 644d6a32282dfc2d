//! The methods of [`Messenger`].
//!
//! `messenger` has the type, `access` keeps the user's access key in step with the servers,
//! `lookups` looks users up, and `delivery` gets messages into the outbox. Applications call the
//! methods in `sync`, `queues`, `devices` and `contacts`. Each file calls only the files that are
//! named before it.

mod access;
mod contacts;
mod delivery;
mod devices;
mod lookups;
mod messenger;
mod queues;
mod sync;

pub use messenger::Messenger;
