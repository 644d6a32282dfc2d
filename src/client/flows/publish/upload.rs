//! Uploads one-time prekeys to a single node, to save bandwidth.
//!
//! A node could acknowledge a write and drop it, so other writes go to two nodes. But uploads make up nearly all of a
//! device's traffic. So an upload goes to one node, and the device checks that another node's status shows it. If it
//! does not, the upload is sent like any other write.

use bytes::Bytes;
use oncekey_api::{
    device::{AddOneTimePreKeys, Pool, Status},
    path,
};
use oncekey_types::{PreKeyKind, Seq};

use crate::{
    flows::Client,
    protocol::Method,
    transport::{Call, CallError},
};

/// How many keys senders may take between the answers of the two nodes. A node can overstate a pool by as many, until the
/// next maintenance.
const TAKEN_MEANWHILE_MAX: u32 = 8;

impl Client {
    /// Sends an upload until two nodes have it, and returns its pool.
    pub(super) async fn upload(
        &self,
        call: &Call,
        upload: &AddOneTimePreKeys,
    ) -> Result<Pool, CallError> {
        let first = self.transport.call::<Pool>(call).await?;
        let asked = Vec::from_iter(first.attempts.responder().map(str::to_owned));
        let status = self.status_call(upload.kind);
        match self.transport.call_others::<Status>(&status, &asked).await {
            Ok(Some(second)) if confirms(&second.reply, upload.seq, &first.reply) => {
                Ok(first.reply)
            }
            // There is no other node.
            Ok(None) => Ok(first.reply),
            Ok(Some(_)) | Err(_) => self.send(call).await,
        }
    }

    /// Reads the status of this device, with its pool of this `kind`.
    pub(super) fn status_call(&self, kind: PreKeyKind) -> Call {
        let mut path = path::prekeys(self.user(), self.address().device());
        // The servers assume the default kind if the query names none.
        if kind != PreKeyKind::default() {
            path = format!("{path}?kind={kind}");
        }
        self.signed_call(Method::Get, path, Bytes::new())
    }
}

fn confirms(status: &Status, seq: Seq, acknowledged: &Pool) -> bool {
    let taken = acknowledged.count.checked_sub(status.pool.count);
    status.seq == seq
        && status.pool == Pool { count: status.pool.count, ..*acknowledged }
        && taken.is_some_and(|taken| taken <= TAKEN_MEANWHILE_MAX)
}
