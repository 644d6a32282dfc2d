//! The public methods of [`Client`]. No flow calls them.

mod contacts;
mod device;
mod publishing;
mod sessions;

pub use device::{Client, NewDevice};
