//! The home directory of a device.
//!
//! ```text
//! device.json        user, device, endpoints, preset
//! nodes.json         how far away the nodes are, and which have just failed; may be deleted
//! keystore.sqlite3   everything else, encrypted
//! ```

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use oncekey_cli::{input, output};
use oncekey_client::{
    Client, DeviceListRefused, Export, KeyStoreError, ListError, NewDevice, OperatorPublic, Preset,
    SqliteKeyStore, TlogPolicy, Unlock, WriteError,
    http::{Config, HttpTransport, Measurements, Tls, Token, TokenFile},
};
use oncekey_types::{ByteString, CallerId, UserId};
use serde::{Deserialize, Serialize};

use super::args::NewSettings;
use crate::credentials::TokenArguments;

const SETTINGS: &str = "device.json";
const MEASUREMENTS: &str = "nodes.json";

pub(super) type Device = Client<HttpTransport>;

/// What was said when the device was created.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    user: UserId,
    device: u32,
    endpoints: Vec<String>,
    /// CA certificates for https, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ca: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    operator_key: Option<ByteString>,
    /// File with the transparency log and its witnesses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tlog_policy: Option<PathBuf>,
    preset: String,
}

/// The home directory, and the token of the user, which is never stored there.
pub(super) struct Home {
    folder: PathBuf,
    token: Option<Arc<Token>>,
    token_file: Option<PathBuf>,
    /// That of the device that was opened.
    transport: OnceLock<HttpTransport>,
}

/// An open device and its preset.
pub(super) struct Opened {
    pub(super) device: Device,
    pub(super) preset: Preset,
}

impl Home {
    pub(super) fn new(folder: &Path, token: &TokenArguments) -> Result<Self> {
        let token_file = token.token_file.clone();
        let token = if token_file.is_some() { None } else { token.token()?.map(Arc::new) };
        Ok(Self { folder: folder.to_owned(), token, token_file, transport: OnceLock::new() })
    }

    pub(super) fn path(&self) -> &Path {
        &self.folder
    }

    pub(super) fn open(&self, unlock: &Unlock) -> Result<Opened> {
        let settings = self.settings()?;
        let store = self.store(unlock)?;
        let nodes = self.nodes(&settings)?.with_measurements(&self.measurements());
        settings.opened(Client::open(store, self.transport.get_or_init(|| nodes).clone())?)
    }

