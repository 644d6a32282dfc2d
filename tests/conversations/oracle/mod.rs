//! Who can read what, and who was told.
//!
//! Every request, envelope, item and error of an honest device passes a check here. Each exception to a promise is one that
//! `docs/security/threat-model.md` states.

mod delivery;
mod envelopes;
mod requests;
mod trust;
