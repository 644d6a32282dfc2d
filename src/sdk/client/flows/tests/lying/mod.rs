//! What the handshake withstands when the server lies and keys leak.
//!
//! `docs/security/attacks.md#lying-servers` lists each lie and what happens. Its test is here or
//! in `oncekey-x3dh`.

mod generated;
mod lies;
mod logged;
mod rows;

use super::*;
use crate::fake_server::{another_world, counted, fetched, shown};
