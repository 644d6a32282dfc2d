//! The command line of `oncekey device`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueHint};
use oncekey_client::Preset;
use oncekey_types::{IdempotencyKey, UserId, limits};

use crate::credentials::{OperatorKey, TokenArguments};

const ENDPOINTS: &str = "http://127.0.0.1:8701,http://127.0.0.1:8702,http://127.0.0.1:8703";

/// Act as a device: create and publish keys, send and receive first messages.
///
/// The home directory contains the device's key store, encrypted with a passphrase, and the
/// addresses of the servers. The servers do not deliver messages: `send` prints a message as text,
/// and you pass it to the other device by mail, chat or a pipe. Every message starts a new session;
/// a real application continues it with a ratchet.
///
/// The passphrase is read from ONCEKEY_PASSPHRASE or from --passphrase-file, else it is asked for
/// on the terminal. It is never an argument, which other users of the machine could read.
#[derive(Debug, Args)]
#[command(after_help = "\
Two terminals, with `oncekey dev` running in a third:

  export ONCEKEY_HOME=./alice                 export ONCEKEY_HOME=./carol
  key=./oncekey-data/issuer.jwk               key=./oncekey-data/issuer.jwk
  export ONCEKEY_TOKEN=$(oncekey token mint --key $key --user alice)
                                              export ONCEKEY_TOKEN=$(oncekey token mint --key $key --user carol)
  oncekey device new --user alice             oncekey device new --user carol
  oncekey device publish                      oncekey device publish
  oncekey device send carol 'hello' > letter
                                              oncekey device inbox letter
                                              oncekey device send alice 'hi' > reply
  oncekey device inbox reply
  oncekey device safety-number carol          oncekey device safety-number alice

Exit codes, besides those of `oncekey --help`:
  4  someone's keys have changed: accept or reject them with `oncekey device trust`")]
pub(crate) struct Arguments {
    /// Home directory of the device.
    #[arg(long, value_name = "DIR", env = "ONCEKEY_HOME", global = true,
          default_value = "./oncekey-device", value_hint = ValueHint::DirPath)]
    pub(super) home: PathBuf,
    /// File whose first line is the passphrase of the key store.
    #[arg(long, value_name = "FILE", env = "ONCEKEY_PASSPHRASE_FILE", global = true,
          value_hint = ValueHint::FilePath)]
    pub(super) passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) token: TokenArguments,
    /// Print one JSON object instead of text; bytes are base64url.
    #[arg(long, global = true)]
    pub(super) json: bool,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    New(New),
    Publish(Publish),
    /// Show the device's keys on the servers, and what needs to be done.
    Status,
    /// Rotate the signed prekey. The old one still decrypts late messages for a while.
    Rotate {
        /// Only if it is as old as the preset says.
        #[arg(long)]
        if_due: bool,
    },
    Send(Send),
    /// Open the first messages in files, or on standard input.
    ///
    /// Skips messages for other devices, and marks those that were opened before.
    /// Exits with 0 only if nothing was refused.
    Inbox {
        /// Files with blocks as `oncekey device send` prints them; standard input when absent.
        #[arg(value_hint = ValueHint::FilePath)]
        files: Vec<PathBuf>,
        /// Do not ask the servers. Unknown senders are then shown as unverified.
        #[arg(long)]
        offline: bool,
    },
    /// List changed keys of other users, and accept or reject them.
    ///
    /// Keys change when a user reinstalls, or adds or loses a device, but also when someone is
    /// intercepting. Compare safety numbers over another channel before you accept.
    Trust {
        #[command(subcommand)]
        answer: Option<TrustCommand>,
    },
    /// Show the code by which a device with the account key adds this one.
    #[command(after_help = "\
A second device of Carol's, at a third terminal:

  export ONCEKEY_HOME=./carols-laptop
  oncekey device new --user carol --device 2 --without-account-key
  oncekey device publish
  oncekey device pair
                                              oncekey device add CODE       (in ./carol)")]
    Pair {
        /// Draw it as a QR code too.
        #[arg(long)]
        qr: bool,
    },
    /// Add another device of yours by its pairing code. Needs the account key.
    Add {
        /// The code that `oncekey device pair` shows on the other.
        code: String,
    },
    /// Remove a device and its public keys from the servers and from the signed device list. Its home
    /// is kept. This is also how to object to a device that starts over.
    Remove {
        /// Number of the device, such as a lost one. Default: this device.
        device: Option<u32>,
    },
    /// Show the safety number. If the other user sees the same one, nobody is intercepting.
    SafetyNumber {
        /// The other user.
        user: UserId,
        /// Draw it as a QR code too.
        #[arg(long)]
        qr: bool,
        /// Use what is known here, without asking a server.
        #[arg(long)]
        offline: bool,
    },
    /// Write a backup of the device's identity, encrypted with its own passphrase.
    ///
    /// Anyone who can decrypt it can impersonate this device: choose a long passphrase. It contains the
    /// keys that the device trusts, but no prekeys and no messages. The passphrase is read from
    /// ONCEKEY_EXPORT_PASSPHRASE, or else from the terminal.
    Export {
        /// The file to write, which must not be there yet.
        #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
        out: PathBuf,
    },
    Import(Import),
    Plan(Plan),
}

/// Create a device with new keys, without contacting the servers.
///
/// The user's first device creates the account key, which signs the user's device list. Peers
/// accept only devices on this list. Create the others with --without-account-key.
#[derive(Debug, Args)]
pub(super) struct New {
    /// Name of the user, 1 to 255 bytes.
    #[arg(long, value_name = "NAME")]
    pub(super) user: UserId,
    /// Number of the device among the user's.
    #[arg(long, value_name = "N", default_value = "1")]
    pub(super) device: u32,
    /// Create the device without an account key. A device that has the key must then add it, see
    /// `oncekey device add`.
    #[arg(long)]
    pub(super) without_account_key: bool,
    #[command(flatten)]
    pub(super) settings: NewSettings,
}

