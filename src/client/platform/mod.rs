//! Clocks, tasks and folder access: from the operating system in native builds, and from JavaScript in WebAssembly.
//!
//! The only other difference between the two is how one request is sent (`transport/http/connect.rs` and `fetch.rs`).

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
pub use native::run_blocking_work_inline;
#[cfg(not(target_family = "wasm"))]
pub(crate) use native::*;
#[cfg(test)]
pub(crate) use other_process::OtherProcess;
#[cfg(target_family = "wasm")]
pub(crate) use web::*;
