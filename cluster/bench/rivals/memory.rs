//! Keys in the memory of the front. It shows what the front alone costs, which no store behind it
//! can undercut.

use std::{
    collections::{HashMap, VecDeque},
    sync::Mutex,
};

use anyhow::{Context as _, Result};

use super::store::{Fetch, Found, Store, Taken, Upload};
use crate::mutex::lock;

#[derive(Default)]
pub(super) struct Memory {
    records: Mutex<HashMap<String, Vec<u8>>>,
    pools: Mutex<HashMap<String, VecDeque<Vec<u8>>>>,
}

impl Store for Memory {
    async fn register(&self, device: &str, record: Vec<u8>, uploads: Vec<Upload>) -> Result<()> {
        lock(&self.records).insert(device.to_owned(), record);
        self.add(uploads).await
    }

    async fn update(&self, device: &str, record: Vec<u8>) -> Result<()> {
        lock(&self.records).insert(device.to_owned(), record);
        Ok(())
    }

    async fn read(&self, device: &str, pools: Option<&[String; 2]>) -> Result<Found> {
        let record = lock(&self.records).get(device).cloned();
        let mut counts = [0; 2];
        for (count, pool) in counts.iter_mut().zip(pools.into_iter().flatten()) {
            *count = lock(&self.pools).get(pool).map_or(0, VecDeque::len).try_into()?;
        }
        Ok(Found { record, counts })
    }

    async fn add(&self, uploads: Vec<Upload>) -> Result<()> {
        let mut pools = lock(&self.pools);
        for Upload { pool, keys, replace } in uploads {
            let pool = pools.entry(pool).or_default();
            if replace {
                pool.clear();
            }
            pool.extend(keys.into_iter().map(|key| key.bytes));
        }
        Ok(())
    }

    async fn take(&self, fetch: Fetch<'_>) -> Result<Taken> {
        let record = lock(&self.records).get(fetch.device).cloned().context("no such device")?;
        let mut pools = lock(&self.pools);
        let keys = fetch.pools.iter().map(|pool| pools.get_mut(pool)?.pop_front());
        Ok(Taken { record, keys: keys.collect() })
    }
}
