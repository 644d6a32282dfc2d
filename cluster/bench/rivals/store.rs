//! What the front needs from a store.

use anyhow::Result;

/// A one-time prekey with its signature.
pub(super) struct Key {
    #[cfg_attr(not(feature = "rivals"), expect(dead_code, reason = "a queue needs no ids"))]
    pub(super) id: u32,
    pub(super) bytes: Vec<u8>,
}

/// Keys to append to a pool. There is at least one, and their ids are above all earlier ones.
pub(super) struct Upload {
    pub(super) pool: String,
    pub(super) keys: Vec<Key>,
    /// Whether the pool's other keys are dropped.
    pub(super) replace: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Fetch<'a> {
    pub(super) device: &'a str,
    /// One or two.
    pub(super) pools: &'a [String],
    /// The same for all attempts of a fetch.
    #[cfg_attr(
        not(feature = "rivals"),
        expect(dead_code, reason = "only Redis recognizes retries")
    )]
    pub(super) idempotency_key: &'a str,
}

pub(super) struct Taken {
    /// What the device has registered.
    pub(super) record: Vec<u8>,
    /// One for each pool; none if that is empty. The list is empty if only a replica has answered.
    pub(super) keys: Vec<Option<Vec<u8>>>,
}

pub(super) struct Found {
    /// It is `None` if the device is not registered.
    pub(super) record: Option<Vec<u8>>,
    /// The number of keys in each pool, or 0 if the read has named none.
    pub(super) counts: [u32; 2],
}

/// Each operation returns when the store has made it as durable as it can.
pub(super) trait Store: Send + Sync + 'static {
    /// Stores the `record` of a device together with its first keys.
    fn register(
        &self,
        device: &str,
        record: Vec<u8>,
        uploads: Vec<Upload>,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Replaces the record of a registered device.
    fn update(&self, device: &str, record: Vec<u8>) -> impl Future<Output = Result<()>> + Send;

    /// Reads the record of a device and counts the keys of its pools, in one round trip. Unlike a
    /// node, the primary does not make sure that it still leads.
    fn read(
        &self,
        device: &str,
        pools: Option<&[String; 2]>,
    ) -> impl Future<Output = Result<Found>> + Send;

    /// Appends keys to several pools, in one round trip.
    fn add(&self, uploads: Vec<Upload>) -> impl Future<Output = Result<()>> + Send;

    /// Reads the record of a device, and removes the oldest key of each pool, so that nobody else
    /// gets it.
    fn take(&self, fetch: Fetch<'_>) -> impl Future<Output = Result<Taken>> + Send;
}