    /// What earlier commands have measured. If the file is missing or damaged, the command is only slower.
    fn measurements(&self) -> Measurements {
        let text = fs::read(self.folder.join(MEASUREMENTS)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Keeps what this command has measured for the next one, which is a new process.
    pub(super) fn save_measurements(&self) {
        let measured = self.transport.get().map(HttpTransport::measurements);
        let Some(measured) = measured.filter(|it| *it != Measurements::default()) else { return };
        let file = self.folder.join(MEASUREMENTS);
        if let Err(error) = fs::write(&file, serde_json::to_vec(&measured).unwrap_or_default()) {
            output::warn(format_args!(
                "cannot write {}: {error}; later commands may be slower",
                file.display()
            ));
        }
    }

    /// Fails unless there is a device. Call it before you ask for a passphrase.
    pub(super) fn check_exists(&self) -> Result<()> {
        self.settings().map(drop)
    }

    /// Fails if there is a device.
    pub(super) fn check_empty(&self) -> Result<()> {
        let settings = self.folder.join(SETTINGS);
        let taken = settings.try_exists().with_context(|| settings.display().to_string())?;
        ensure!(!taken, "{} already contains a device", self.folder.display());
        Ok(())
    }

    pub(super) fn create(
        &self,
        user: &UserId,
        device: u32,
        with_account_key: bool,
        settings: &NewSettings,
        unlock: &Unlock,
    ) -> Result<Opened> {
        let settings = Settings::new(user, device, settings)?;
        let nodes = self.nodes(&settings)?;
        let new = NewDevice::new(user.clone(), device);
        let new = if with_account_key { new.with_new_account() } else { new };
        let device = Client::create(self.store(unlock)?, nodes, new)?;
        self.write_settings(&settings)?;
        settings.opened(device)
    }

    pub(super) fn import(
        &self,
        export: &Export,
        settings: &NewSettings,
        unlock: &Unlock,
    ) -> Result<Opened> {
        let device = export.device.address().device().0;
        let settings = Settings::new(export.device.user(), device, settings)?;
        let nodes = self.nodes(&settings)?;
        let device = Client::import(self.store(unlock)?, nodes, export)?;
        self.write_settings(&settings)?;
        settings.opened(device)
    }

    fn nodes(&self, settings: &Settings) -> Result<HttpTransport> {
        let endpoints = settings
            .endpoints
            .iter()
            .map(|endpoint| endpoint.parse().with_context(|| format!("the endpoint {endpoint:?}")));
        let caller: CallerId = format!("{}/{}", settings.user, settings.device)
            .parse()
            .context("the name of the user is too long to be a caller")?;
        let mut config = Config::new(endpoints.collect::<Result<_>>()?, caller)?;
        if let Some(file) = &self.token_file {
            config = config.with_tokens(TokenFile(file.clone()));
        } else if let Some(token) = &self.token {
            config = config.with_tokens(Arc::clone(token));
        }
        if let Some(key) = &settings.operator_key {
            let key = OperatorPublic::from_bytes(&key.0).context("the operator's public key")?;
            config = config.with_operator_key(key);
        }
        let tls = match &settings.ca {
            Some(ca) => Tls::from_pem(ca.as_bytes()).context("--ca")?,
            None => Tls::public(),
        };
        Ok(HttpTransport::with_tls(config, tls))
    }

    fn store(&self, unlock: &Unlock) -> Result<SqliteKeyStore> {
        SqliteKeyStore::open(&self.folder, unlock).map_err(|error| match error {
            KeyStoreError::Locked => {
                anyhow!("the passphrase does not open the key store in {}", self.folder.display())
            }
            error => anyhow::Error::new(error)
                .context(format!("the key store in {}", self.folder.display())),
        })
    }

    fn settings(&self) -> Result<Settings> {
        let file = self.folder.join(SETTINGS);
        let text = match fs::read_to_string(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => bail!(
                "there is no device in {}; create one with `oncekey device new`, or name another \
                 folder with --home or ONCEKEY_HOME",
                self.folder.display()
            ),
            Err(error) => {
                return Err(error).with_context(|| file.display().to_string());
            }
        };
        serde_json::from_str(&text).with_context(|| file.display().to_string())
    }

    /// The last step of creating a device: a home without settings is empty.
    fn write_settings(&self, settings: &Settings) -> Result<()> {
        output::file(&self.folder.join(SETTINGS), 0o644, &serde_json::to_vec_pretty(settings)?)
    }
}

impl Settings {
    fn new(user: &UserId, device: u32, settings: &NewSettings) -> Result<Self> {
        let tlog_policy = settings.tlog_policy.as_deref();
        tlog_policy.map(read_policy).transpose()?;
        let tlog_policy = tlog_policy.map(fs::canonicalize).transpose()?;
        Ok(Self {
            user: user.clone(),
            device,
            endpoints: settings.endpoints.clone(),
            ca: settings.ca.as_deref().map(input::read).transpose()?,
            operator_key: settings.operator_key.as_ref().map(|key| (*key.0.as_bytes()).into()),
            tlog_policy,
            preset: settings.preset.to_string(),
        })
    }

    fn opened(&self, device: Device) -> Result<Opened> {
        let preset: Preset = self.preset.parse().context(SETTINGS)?;
        let tlog_policy = self.tlog_policy.as_deref().map(read_policy).transpose()?;
        let config = oncekey_client::Config { tlog_policy, ..preset.config() };
        Ok(Opened { device: device.with_config(config), preset })
    }
}

fn read_policy(file: &Path) -> Result<TlogPolicy> {
    let policy = input::read(file)?.parse();
    policy.with_context(|| format!("the transparency log in {}", file.display()))
}

/// Adds to `error` what the user can do about it.
pub(super) fn advise(error: WriteError) -> anyhow::Error {
    let advice = match &error {
        WriteError::KeyStoreRolledBack => {
            "if no other copy of it is in use, `oncekey device publish --discard-prekeys` starts \
             over with new prekeys"
        }
        WriteError::Replaced => {
            "create this device again under another --device number, or remove the other one"
        }
        WriteError::DeviceList(ListError::Refused(DeviceListRefused::AccountChanged)) => {
            "the user has another account key. Create this device with --without-account-key and add it \
             from one that has the key; if none is left, ask the operator to let you start over, then \
             `oncekey device publish --start-over`"
        }
        WriteError::Call(call) if call.is_retryable() => {
            "check that the nodes are running, then repeat the command"
        }
        _ => return error.into(),
    };
    anyhow!("{error}; {advice}")
}
