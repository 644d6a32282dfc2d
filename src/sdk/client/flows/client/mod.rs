//! The public methods of [`Client`]. They wrap the other modules of `flows`, which never call back
//! into this one.

mod contacts;
mod device;
mod publishing;
mod sessions;

pub use device::{Client, NewDevice};
