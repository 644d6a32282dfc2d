//! Builds the packages of the client library for other languages, from `src/sdk/bindings`.

mod common;
pub(crate) mod kotlin;
mod native;
pub(crate) mod npm;
pub(crate) mod python;
pub(crate) mod swift;
mod target;
pub(crate) mod tasks;

pub(crate) use common::{DEPENDENCIES, Profile, VERSION, copy_folder, copy_licenses, empty_folder};
pub(crate) use native::{build_with_clippy, cargo};
pub(crate) use target::{Build, LINUX_ARM64, LINUX_X86_64, Target};
