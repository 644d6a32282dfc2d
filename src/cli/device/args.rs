//! The command line of `oncekey device`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum, ValueHint};
use oncekey_cli::input::CaArgument;
use oncekey_client::{Preset, TrustDecision};
use oncekey_types::UserId;

use super::text::CodeFormat;
use crate::credentials::{OperatorKeyArgument, TlogPolicyArgument, TokenArguments};

const ENDPOINTS: &str = "http://127.0.0.1:8701,http://127.0.0.1:8702,http://127.0.0.1:8703";

/// Act as a client device: publish keys and exchange encrypted messages with other devices.
///
/// The home directory contains the device's key store, encrypted with a passphrase, and the
/// addresses of the servers. The servers do not deliver messages, so devices share a mailbox folder
/// instead, which you can copy between machines with any tool. A command first receives the
/// messages that are waiting there for this device, and finishes by writing its outgoing messages
/// and receipts there. The exceptions are `new`, `status` and `plan`.
///
/// The passphrase is read from --passphrase-file or ONCEKEY_PASSPHRASE; otherwise you are prompted
/// for it. It cannot be passed as an argument, because other users of the machine could see it.
#[derive(Debug, Args)]
#[command(after_help = "\
A conversation in two terminals, both in the same folder, with `oncekey dev` running in a third:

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

Exit codes that are specific to this command:
  4  someone's keys have changed: accept or reject them with `oncekey device trust`
  6  the message is stored, but has not gone to every device yet; do not send it again")]
pub(crate) struct Arguments {
    /// Home directory of the device.
    #[arg(long, value_name = "DIR", env = "ONCEKEY_HOME", global = true,
          default_value = "./oncekey-device", value_hint = ValueHint::DirPath)]
    pub(super) home: PathBuf,
    /// Folder through which devices exchange messages. It has a subfolder for each device, such as
    /// carol/1.
    #[arg(long, value_name = "DIR", env = "ONCEKEY_MAILBOX", global = true,
          default_value = "./oncekey-mailbox", value_hint = ValueHint::DirPath)]
    pub(super) mailbox: PathBuf,
    /// File whose first line is the passphrase of the key store.
    #[arg(long, value_name = "FILE", env = "ONCEKEY_PASSPHRASE_FILE", global = true,
          value_hint = ValueHint::FilePath)]
    pub(super) passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) token: TokenArguments,
    /// Print the result as one JSON object. Binary values are encoded in base64url.
    #[arg(long, global = true)]
    pub(super) json: bool,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    New(Box<New>),
    #[command(flatten)]
    Act(Action),
    /// Show how many prekeys the servers hold for this device.
    Status,
    Plan(Plan),
}

/// The commands that need an open messenger.
#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Register the device, refill and rotate its prekeys, and resend unacknowledged messages.
    ///
    /// Run this regularly; it prints when the next run is due. A user's first device creates the
    /// account key, which signs the user's device list. Every other device must be paired first
    /// (see `pair`).
    Sync,
    Send(Send),
    /// Print the received messages, and erase them from the device.
    ///
    /// Messages are erased only after they were written to standard output. Exits with 1 if it also
    /// reports a message that could not be decrypted or delivered.
    Inbox,
    /// List trust events, which report changed keys. Subcommands resolve an event or revise a
    /// decision.
    ///
    /// Keys change when a user reinstalls, or adds or loses a device, but also during a
    /// man-in-the-middle attack. Compare safety numbers over another channel before you accept.
    Trust {
        #[command(subcommand)]
        command: Option<Trust>,
    },
    /// Show your safety number with a user. If they see the same number, nobody is intercepting.
    SafetyNumber {
        /// The user to compare the safety number with.
        user: String,
        #[command(flatten)]
        qr: QrArgument,
    },
    /// Mark a user as verified, after you have compared the safety number.
    Verify {
        /// The user to mark as verified.
        user: String,
        /// The 60 digits that the other user sees; spaces are ignored.
        #[arg(required = true)]
        digits: Vec<String>,
    },
    /// Show your contact code, a link that lets others message you without identifying themselves
    /// to the servers.
    ContactCode {
        #[command(flatten)]
        qr: QrArgument,
    },
    /// Add a contact from their contact code. No server can then give you forged keys for that
    /// user.
    AddContact {
        /// The user who gave you the code. Anybody else's code is refused.
        user: String,
        /// The code that the other user got from `oncekey device contact-code`.
        code: String,
    },
    /// Rotate your access key, so that the old one allows no more anonymous lookups. Your contacts
    /// receive the new key, unless they are blocked.
    RotateAccessKey,
    /// Allow looking up a user under your own identity when their access key is refused. The
    /// servers then learn that you message this user. Only the security-first preset needs this.
    AllowIdentifiedLookup {
        /// The user to look up.
        user: String,
    },
    /// List the devices of a user.
    Devices {
        /// The user whose devices to list. Default: yourself.
        user: Option<String>,
    },
    /// Show this device's pairing code, to enter on your first device with `add`. Do not send it
    /// through a server.
    #[command(after_help = "\
