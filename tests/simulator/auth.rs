//! The authentication of the nodes, in the runs that have it.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Result;
use oncekey_admin::{
    backend_key::BackendKey,
    issuer::{self, Issuer},
};
use oncekey_api::backend_key::Right;
use oncekey_harness::accounts::Accounts;
use oncekey_server::Overrides;

use crate::plan::Plan;

pub(crate) struct Auth {
    pub(crate) accounts: Accounts,
    backend_key_hash: String,
    key_set: PathBuf,
}

impl Auth {
    /// Creates the keys in `folder`. Returns `None` if the nodes of `plan` are open.
    pub(crate) fn create(plan: Plan, folder: &Path) -> Result<Option<Arc<Self>>> {
        if !plan.is_authenticated {
            return Ok(None);
        }

        let issuer = Arc::new(Issuer::create(folder)?);
        let key = BackendKey::generate();
        Ok(Some(Arc::new(Self {
            accounts: Accounts { issuer, backend_key: key.expose().to_owned() },
            backend_key_hash: key.listed(Right::DEFAULT).to_string(),
            key_set: folder.join(issuer::KEY_SET_FILE),
        })))
    }

    /// Adds the section `auth` to the `settings` of a node.
    pub(crate) fn configure(&self, settings: Overrides) -> Overrides {
        settings
            .set("auth.issuer", issuer::ISSUER)
            .set("auth.audience", issuer::AUDIENCE)
            .set("auth.jwks_file", self.key_set.to_string_lossy())
            .set("auth.backend_keys", format!("[{:?}]", self.backend_key_hash))
    }
}
