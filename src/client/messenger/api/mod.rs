//! The methods of [`Messenger`].
//!
//! `messenger` has the type, `contacts` asks the servers about users, and `delivery` gets messages into the outbox. The
//! rest is what applications call: `queues`, `sync`, `devices` and `questions`.

mod contacts;
mod delivery;
mod devices;
mod messenger;
mod questions;
mod queues;
mod sync;
mod wait;

pub use messenger::Messenger;
