//! The home directory of a device.
//!
//! ```text
//! device.json        user, device, endpoints, preset
//! keystore.sqlite3   everything else, encrypted
//! ```

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail, ensure};
use oncekey_cli::output;
use oncekey_client::{
    Address, Config, DeviceId, Error, KeyStoreError, Messenger, Preset, UserId,
    config::TlogPolicy,
    handshake::{Client, SqliteKeyStore},
    http::{self, HttpTransport, OperatorPublic, Tls, TlsError, Token, TokenFile},
};
use oncekey_http::{Pem, file};
use oncekey_types::ByteString;
use serde::{Deserialize, Serialize};

use super::{
    args::{Arguments, New},
    passphrase::{self, Candidates},
};

const DEVICE: &str = "device.json";

/// The options with which the device was created.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Device {
    user: UserId,
    device: DeviceId,
    settings: Settings,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    endpoints: Vec<String>,
    /// CA certificates for https, in PEM.
    ca: Option<String>,
    operator_key: Option<ByteString>,
    /// File with the transparency log and its witnesses.
    tlog_policy: Option<PathBuf>,
    preset: String,
}

/// The home directory of a device, with the token and the source of the passphrase. Neither of
/// those two is ever stored in the directory.
pub(super) struct Home<'a> {
    folder: &'a Path,
    passphrase_file: Option<&'a Path>,
    token: Option<Arc<Token>>,
    token_file: Option<&'a Path>,
}

impl<'a> Home<'a> {
    pub(super) fn new(arguments: &'a Arguments) -> Result<Self> {
        let token_file = arguments.token.token_file.as_deref();
        let token =
            if token_file.is_some() { None } else { arguments.token.token()?.map(Arc::new) };
        let passphrase_file = arguments.passphrase_file.as_deref();
        Ok(Self { folder: &arguments.home, passphrase_file, token, token_file })
    }

    pub(super) async fn create(&self, new: &New) -> Result<Messenger> {
        let file = self.folder.join(DEVICE);
        let is_taken = file.try_exists().with_context(|| self.name())?;
        ensure!(!is_taken, "{} already contains a device", self.folder.display());

        let settings = Settings::new(new)?;
        let address = Address::new(&new.user, DeviceId(new.device));
        let nodes = self.nodes(&settings, &address.to_string())?;
        let config = settings.config()?;

        let secret = passphrase::read_new(self.passphrase_file)?;
        let opened = Messenger::open(self.folder, secret, nodes, address, config).await;
        let messenger = opened.with_context(|| self.name())?;

        // This file is written last, because a home without it counts as empty.
        let device = Device { user: new.user.clone(), device: DeviceId(new.device), settings };
        output::file(&file, 0o644, &serde_json::to_vec_pretty(&device)?)?;
        Ok(messenger)
    }

    pub(super) async fn open(&self) -> Result<Messenger> {
        let (address, nodes, config) = self.read()?;
        let Candidates { plain, marked } = passphrase::read_existing(self.passphrase_file)?;
        let opened = Messenger::open(self.folder, plain, nodes, address, config).await;
        let opened = match (opened, marked) {
            (Err(Error::Store(KeyStoreError::Locked)), Some(marked)) => {
                let (address, nodes, config) = self.read()?;
                Messenger::open(self.folder, marked, nodes, address, config).await
            }
            (opened, _) => opened,
        };
        opened.with_context(|| self.name())
    }

    /// Opens the device's handshake client without a messenger, for reading.
    pub(super) fn client(&self) -> Result<Client> {
        let (_, nodes, config) = self.read()?;
        let Candidates { plain, marked } = passphrase::read_existing(self.passphrase_file)?;
        let store = match (SqliteKeyStore::open(self.folder, &plain), marked) {
            (Err(KeyStoreError::Locked), Some(marked)) => {
                SqliteKeyStore::open(self.folder, &marked)
            }
            (store, _) => store,
        };
        let client = store.and_then(|store| Client::open(store, nodes));
        Ok(client.with_context(|| self.name())?.with_config(config))
    }

