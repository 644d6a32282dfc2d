//! A configuration that has been read, but not checked.

use std::{net::SocketAddr, path::Path};

use oncekey_http::file;
use oncekey_raft::NodeConfig;
use oncekey_types::{Epoch, NodeId};

use oncekey_api::backend_key::ListedKey;

use super::{
    Auth, Config, ConfigFile, Overrides, Tlog, advertised, auth,
    common::{address, cluster_name, node_id},
    error::{Error, both},
    join, node,
    settings::Settings,
    shared,
    sources::Sources,
    tlog, tls,
};
use crate::tls::{CertificateFiles, NodeFiles};

/// A configuration that has not been validated yet. Commands that prepare a node can work with its
/// valid parts, even if other parts have errors.
pub struct Draft {
    sources: Sources,
    settings: Settings,
    file: Option<ConfigFile>,
}

impl ConfigFile {
    /// Reads the file as it is now.
    pub(crate) fn read(&self) -> Result<Draft, Error> {
        Draft::load(Some(&self.path), &self.overrides)
    }

    /// Fails if the node would not start with `draft`, or would then let in other callers than now.
    pub(crate) fn check(&self, draft: &Draft) -> Result<(), Error> {
        draft.config()?;

        let path = self.path.display();
        let overridden = draft.sources.overridden.get(shared::BACKEND_KEYS);
        if overridden.is_some() && overridden != self.overridden_keys.as_ref() {
            let reason = "but a variable or a flag overrides it; change that, and restart the node";
            return Err(Error::new(format!("{path} has changed auth.backend_keys, {reason}")));
        }

        let access = shared::of_access(&draft.sources);
        let changed = access.iter().filter(|(key, value)| self.access.get(*key) != Some(value));
        let changed = Vec::from_iter(changed.map(|(key, _)| *key)).join(", ");
        if changed.is_empty() {
            return Ok(());
        }
        Err(Error::new(format!("{path} has changed {changed}, which needs a restart of the node")))
    }
}

/// The backend keys that a configuration lists.
pub(crate) struct BackendKeys {
    pub(crate) listed: Vec<ListedKey>,
    /// The value that nodes compare.
    pub(crate) reported: String,
}

/// The parts of a configuration that refer to files, addresses or other servers, so that these can
/// be checked even if the configuration has errors elsewhere. A part is `None` if one of its own
/// settings is invalid.
pub(crate) struct ValidParts {
    pub(crate) node: Option<NodeConfig>,
    pub(crate) id_and_cluster: Option<(NodeId, String)>,
    pub(crate) public: Option<SocketAddr>,
    pub(crate) admin: Option<SocketAddr>,
    pub(crate) peer: Option<SocketAddr>,
    pub(crate) node_files: Result<Option<NodeFiles>, Error>,
    pub(crate) public_files: Result<Option<CertificateFiles>, Error>,
    pub(crate) advertised_public: Option<String>,
    pub(crate) auth: Option<Auth>,
    /// This is also `None` if the cluster has no transparency log.
    pub(crate) tlog: Option<Tlog>,
    pub(crate) join: Vec<String>,
}

impl Config {
    /// Reads the file at `path`, when there is one, the process's environment and `overrides`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or is not TOML, or if settings are unknown, missing or
    /// invalid.
    pub fn load(path: Option<&Path>, overrides: &Overrides) -> Result<Self, Error> {
        Draft::load(path, overrides)?.config()
    }

    /// Reads the given sources: a file with its path, environment variables, and flags.
    ///
    /// # Errors
    ///
    /// Fails if the file is not TOML, or if settings are unknown, missing or invalid.
    pub fn from_sources(
        file: Option<(&Path, &str)>,
        env: impl IntoIterator<Item = (String, String)>,
        overrides: &Overrides,
    ) -> Result<Self, Error> {
        Draft::from_sources(file, env, overrides)?.config()
    }
}

