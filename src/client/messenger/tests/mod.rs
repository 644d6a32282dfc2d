//! Messengers, a key server and a mailbox in one process.

mod access_keys;
mod bad_input;
mod conversations;
mod later_version;
mod secrets;
mod sessions;
mod trust;
mod world;
