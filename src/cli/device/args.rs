//! The command line of `oncekey device`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum, ValueHint};
use oncekey_cli::input::CaArgument;
use oncekey_client::{Preset, TrustDecision};
use oncekey_types::UserId;

use crate::credentials::{OperatorKeyArgument, TlogPolicyArgument, TokenArguments};

const ENDPOINTS: &str = "http://127.0.0.1:8701,http://127.0.0.1:8702,http://127.0.0.1:8703";

/// Act as a device: publish keys, and exchange encrypted messages with other devices.
///
/// The home directory contains the device's key store, encrypted with a passphrase, and the
/// addresses of the servers. The servers do not deliver messages. Devices share a mailbox folder
/// instead, which any program may copy between machines. All commands but new, restore, status and
/// plan first take what waits there for this device, and at last put its messages and receipts there.
///
/// The passphrase is read from ONCEKEY_PASSPHRASE or from --passphrase-file, else it is asked for
/// on the terminal. It is never an argument, which other users of the machine could read.
#[derive(Debug, Args)]
#[command(after_help = "\
Two terminals, in one folder, with `oncekey dev` running in a third:

  export ONCEKEY_HOME=./alice                 export ONCEKEY_HOME=./carol
  key=./oncekey-data/issuer.jwk               key=./oncekey-data/issuer.jwk
  export ONCEKEY_TOKEN=$(oncekey token mint --key $key --user alice)
                                              export ONCEKEY_TOKEN=$(oncekey token mint --key $key --user carol)
  oncekey device new --user alice             oncekey device new --user carol
  oncekey device sync                         oncekey device sync
  oncekey device send carol 'hello'
                                              oncekey device inbox
                                              oncekey device send alice 'hi'
  oncekey device inbox
  oncekey device safety-number carol          oncekey device safety-number alice

Exit codes, besides those of `oncekey --help`:
  4  someone's keys have changed: accept or reject them with `oncekey device trust`
  6  the message is stored, but waits for some devices; do not send it again")]
pub(crate) struct Arguments {
    /// Home directory of the device.
    #[arg(long, value_name = "DIR", env = "ONCEKEY_HOME", global = true,
          default_value = "./oncekey-device", value_hint = ValueHint::DirPath)]
    pub(super) home: PathBuf,
    /// Folder through which devices exchange messages; it has a folder for each, such as carol/1.
    #[arg(long, value_name = "DIR", env = "ONCEKEY_MAILBOX", global = true,
          default_value = "./oncekey-mailbox", value_hint = ValueHint::DirPath)]
    pub(super) mailbox: PathBuf,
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
    #[command(flatten)]
    Act(Action),
    Restore(Restore),
    /// Show the device's keys on the servers.
    Status,
    Plan(Plan),
}

/// The commands that need an open messenger.
#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Register the device, keep its keys fresh, and send again what has no receipt.
    ///
    /// Run it regularly; it says when. The user's first device creates the account key, which signs
    /// the user's list of devices. Any other must be paired first.
    Sync,
    Send(Send),
    /// Show the messages that have arrived, and erase them from the device.
    ///
    /// They are erased only when standard output has taken them. Exits with 1 if it also reports a
    /// message that was not read or not delivered.
    Inbox,
    /// List the trust events, which report changed keys; resolve one, or revise a decision.
    ///
    /// Keys change when a user reinstalls, or adds or loses a device, but also when someone is
    /// intercepting. Compare safety numbers over another channel before you accept.
    Trust {
        #[command(subcommand)]
        command: Option<Trust>,
    },
    /// Show the safety number. If the other user sees the same one, nobody is intercepting.
    SafetyNumber {
        /// The other user.
        user: String,
        /// Draw it as a QR code too.
        #[arg(long)]
        qr: bool,
    },
    /// Mark a user as verified, after you have compared the safety number.
    Verify {
        /// The other user.
        user: String,
        /// The 60 digits that the other user sees; spaces are ignored.
        #[arg(required = true)]
        digits: Vec<String>,
    },
    /// Show how well a user's account key is verified, and whether the user is blocked.
    #[command(after_help = "\
Levels:
  unverified  only one of several nodes has shown the key, or the transparency log has not
  confirmed   two nodes have shown it, or the only one that this device knows
  logged      it is in the transparency log
  verified    you have added a contact code, or compared the safety number")]
    Contact {
        /// The other user.
        user: String,
    },
    /// List your contacts, also the blocked ones.
    Contacts,
    /// Erase a user's name, keys and waiting messages from this device. A block stays.
    Forget {
        /// The other user.
        user: String,
    },
    /// Stop all messages to and from a user. This also makes your contact codes invalid.
    Block {
        /// The other user.
        user: String,
    },
    /// Allow messages to and from a blocked user again.
    Unblock {
        /// The other user.
        user: String,
    },
    /// Show the link with which others write to you without telling the servers who they are.
    ContactCode {
        /// Draw it as a QR code too.
        #[arg(long)]
        qr: bool,
    },
    /// Add a user by a contact code. No server can then give you false keys for that user.
    AddContact {
        /// What `oncekey device contact-code` shows to the other user.
        code: String,
    },
    /// Make your contact codes invalid. The users that you have written to get the new access key.
    RotateAccessKey {
        /// A user who does not get it; may be repeated.
        #[arg(long, value_name = "USER")]
        exclude: Vec<String>,
    },
    /// Ask for a user whose access key is refused. The servers learn that you write to this user.
    AllowIdentifiedLookup {
        /// The other user.
        user: String,
    },
    /// List the sessions with other devices.
    Sessions,
    /// Erase the keys of all sessions with a user. The next message starts new ones.
    EndSessions {
        /// The other user.
        user: String,
    },
    /// List the devices of a user.
    Devices {
        /// Default: your own.
        user: Option<String>,
    },
    /// Show the code by which your first device adds this one. Do not send it through a server.
    #[command(after_help = "\
