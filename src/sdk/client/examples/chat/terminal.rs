//! A stand-in for the application's user interface.

use std::{
    env,
    fmt::Display,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use oncekey_client::{Address, UnsentRecipient, http::Endpoint};
use tokio::{sync::mpsc, time::timeout};

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The first node of `oncekey dev`.
const ENDPOINTS: &str = "127.0.0.1:8701";

pub(crate) struct Arguments {
    pub(crate) me: Address,
    pub(crate) peer: String,
    pub(crate) folder: PathBuf,
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) passphrase: String,
}

impl Arguments {
    pub(crate) fn parse() -> Result<Self> {
        let arguments = Vec::from_iter(env::args().skip(1));
        let [me, peer] = &arguments[..] else { return Err("usage: chat carl/1 dora".into()) };
        let endpoints = env::var("ONCEKEY_ENDPOINTS").unwrap_or_else(|_| ENDPOINTS.to_owned());
        let me = me.parse()?;

        Ok(Self {
            folder: folder_of(&me).join("keys"),
            me,
            peer: peer.clone(),
            endpoints: endpoints
                .split(',')
                .map(str::parse)
                .collect::<std::result::Result<_, _>>()?,
            // A real application asks its user, or keeps a `StoreKey` in the system's keychain.
            passphrase: "only an example".to_owned(),
        })
    }
}

/// The folder of a device. The user's name is escaped, because other users could choose a name such
/// as `../x`.
pub(crate) fn folder_of(device: &Address) -> PathBuf {
    let escape = |byte: u8| {
        if byte.is_ascii_alphanumeric() {
            char::from(byte).to_string()
        } else {
            format!("-{byte:02x}")
        }
    };
    let user: String = device.user().iter().copied().map(escape).collect();
    Path::new("oncekey-data/chat").join(format!("{user}.{}", device.device()))
}

/// What the user types.
pub(crate) struct Lines(mpsc::Receiver<String>);

pub(crate) fn lines() -> Lines {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        std::io::stdin()
            .lines()
            .map_while(std::io::Result::ok)
            .try_for_each(|line| sender.blocking_send(line))
    });
    Lines(receiver)
}

impl Lines {
    /// The next line, or an empty one if it is time to look into the mailbox. None at the end of
    /// the input.
    pub(crate) async fn poll(&mut self) -> Option<String> {
        timeout(Duration::from_millis(200), self.0.recv()).await.unwrap_or(Some(String::new()))
    }
}

#[expect(clippy::print_stdout, reason = "this is the user interface")]
pub(crate) fn say(line: impl Display) {
    println!("{line}");
}

pub(crate) fn say_unsent(unsent: &UnsentRecipient) {
    say(format!("Not sent to {unsent}."));
}

/// Returns a unique id for a message or a file. An application with a database would use the
/// primary key of the message's row.
pub(crate) fn new_id() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{}-{}", now.as_nanos(), std::process::id())
}
