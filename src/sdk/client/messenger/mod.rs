//! [`Messenger`] runs conversations between users who each have several devices. The application
//! sees two queues, the inbox and the outbox, which are kept in the key store.
//!
//! It follows Signal's Sesame (<https://signal.org/docs/specifications/sesame/>);
//! `docs/adr/0021-messenger.md` has the differences and their reasons.
//!
//! * `api/` has the public methods. They call the servers, and run the steps on a blocking thread.
//! * `steps/` has the protocol's logic. A *step* is one transaction on the key store, and does no
//!   other I/O.
//!
//! A call never holds state of its own between two steps: whatever is left to do is in the key
//! store, where the next call finds it. That is why a crash or a dropped future loses nothing.

mod api;
mod error;
mod items;
mod steps;

pub use api::Messenger;
pub use error::Error;
pub use items::{
    Cancellation, ContactInfo, Delivered, DeviceInfo, Envelope, FormerDeviceMessage, Item, Message,
    Received, SessionInfo, SilentDevice, UnconfirmedDelivery, Undelivered, Unreadable,
    UnsentRecipient,
};

#[cfg(test)]
mod tests;
