//! Sets the access key of this device's user on the servers.

use oncekey_api::{device::PutAccessKey, path};
use oncekey_types::AccessKey;

use crate::{
    flows::{Client, calls::json},
    protocol::Method,
    transport::CallError,
};

impl Client {
    /// Makes `key` the user's access key. The servers get only its hash. The same key and `version` may be sent again.
    ///
    /// It is refused with `stale_access_key` if the servers have a higher version, or another key with this one.
    pub(crate) async fn put_access_key(
        &self,
        key: &AccessKey,
        version: u64,
    ) -> Result<(), CallError> {
        let body =
            json(&PutAccessKey { version, hash: key.hash_for(self.user()), registration: None });
        let path = path::access_key(self.user(), self.address().device());
        let call = self.signed_call(Method::Put, path, body);
        self.transport.call::<()>(&call).await.map(drop)
    }
}