Pair a second device for Carol (left) with her first one (right):

  export ONCEKEY_HOME=./carols-laptop         (in ./carol)
  oncekey device new --user carol --device 2
  oncekey device pair
                                              oncekey device add CODE
  oncekey device sync
                                              oncekey device sync")]
    Pair {
        #[command(flatten)]
        qr: QrArgument,
    },
    /// Add another of your devices, using its pairing code. Run this on the device that holds the
    /// account key.
    Add {
        /// The code that `oncekey device pair` shows on the new device.
        code: String,
    },
    /// Revoke one of your devices: remove it from the servers and from your device list, and notify
    /// your contacts.
    ///
    /// Run this on the device that holds the account key. As an exception, your other devices can
    /// run this command to object to a device that is waiting to reset the account key.
    Remove {
        /// Id of the device to remove.
        device: u32,
    },
    /// Reset your account key, after a reinstall or because the key has leaked.
    ///
    /// The token must have the scope oncekey:reset-account-key. Your other devices are removed, and
    /// every contact is asked whether to trust the new key. If the operator lets your other devices
    /// object first, repeat the command after the time that it prints.
    ResetAccountKey,
    /// Recover a key store that was restored from an old copy, by discarding its prekeys and
    /// sessions.
    Recover,
}

#[derive(Debug, Args)]
pub(super) struct QrArgument {
    /// Also print a QR code.
    #[arg(long)]
    qr: bool,
}

impl QrArgument {
    pub(super) fn format(&self) -> CodeFormat {
        if self.qr { CodeFormat::TextAndQr } else { CodeFormat::Text }
    }
}

/// Create a device with new keys, without contacting the servers.
#[derive(Debug, Args)]
pub(super) struct New {
    /// Name of the user, 1 to 255 bytes.
    #[arg(long, value_name = "NAME")]
    pub(super) user: UserId,
    /// Device id, which must be unique among the user's devices.
    #[arg(long, value_name = "N", default_value = "1")]
    pub(super) device: u32,
    /// Security preset: availability-first or security-first. The security-first preset refuses
    /// bundles without a one-time prekey and new contacts whose keys are unconfirmed, does not
    /// identify you to the servers when an access key is refused, and rotates the signed prekey
    /// every day.
    #[arg(long, value_name = "PRESET", default_value_t)]
    pub(super) preset: Preset,
    /// Comma-separated URLs of one or more nodes.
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
/// If the message cannot be sent to a device now, later commands keep retrying for 30 days.
#[derive(Debug, Args)]
pub(super) struct Send {
    /// The recipient.
    pub(super) user: String,
    /// The message. If omitted, it is read from standard input, which hides it from other users of
    /// this machine.
    pub(super) message: Option<String>,
    /// Message id. Repeating the command with the same id does not send the message twice. Default:
    /// a random id.
    #[arg(long)]
    pub(super) id: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Trust {
    /// Accept the new keys, or dismiss an event that needs no decision.
    Accept {
        /// Id of the event, as listed by `oncekey device trust`.
        event: String,
    },
    /// Reject the new keys.
    Reject {
        /// Id of the event, as listed by `oncekey device trust`.
        event: String,
    },
    /// Revise your decision about a user's account key. While the key is rejected, messages are
    /// held back.
    Account {
        /// Whether to trust the key.
        decision: Decision,
        /// The user who owns the account key.
        user: String,
        /// The safety number for that key, as shown by `oncekey device safety-number`.
        #[arg(required = true)]
        digits: Vec<String>,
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

/// Compute how many one-time prekeys a device should publish.
///
/// Without options, it uses the demand that the `availability-first` preset assumes. It works
/// offline and needs no device.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  oncekey device plan --arrivals-per-day 20 --offline-days 30
  oncekey device plan --taken 70 --over-days 7      # from an observed rate")]
pub(super) struct Plan {
    /// Expected fetches per day that consume a one-time prekey: new contacts, and new devices of
    /// existing contacts.
    #[arg(long, value_name = "N", default_value = "3")]
    pub(super) arrivals_per_day: u32,
    /// Number of one-time prekeys that were consumed during --over-days. An alternative to
    /// --arrivals-per-day.
    #[arg(long, value_name = "N", requires = "over_days", conflicts_with = "arrivals_per_day")]
    pub(super) taken: Option<u32>,
    /// Length of the period over which --taken was measured.
    #[arg(long, value_name = "DAYS", requires = "taken",
          value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) over_days: Option<u32>,
    /// Longest time that the device is expected to stay offline.
    #[arg(long, value_name = "DAYS", default_value = "14")]
    pub(super) offline_days: u32,
    /// Time between two uploads of prekeys while the device is online.
    #[arg(long, value_name = "HOURS", default_value = "24")]
    pub(super) upload_every_hours: u32,
}