/// Settings that are stored in the device's home.
#[derive(Debug, Args)]
pub(super) struct NewSettings {
    /// availability-first or security-first. The latter refuses bundles without a one-time
    /// prekey, and new contacts that are not in the transparency log; asks you before it uses a peer's new
    /// device; and rotates its signed prekey every day.
    #[arg(long, value_name = "PRESET", default_value_t)]
    pub(super) preset: Preset,
    /// URLs of one or more nodes.
    #[arg(long, value_name = "URL,…", value_delimiter = ',', env = "ONCEKEY_ENDPOINTS",
          default_value = ENDPOINTS)]
    pub(super) endpoints: Vec<String>,
    /// CA certificates for https, in PEM, instead of the public CAs.
    #[arg(long, value_name = "FILE", env = "ONCEKEY_CA", value_hint = ValueHint::FilePath)]
    pub(super) ca: Option<PathBuf>,
    /// The operator's public key, as `oncekey backup key` prints it. The device then accepts a restored
    /// cluster only if this key signed its epoch.
    #[arg(long, value_name = "KEY", env = "ONCEKEY_OPERATOR_KEY", allow_hyphen_values = true)]
    pub(super) operator_key: Option<OperatorKey>,
    /// The servers' transparency log and its witnesses, as the operator publishes them. The device then
    /// checks that everybody gets the same keys of a user. It reads the file each time.
    #[arg(long, value_name = "FILE", env = "ONCEKEY_TLOG_POLICY", value_hint = ValueHint::FilePath)]
    pub(super) tlog_policy: Option<PathBuf>,
}

/// Register the device, or maintain its keys.
///
/// Rotates the signed prekey, refills the pool of one-time prekeys and deletes expired secrets, if
/// due. Safe to repeat. Open waiting messages first: they may need these secrets.
#[derive(Debug, Args)]
pub(super) struct Publish {
    /// Register with this many one-time prekeys, or fill the pool up to them, instead of what the
    /// preset plans.
    #[arg(long, value_name = "N", value_parser = count)]
    pub(super) keys: Option<usize>,
    /// Discard all prekeys first, after the home was restored from an old copy. Messages to the old
    /// prekeys can no longer be decrypted.
    #[arg(long)]
    pub(super) discard_prekeys: bool,
    /// Replace the user's account key, which no device has any more, by the one of this device. The token
    /// must have the scope oncekey:start-over. Other devices of the user may object for some days; then
    /// repeat the command.
    #[arg(long)]
    pub(super) start_over: bool,
}

/// Write a first message to every device of a user.
///
/// Fetches a bundle of each device, which uses up one of its one-time prekeys, and prints a block
/// of text for each. Exits with 0 only if there is a block for every device.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  oncekey device send carol 'see you at eight' > letter
  oncekey device send carol < draft.txt | ssh carols-machine oncekey device inbox")]
pub(super) struct Send {
    /// The recipient.
    pub(super) user: UserId,
    /// What to say; standard input when absent. Other users of this machine may see it here.
    pub(super) text: Option<String>,
    /// Write the blocks to this file instead of standard output.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(super) out: Option<PathBuf>,
    /// Retry a `send` that got no response, under the key that it printed. It gets the same
    /// one-time prekeys.
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    pub(super) request: Option<IdempotencyKey>,
}

#[derive(Clone, Copy, Debug, Subcommand)]
pub(super) enum TrustCommand {
    /// Trust the new keys.
    Accept {
        /// Number of the question.
        question: u64,
    },
    /// Trust only the old keys.
    Reject {
        /// Number of the question.
        question: u64,
    },
}

/// Restore a device from a backup, into an empty home. Publish next.
///
/// Messages to its old prekeys can no longer be decrypted. Do not use the original device any
/// more.
#[derive(Debug, Args)]
pub(super) struct Import {
    /// The backup.
    #[arg(value_hint = ValueHint::FilePath)]
    pub(super) file: PathBuf,
    #[command(flatten)]
    pub(super) settings: NewSettings,
}

/// Compute how many one-time prekeys a device should publish.
///
/// Without flags, for the demand that the preset `availability-first` assumes. No device is needed.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  oncekey device plan --arrivals-per-day 20 --offline-days 30
  oncekey device plan --taken 70 --over-days 7      a rate that was observed")]
pub(super) struct Plan {
    /// Fetches a day that take a one-time prekey: new contacts, and new devices of old ones.
    #[arg(long, value_name = "N", default_value = "3")]
    pub(super) arrivals_per_day: u32,
    /// One-time prekeys used within --over-days, instead of --arrivals-per-day.
    #[arg(long, value_name = "N", requires = "over_days", conflicts_with = "arrivals_per_day")]
    pub(super) taken: Option<u32>,
    /// The days in which they were taken.
    #[arg(long, value_name = "D", requires = "taken",
          value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) over_days: Option<u32>,
    /// Longest time offline, in days.
    #[arg(long, value_name = "D", default_value = "14")]
    pub(super) offline_days: u32,
    /// How often the device may upload while it is online.
    #[arg(long, value_name = "H", default_value = "24")]
    pub(super) upload_every_hours: u32,
}

fn count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count @ 1..=limits::POOL_MAX) => Ok(count),
        _ => Err(format!("a pool holds 1 to {} one-time prekeys", limits::POOL_MAX)),
    }
}