A second device of Carol's, at a third terminal:

  export ONCEKEY_HOME=./carols-laptop         (in ./carol)
  oncekey device new --user carol --device 2
  oncekey device pair
                                              oncekey device add CODE
  oncekey device sync
                                              oncekey device sync")]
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
    /// Remove a device of yours from the servers and from your list, and tell your contacts.
    ///
    /// Needs the account key, except to object to a device that is about to reset it.
    Remove {
        /// Number of the device, such as a lost one.
        device: u32,
    },
    /// Replace your account key, because it has leaked or the device that has it is lost.
    ///
    /// The token must have the scope oncekey:reset-account-key. Your other devices may object for some days;
    /// then repeat the command. Every contact is asked whether to trust the new key.
    ResetAccountKey,
    /// Take this device off the servers, and erase its keys and contacts.
    ///
    /// It refuses while the inbox has unread messages. On your first device, it also erases the
    /// account key. Make a backup before, or your next device has to reset that key.
    LogOut,
    /// Make a home usable again that is an old copy: discard its prekeys and sessions.
    Recover,
    /// Write a backup of the device's identity and contacts, encrypted with its own passphrase.
    ///
    /// Anyone who can decrypt it can impersonate this device: choose a long passphrase. It has no
    /// messages. The passphrase is read from ONCEKEY_BACKUP_PASSPHRASE, or else from the terminal.
    Backup {
        /// The file to write, which must not be there yet.
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
}

/// Create a device with new keys, without contacting the servers.
#[derive(Debug, Args)]
pub(super) struct New {
    /// Name of the user, 1 to 255 bytes.
    #[arg(long, value_name = "NAME")]
    pub(super) user: UserId,
    /// Number of the device among the user's.
    #[arg(long, value_name = "N", default_value = "1")]
    pub(super) device: u32,
    #[command(flatten)]
    pub(super) settings: NewSettings,
}

/// Settings that are stored in the device's home.
#[derive(Debug, Args)]
pub(super) struct NewSettings {
    /// availability-first or security-first. The latter refuses bundles without a one-time
    /// prekey, and new contacts whose keys are not confirmed; asks you before it uses a peer's new
    /// device or session; and rotates its signed prekey every day.
    #[arg(long, value_name = "PRESET", default_value_t)]
    pub(super) preset: Preset,
    /// URLs of one or more nodes.
    #[arg(long, value_name = "URL,…", value_delimiter = ',', env = "ONCEKEY_ENDPOINTS",
          default_value = ENDPOINTS)]
    pub(super) endpoints: Vec<String>,
    #[command(flatten)]
    pub(super) ca: CaArgument,
    #[command(flatten)]
    pub(super) operator: OperatorKeyArgument,
    #[command(flatten)]
    pub(super) log: TlogPolicyArgument,
}

/// Send a message to all devices of a user, and to your other devices.
///
/// If it cannot go to a device now, later commands send it, for 30 days.
#[derive(Debug, Args)]
pub(super) struct Send {
    /// The recipient.
    pub(super) user: String,
    /// What to say; standard input when absent. Other users of this machine may see it here.
    pub(super) text: Option<String>,
    /// Name of the message, so that repeating the command sends nothing twice. Default: a random one.
    #[arg(long)]
    pub(super) id: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Trust {
    /// Trust the new keys, or close a notice.
    Accept {
        /// Name of the event.
        event: String,
    },
    /// Refuse the new keys.
    Reject {
        /// Name of the event.
        event: String,
    },
    /// Revise your decision about a user's account key. After a rejection, messages wait.
    Account {
        /// Whether to use the key.
        decision: Decision,
        /// The other user.
        user: String,
        /// The key's number, as `oncekey device safety-number` shows it.
        #[arg(required = true)]
        digits: Vec<String>,
    },
    /// Revise your decision about a device.
    Device {
        /// Whether to exchange messages with the device.
        decision: Decision,
        /// The user of the device.
        user: String,
        /// Its identity key, as `oncekey device devices` shows it.
        #[arg(allow_hyphen_values = true)]
        identity_key: String,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Decision {
    Accept,
    Reject,
}

impl From<Decision> for TrustDecision {
    fn from(decision: Decision) -> Self {
        match decision {
            Decision::Accept => Self::Accept,
            Decision::Reject => Self::Reject,
        }
    }
}

/// Restore a device from a backup, into an empty home. Sync next.
///
/// Senders are asked again for the messages that it can no longer decrypt. Do not use the original
/// device any more.
#[derive(Debug, Args)]
pub(super) struct Restore {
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
