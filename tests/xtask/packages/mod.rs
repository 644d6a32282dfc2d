//! Builds the packages of the client library for other languages, from `src/bindings`.

mod common;
pub(crate) mod kotlin;
mod native;
pub(crate) mod npm;
pub(crate) mod python;
pub(crate) mod swift;

pub(crate) use common::{
    DEPENDENCIES, Profile, VERSION, copy_folder, copy_licenses, empty_folder, task,
};
pub(crate) use native::cargo;
