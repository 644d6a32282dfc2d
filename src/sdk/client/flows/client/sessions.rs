//! The methods of [`Client`] that start and accept sessions, and hand their keys over to the
//! application's own ratchet.

use oncekey_types::UserId;

use super::Client;
use crate::{
    flows::{
        CheckedBundle, FetchError, FetchManyOptions, FetchOptions, Fetched, InitiateError,
        Outgoing, ReceiveError, ReceivedHandshake, UserFetched, sessions::Responder,
    },
    keystore::{KeyStoreError, Session, SessionId},
};

impl Client {
    /// Fetches a bundle for each device of `user`, and checks it against the user's signed device
    /// list. A bundle that is refused does not fail the call, but is reported in its
    /// [`DeviceBundle`](crate::handshake::DeviceBundle).
    ///
    /// # Errors
    ///
    /// * [`FetchError::Call`] if the servers refuse the fetch or do not answer, and
    ///   [`FetchError::DeviceList`] if the user's list cannot be read or is refused. Retry with the
    ///   idempotency key in the error, so that no one-time prekey is wasted.
    /// * [`FetchError::DevicesRemoved`] if this is a retry, and the devices of the first attempt
    ///   are all gone.
    /// * [`FetchError::ReplyMismatch`] if the reply is about another user or other devices.
    pub async fn fetch(
        &self,
        user: &UserId,
        options: &FetchOptions,
    ) -> Result<Fetched, FetchError> {
        self.fetcher().fetch(user, options).await
    }

    /// Fetches a bundle for each device of each of `users`, at most
    /// [`USERS_PER_FETCH_MAX`](oncekey_types::limits::USERS_PER_FETCH_MAX), in one request. The
    /// users succeed or fail independently, and an error for one user is reported in its
    /// [`UserFetched`]. When you retry with the same idempotency key, you may pass only some of the
    /// users.
    ///
    /// The names must fit into a request of
    /// [`BODY_MAX_BYTES`](oncekey_types::limits::BODY_MAX_BYTES), or the whole call fails and takes
    /// no key. Only long names of control characters, which JSON escapes, can exceed that; 32 names
    /// always fit.
    ///
    /// # Errors
    ///
    /// * [`FetchError::Users`] if there are no users, or too many.
    /// * [`FetchError::Call`] if the servers refuse the whole request or do not answer.
    pub async fn fetch_many(
        &self,
        users: &[UserId],
        options: &FetchManyOptions,
    ) -> Result<Vec<UserFetched>, FetchError> {
        self.fetcher().fetch_many(users, options).await
    }

    /// Starts a handshake with the owner of `bundle` and seals `payload` as its first message. The
    /// payload may have 64 KiB. `app_ad` is associated data of up to 65,535 bytes that is not sent;
    /// the receiver must give the same. Blocks until the session and the message are on disk.
    ///
    /// # Errors
    ///
    /// * [`InitiateError::Payload`] or [`InitiateError::AppAd`] if an argument is too long.
    /// * [`InitiateError::Handshake`] if the bundle's keys give no shared secret.
    /// * [`InitiateError::Untrusted`] if the device is no longer trusted.
    /// * [`InitiateError::OneTimePreKeyUsed`] if this device has used the bundle's one-time prekey
    ///   before.
    pub fn initiate(
        &self,
        bundle: CheckedBundle,
        payload: &[u8],
        app_ad: &[u8],
    ) -> Result<Outgoing, InitiateError> {
        bundle.start_session(&self.core, payload, app_ad)
    }

    /// Opens a first message and asks the servers whether its sender is a device of the user that
    /// it names. Uses none of the sender's one-time prekeys. `app_ad` must be what the sender gave
    /// to [`initiate`](Self::initiate). After an error, it is safe to retry with the same message.
    ///
    /// [`Session::peer`] says whether the sender is confirmed. It stays unverified if no node with
    /// a quorum answers, or if this device rejects the answer. The user's [next device
    /// list](Self::refresh_device_list) then confirms or ends the session.
    ///
    /// # Errors
    ///
    /// * [`ReceiveError::Message`] if the bytes are not a first message for this device.
    /// * [`ReceiveError::Open`] if it cannot be decrypted, for example because `app_ad` differs.
    /// * [`ReceiveError::Untrusted`] if the sender is not a trusted device of the user that it
    ///   names.
    /// * Other variants of [`ReceiveError`] if a prekey that it names is unknown or already used.
    ///
    /// A replay is not an error, but a [`ReceivedHandshake::Duplicate`].
    ///
    /// # Cancellation
    ///
    /// Dropping the future loses nothing, because there is no `await` between storing the session
    /// and returning the payload. The price is that this one transaction runs on the calling
    /// thread, and blocks it until the disk has synced.
    pub async fn receive(
        &self,
        message: &[u8],
        app_ad: &[u8],
    ) -> Result<ReceivedHandshake, ReceiveError> {
        Responder::new(&self.core, message, app_ad).receive().await
    }

    /// Opens a first message without asking any server, and blocks until the session is on disk.
    /// [`Session::peer`] is unverified, because the device may have been removed since it last
    /// wrote. After an error, it is safe to retry with the same message.
    #[doc(hidden)]
    pub fn receive_offline(
        &self,
        message: &[u8],
        app_ad: &[u8],
    ) -> Result<ReceivedHandshake, ReceiveError> {
        Responder::new(&self.core, message, app_ad).receive_offline()
    }

    /// The first message of a session that this device started, to be sent again.
    ///
    /// # Errors
    ///
    /// Fails only if the key store cannot be read.
    pub fn first_message(&self, id: SessionId) -> Result<Option<Vec<u8>>, KeyStoreError> {
        self.core.store.first_message(id)
    }

    /// Reads a session as it is now: since it began, it may have ended, or its peer may have become
    /// confirmed or unverified. None if the key store has no such session.
    ///
    /// # Errors
    ///
    /// Fails only if the key store cannot be read.
    pub fn session(&self, id: SessionId) -> Result<Option<Session>, KeyStoreError> {
        self.core.store.session(id)
    }

    /// Returns the sessions whose keys have not been [erased](Self::erase_keys) yet, the oldest
    /// first. Call this after a restart, because the application may have crashed before it stored
    /// its own ratchets for them. For each session that this device started, resend the [first
    /// message](Self::first_message).
    ///
    /// # Errors
    ///
    /// Fails only if the key store cannot be read.
    pub fn sessions_to_continue(&self) -> Result<Vec<Session>, KeyStoreError> {
        self.core.store.sessions_with_keys()
    }

    /// Erases the root key and the first chain key of a session. The session's record stays, so
    /// that a replay is recognized.
    ///
    /// To hand a session over to your own ratchet, initialize the ratchet from [`Session::keys`],
    /// store it, call this method, and only then encrypt. If this returns false, the keys were
    /// already erased. Another task has then taken over the session, so drop your ratchet.
    ///
    /// # Errors
    ///
    /// Fails only if the key store cannot be written.
    pub fn erase_keys(&self, id: SessionId) -> Result<bool, KeyStoreError> {
        self.core.store.erase_keys(id)
    }
}
