//! Folder access: from the operating system in native builds, and from JavaScript in WebAssembly.
//!
//! The other differences between the two are in `oncekey-http`: clocks, tasks and connections.

#[cfg(not(target_family = "wasm"))]
mod folder_lock;
#[cfg(not(target_family = "wasm"))]
mod native;
#[cfg(test)]
mod other_process;
#[cfg(target_family = "wasm")]
mod web;

#[cfg(not(target_family = "wasm"))]
pub(crate) use folder_lock::FolderLock;
#[cfg(not(target_family = "wasm"))]
pub(crate) use native::*;
#[cfg(test)]
pub(crate) use other_process::OtherProcess;
#[cfg(target_family = "wasm")]
pub(crate) use web::*;