impl Draft {
    /// Reads the file at `path`, when there is one, the process's environment and `overrides`.
    ///
    /// # Errors
    ///
    /// The file cannot be read, or is not TOML.
    pub fn load(path: Option<&Path>, overrides: &Overrides) -> Result<Self, Error> {
        let text = path.map(file::read_text).transpose();
        let text = text.map_err(|error| Error::new(error.to_string()))?;

        // A variable that is not Unicode cannot be one of ours.
        let env = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let text = text.as_ref().map(|text| text.as_str());
        let draft = Self::from_sources(path.zip(text), env, overrides)?;

        // A pipe cannot be read twice.
        let path = path.filter(|path| path.is_file());
        let file = path.map(|path| ConfigFile {
            path: path.into(),
            overrides: overrides.clone(),
            access: shared::of_access(&draft.sources),
            overridden_keys: draft.sources.overridden.get(shared::BACKEND_KEYS).cloned(),
        });
        Ok(Self { file, ..draft })
    }

    /// Reads the given sources: a file with its path, environment variables, and flags.
    ///
    /// # Errors
    ///
    /// The file is not TOML.
    pub fn from_sources(
        file: Option<(&Path, &str)>,
        env: impl IntoIterator<Item = (String, String)>,
        overrides: &Overrides,
    ) -> Result<Self, Error> {
        let mut sources = Sources::defaults(Settings::sections());
        if let Some((path, text)) = file {
            sources.add_file(path, text)?;
        }
        sources.add_env(env);
        for (key, value) in &overrides.0 {
            sources.add_flag(key, value);
        }

        Ok(Self { settings: Settings::new(&sources), sources, file: None })
    }

    /// Validates all settings, and returns the typed configuration.
    ///
    /// # Errors
    ///
    /// Fails if any setting is unknown, missing or invalid. The error lists all such settings.
    pub fn config(&self) -> Result<Config, Error> {
        let config = Config::from_settings(&self.settings, &self.sources);
        let config = both(config, tls::check_listeners(&self.settings));
        let ((), (config, ())) = both(self.sources.check_keys(), config)?;
        Ok(Config { file: self.file.clone(), ..config })
    }

    /// Returns the first lines of the transparency log's policy file, which have the log's public
    /// keys. Witnesses read the log at `url`.
    ///
    /// # Errors
    ///
    /// Fails if a setting is unknown, or if `tlog.name` or `tlog.key_file` is invalid. The other
    /// settings are not validated, because the operator needs this text to write `tlog.policy_file`
    /// in the first place.
    pub fn tlog_keys(&self, epoch: Epoch, url: Option<&str>) -> Result<String, Error> {
        let ((), name) = both(self.sources.check_keys(), tlog::name(&self.settings))?;
        Ok(tlog::secret(&self.settings)?.policy(&name, epoch, url))
    }

    /// Returns the backend keys, unless the setting is absent.
    pub(crate) fn backend_keys(&self) -> Result<Option<BackendKeys>, Error> {
        let listed = auth::backend_keys(&self.settings.auth.backend_keys)?;
        let reported = shared::configured(&self.sources).remove(shared::BACKEND_KEYS);
        Ok(reported.map(|reported| BackendKeys { listed, reported }))
    }

    pub(crate) fn parts(&self) -> ValidParts {
        let settings = &self.settings;
        let listen = &settings.listen;
        ValidParts {
            node: node(settings, &self.sources).ok(),
            id_and_cluster: both(node_id(settings), cluster_name(&settings.cluster.name)).ok(),
            public: address(&listen.public).ok(),
            admin: address(&listen.admin).ok(),
            peer: address(&listen.peer).ok(),
            node_files: tls::node(settings),
            public_files: tls::public(settings),
            advertised_public: advertised(&settings.advertise.public, &listen.public).ok(),
            auth: auth::auth(settings).ok(),
            tlog: tlog::tlog(settings).ok().flatten(),
            join: join(&settings.cluster.join).unwrap_or_default(),
        }
    }
}
