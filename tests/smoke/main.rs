//! The end-to-end tests of the first tier: real processes do the main job, and survive the faults
//! that Oncekey exists for. They run the very program that `cargo run -- demo` has built.
//!
//! Everybody who tries Oncekey waits for these tests. So a new one belongs in `tests/e2e`, unless
//! it replaces one here.

mod all_killed;
mod chat;
mod events;
mod examples;
mod kem_prekeys;
mod leader_killed;
mod quorum_lost;
#[cfg(target_os = "linux")]
mod regions;
mod restored;
mod retries;
mod rolling;
mod rotation;
mod split;
mod tls;
