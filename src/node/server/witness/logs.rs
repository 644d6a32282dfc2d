//! The logs that a witness cosigns, and how it follows a restored cluster to its new log.
//!
//! A restore gives the cluster a new epoch, and each epoch has its own log. With every checkpoint,
//! a node sends its epoch and the operator's signature over that epoch. If the signature is valid,
//! the witness opens the log of that epoch.
//!
//! Once the witness has cosigned the new log, it drops the logs of earlier epochs. Otherwise
//! malicious servers could keep both logs alive, and show the old log to devices that have not
//! heard of the restore.
//!
//! A valid signature over the epoch is not enough to drop the old logs, because the restored
//! cluster may not be reachable at the log's URL. The witness could then not read the new entries,
//! and would be left with no log that it can cosign.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use axum::http::HeaderMap;
use oncekey_api::{header, operator::epoch_statement};
use oncekey_tlog::{Cosigner, Note, Party, split_origin};
use oncekey_types::{ByteString, Epoch};
use oncekey_x3dh::keys::{OperatorPublic, Signature};
use parking_lot::Mutex;

use super::{
    error::StartError,
    log::{Log, newest_cosigned},
};
use crate::http::client::HttpsClient;

pub(super) struct Logs {
    dir: PathBuf,
    cosigner: Arc<Cosigner>,
    client: HttpsClient,
    operator: Option<OperatorPublic>,
    open: Mutex<Vec<Arc<Log>>>,
}

impl Logs {
    /// Opens one log for each of `parties`, which are the public keys and URLs of the configured
    /// logs. If the witness has already followed a cluster through a restore, it opens the log of
    /// the newest epoch that it has cosigned instead.
    pub(super) fn open(
        dir: &Path,
        parties: &[Party],
        operator: Option<OperatorPublic>,
        cosigner: Cosigner,
        client: HttpsClient,
    ) -> Result<Self, StartError> {
        let cosigner = Arc::new(cosigner);
        let logs = Self { dir: dir.to_owned(), cosigner, client, operator, open: Mutex::default() };

        for party in parties {
            let log = logs.open_log(newest_cosigned(dir, party)?)?;
            logs.open.lock().push(log);
        }
        Ok(logs)
    }

    /// Finds the log that `note` belongs to, or says why this witness does not cosign it. The
    /// caller must verify the note.
    pub(super) fn find(&self, note: &Note, headers: &HeaderMap) -> Result<Arc<Log>, String> {
        let origin = &note.checkpoint.origin;
        if let Some(log) = with_origin(&self.open.lock(), origin) {
            return Ok(log);
        }

        // The log is not open. Accept it only if it is the successor of an open log, the operator
        // has signed its epoch, and its key has signed the note.
        let unknown = "this witness does not know the log, or a restore has replaced it";
        let (_, epoch) = split_origin(origin).ok_or(unknown)?;
        let party = successor(&self.open.lock(), origin, epoch).ok_or(unknown)?;
        let operator = self.operator.as_ref();
        let operator = operator.ok_or("this witness follows a restore only with --operator-key")?;
        if !is_signed(operator, epoch, headers) {
            return Err("the operator has not signed the epoch of this log".to_owned());
        }
        note.verify(&party.key).map_err(|error| error.to_string())?;

        // The lock was released during the checks. Meanwhile, another request may have opened this
        // log, or a log of a later epoch may have replaced its predecessor.
        let mut open = self.open.lock();
        if let Some(log) = with_origin(&open, origin) {
            return Ok(log);
        }
        let log = self.open_log(successor(&open, origin, epoch).ok_or(unknown)?);
        let log = log.map_err(|error| error.to_string())?;
        open.push(Arc::clone(&log));
        Ok(log)
    }

    pub(super) fn is_open(&self, log: &Log) -> bool {
        with_origin(&self.open.lock(), log.origin()).is_some()
    }

    /// Stops cosigning the logs that `cosigned` replaces.
    pub(super) fn drop_predecessors(&self, cosigned: &Log) {
        let Some((_, epoch)) = split_origin(cosigned.origin()) else { return };
        self.open.lock().retain(|log| {
            let successor = log.party().successor(epoch);
            let is_replaced = successor.is_some_and(|party| party.key == cosigned.party().key);
            if is_replaced {
                tracing::info!(old = log.origin(), new = cosigned.origin(), "following a restore");
            }
            !is_replaced
        });
    }

    fn open_log(&self, party: Party) -> Result<Arc<Log>, StartError> {
        Log::open(&self.dir, party, Arc::clone(&self.cosigner), self.client.clone()).map(Arc::new)
    }
}

fn with_origin(logs: &[Arc<Log>], origin: &str) -> Option<Arc<Log>> {
    logs.iter().find(|log| log.origin() == origin).cloned()
}

/// Returns the public key and URL of the log named `origin`, if a restore into `epoch` replaces one
/// of `logs` with that log.
fn successor(logs: &[Arc<Log>], origin: &str, epoch: Epoch) -> Option<Party> {
    let mut successors = logs.iter().filter_map(|log| log.party().successor(epoch));
    successors.find(|party| party.key.name() == origin)
}

fn is_signed(operator: &OperatorPublic, epoch: Epoch, headers: &HeaderMap) -> bool {
    let text = headers.get(header::EPOCH_SIGNATURE).and_then(|value| value.to_str().ok());
    let bytes = text.and_then(|text| ByteString::from_text(text)?.to_array());
    let signature = bytes.map(Signature::from_bytes);
    signature.is_some_and(|signature| operator.verify(&epoch_statement(epoch), &signature).is_ok())
}