    fn name(&self) -> String {
        format!("the device in {}", self.folder.display())
    }

    fn read(&self) -> Result<(Address, HttpTransport, Config)> {
        let file = self.folder.join(DEVICE);
        let text = match file::read(&file) {
            Err(error) if error.reason.kind() == io::ErrorKind::NotFound => bail!(
                "there is no device in {}; create one with `oncekey device new`, or name another \
                 folder with --home or ONCEKEY_HOME",
                self.folder.display()
            ),
            text => text?,
        };

        let Device { user, device, settings } =
            serde_json::from_slice(&text).with_context(|| file.display().to_string())?;
        let address = Address::new(&user, device);
        let nodes = self.nodes(&settings, &address.to_string())?;
        Ok((address, nodes, settings.config()?))
    }

    /// Builds the transport to the nodes from the stored `settings` and this command's token.
    fn nodes(&self, settings: &Settings, caller: &str) -> Result<HttpTransport> {
        let endpoints = settings
            .endpoints
            .iter()
            .map(|endpoint| endpoint.parse().with_context(|| format!("the endpoint {endpoint:?}")));
        let caller = caller.parse().context("the name of the user is too long to be a caller")?;
        let mut config = http::HttpConfig::new(endpoints.collect::<Result<_>>()?, caller)?;

        if let Some(file) = self.token_file {
            config = config.with_tokens(TokenFile(file.to_owned()));
        } else if let Some(token) = &self.token {
            config = config.with_tokens(Arc::clone(token));
        }
        if let Some(key) = &settings.operator_key {
            let key = OperatorPublic::from_bytes(&key.0).context("the operator's public key")?;
            config = config.with_operator_key(key);
        }

        let tls = match &settings.ca {
            // A stored file may also have keys, which an earlier release has let pass.
            Some(ca) => {
                let pem = Pem::parse(ca.as_bytes()).map_err(TlsError::Pem);
                pem.and_then(|pem| Tls::from_der(pem.certificates)).context("--ca")?
            }
            None => Tls::system(),
        };
        Ok(HttpTransport::with_tls(config, tls))
    }
}

impl Settings {
    fn new(settings: &New) -> Result<Self> {
        let operator_key = settings.operator.operator_key.as_ref();
        let tlog_policy = settings.log.tlog_policy.as_deref();

        Ok(Self {
            endpoints: settings.endpoints.clone(),
            ca: settings.ca.file.as_deref().map(read_ca).transpose()?,
            operator_key: operator_key.map(|key| (*key.0.as_bytes()).into()),
            // Later commands read this file again, perhaps from another working directory.
            tlog_policy: tlog_policy.map(std::path::absolute).transpose()?,
            preset: settings.preset.to_string(),
        })
    }

    fn config(&self) -> Result<Config> {
        let preset: Preset = self.preset.parse().context(DEVICE)?;
        let tlog_policy = self.tlog_policy.as_deref().map(read_policy).transpose()?;
        Ok(Config { tlog_policy, ..preset.config() })
    }
}

fn read_ca(path: &Path) -> Result<String> {
    let pem = file::read(path)?;
    Tls::from_pem(&pem).with_context(|| path.display().to_string())?;
    Ok(String::from_utf8_lossy(&pem).into_owned())
}

fn read_policy(path: &Path) -> Result<TlogPolicy> {
    let policy = file::read_text(path)?.parse();
    policy.with_context(|| format!("the transparency log in {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_that_version_0_1_has_written_are_read() {
        let file = r#"{"user": "ann", "device": 2, "settings": {"endpoints": ["127.0.0.1:8701"], "ca": "PEM",
            "operator_key": "AAAA", "tlog_policy": "/policy", "preset": "security-first"}}"#;
        let device: Device = serde_json::from_str(file).unwrap();
        assert_eq!(device.settings.preset.parse::<Preset>().unwrap(), Preset::SecurityFirst);
    }
}
