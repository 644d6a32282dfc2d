//! Messengers, a key server and a mailbox in one process.

mod access_keys;
mod bad_input;
mod clocks;
mod conversations;
mod delivery;
mod failover;
mod forget;
mod former_devices;
mod hostile;
mod idle;
mod later_devices;
mod later_version;
mod links;
mod logout;
mod lost_lists;
mod metadata;
mod networks;
mod new_phone;
mod pages;
mod prekeys;
mod presets;
#[cfg(target_os = "linux")]
mod processes;
mod promise;
mod reinstall;
mod rounds;
mod secrets;
mod sessions;
mod trust;
mod world;
