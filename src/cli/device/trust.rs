//! `oncekey device trust` and `safety-number`: changed keys, which only the user can judge.

use std::fmt::Write as _;

use anyhow::{Context, Result, anyhow, bail};
use oncekey_cli::output::warn;
use oncekey_client::{
    AccountChanged, Change, Contradiction, ListError, ListedDevice, SafetyNumber, TrustDecision,
    Unconfirmed, qr,
};
use oncekey_types::{ByteString, DeviceId, UserId};
use serde_json::{Value, json};

use super::{
    args,
    home::Device,
    text::{Escaped, Output},
};

/// Reads the device list of `user`. Without a server, the pinned list stays valid.
pub(super) async fn refresh(device: &Device, user: &UserId) -> Result<()> {
    match device.refresh_device_list(user).await {
        // If the user must judge a refused list, it is pending now.
        Ok(_) | Err(ListError::Refused(_) | ListError::Unconfirmed(Unconfirmed::Disputed)) => {
            Ok(())
        }
        Err(error @ (ListError::Call(_) | ListError::Unconfirmed(_))) => {
            warn(format_args!("the device list of {user} could not be refreshed: {error}"));
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

/// Prints the changes that the user has not accepted or rejected.
pub(super) fn warn_of_questions(device: &Device) -> Result<()> {
    let questions = device.pending_trust_changes()?;
    for question in &questions {
        warn(format_args!("question {}: {}", question.id.0, headline(device, &question.change)));
    }
    if !questions.is_empty() {
        warn("answer with `oncekey device trust`");
    }
    Ok(())
}

pub(super) fn answer(
    device: &Device,
    answer: Option<args::TrustCommand>,
    output: &Output,
) -> Result<()> {
    let questions = device.pending_trust_changes()?;
    let (number, answer, answered) = match answer {
        Some(args::TrustCommand::Accept { question }) => {
            (question, TrustDecision::Accept, "accepted")
        }
        Some(args::TrustCommand::Reject { question }) => {
            (question, TrustDecision::Reject, "rejected")
        }
        None => {
            let mut text = String::new();
            for question in &questions {
                let (headline, meaning) =
                    (headline(device, &question.change), meaning(device, &question.change));
                writeln!(text, "question {}: {headline}\n\n{meaning}\n", question.id.0)?;
            }
            text += match questions.is_empty() {
                true => {
                    "nothing waits for your answer. This command asks no server: to see whether another device is \
                     about to\nreplace your account key, run `oncekey device publish` first"
                }
                false => "answer with `oncekey device trust accept N` or `reject N`",
            };
            let json = questions.iter().map(|question| {
                json!({
                    "question": question.id.0,
                    "about": String::from_utf8_lossy(question.change.user()),
                    "noticed_ms": question.noticed,
                    "what": headline(device, &question.change),
                })
            });
            output.show(text, &json!({ "questions": json.collect::<Value>() }));
            return Ok(());
        }
    };
    let question = questions
        .iter()
        .find(|question| question.id.0 == number)
        .with_context(|| format!("no question {number} waits for an answer"))?;
    if let (Change::StartOver(start_over), TrustDecision::Reject) = (&question.change, answer) {
        let other = start_over.device;
        bail!(
            "rejecting does not stop device {other}; to object, run `oncekey device remove {other}`"
        );
    }
    device.answer(question, answer)?;
    let json = json!({ "question": number, "answer": answered });
    output.show(format_args!("question {number} is {answered}"), &json);
    Ok(())
}

pub(super) async fn number(
    device: &Device,
    user: &UserId,
    qr: bool,
    offline: bool,
    output: &Output,
) -> Result<()> {
    if !offline {
        refresh(device, device.user()).await?;
        refresh(device, user).await?;
    }
    let number = device
        .safety_number(user)
        .map_err(|error| anyhow!("there is no safety number: {error}; has the user published?"))?;
    let (digits, mut text) = (number.to_string(), grouped(&number));
    if qr {
        writeln!(text, "\n{}", qr::draw(&number, qr::Background::default())?)?;
    }
    let peer = Escaped(user.as_bytes());
    write!(text, "{peer} must see the same number. Compare it in person or over another channel.")?;
    let is_unlisted = |change: &Change| matches!(change, Change::Unlisted(it) if it.user == *user || it.user == *device.user());
    let questions = device.pending_trust_changes()?;
    if questions.iter().any(|question| is_unlisted(&question.change)) {
        text += "\nIt cannot match now: you have used keys that it does not cover. See `oncekey device trust`.";
    }
    let mut json =
        json!({ "with": user, "digits": digits, "code": ByteString::from(number.to_code()) });
    for question in &questions {
        let Change::Account(changed) = &question.change else { continue };
        if changed.user != *user {
            continue;
        }
        let (id, accepted) = (question.id.0, device.safety_number_if_accepted(changed)?);
        write!(
            text,
            "\n\n{peer} shows another account key (question {id}), and the number is that of the new key."
        )?;
        if accepted == number {
            write!(text, "\nAccept only if {peer} sees the same number.")?;
        } else {
            write!(
                text,
                "\nIt cannot match before you accept, which ends your sessions with the old devices.\nAccept only if \
                 {peer} sees the same number as this one:\n\n{}",
                grouped(&accepted).trim_end()
            )?;
        }
        json["digits_if_accepted"] = accepted.to_string().into();
    }
    output.show(text, &json);
    Ok(())
}

/// The digits in groups of five, with four groups on a line.
fn grouped(number: &SafetyNumber) -> String {
    let mut text = String::new();
    for (group, count) in number.to_string().as_bytes().chunks(5).zip(1..) {
        text += &String::from_utf8_lossy(group);
        text.push(if count % 4 == 0 { '\n' } else { ' ' });
    }
    text
}

/// One line about a change.
fn headline(device: &Device, change: &Change) -> String {
    let user = Escaped(change.user());
    match change {
        Change::Identity(changed) => {
            format!("{user}, device {} shows another identity key", changed.peer.device())
        }
        Change::Devices(changed) => {
            let ids = |listed: &[ListedDevice]| listed.iter().map(|listed| listed.device).collect();
            let parts: [(&str, Vec<DeviceId>); 3] = [
                ("added device", ids(&changed.added)),
                ("renewed the keys of device", ids(&changed.renewed)),
                ("removed device", changed.removed.clone()),
            ];
            let parts = parts.iter().filter(|(_, devices)| !devices.is_empty());
            let parts = parts.map(|(what, devices)| {
                let devices: Vec<_> = devices.iter().map(DeviceId::to_string).collect();
                format!("{what} {}", devices.join(", "))
            });
            format!("{user} has {}", parts.collect::<Vec<_>>().join(" and "))
        }
        Change::Unlisted(unlisted) => {
            let devices: Vec<_> = unlisted.devices.iter().map(|it| it.0.to_string()).collect();
            let devices = devices.join(", ");
            format!("keys that you used for {user}, device {devices}, are not on their device list")
        }
        Change::Account(changed) if changed.user == *device.user() => {
            let what = if changed.offered.is_some() { "replaced" } else { "removed" };
            format!("your own account key was {what}")
        }
        Change::Account(changed) if changed.offered.is_none() => {
            format!("{user} shows no device list and no account key any more")
        }
        Change::Account(_) => format!("{user} shows another account key"),
        Change::StartOver(start_over) => {
            let device = start_over.device;
            format!("device {device} is about to replace the account key of {user}")
        }
        Change::Contradiction(contradiction) => match contradiction.kind {
            Contradiction::RolledBack { pinned, offered } => {
                format!(
                    "a node returned device list {offered} of {user}, which is older than the known list {pinned}"
                )
            }
            Contradiction::Forked { offered } => {
                format!(
                    "a node returned device list {offered} of {user}, which conflicts with the known one"
                )
            }
        },
        Change::LogContradiction(contradiction) if contradiction.is_over() => {
            format!("the transparency log had device lists of {user} that you have not signed")
        }
        Change::LogContradiction(_) => {
            format!("the transparency log has other keys of {user} than the servers show")
        }
        Change::Unconfirmed(_) => {
            format!("for a day, the transparency log has not confirmed the keys of {user}")
        }
        _ => format!("something about {user} has changed that this version does not know"),
    }
}

/// What it may mean, and what each answer does.
fn meaning(device: &Device, change: &Change) -> String {
    let text = match change {
        Change::Identity(_) => {
            "Either they reinstalled, or someone is intercepting. Nothing is sent to the device \
             or\naccepted from it. Compare safety numbers, or ask them over another channel.\n  \
             accept: the new key takes the place of the old\n  \
             reject: the old key stays, and the new one stays refused"
        }
        Change::Devices(changed) if changed.trusted => {
            "Their account key has signed it, so the new devices are trusted unless you reject \
             them. Anyone who stole the key\ncould do the same: ask them if you did not expect \
             it.\n  \
             accept: you have seen it\n  \
             reject: nothing is sent to the new devices or accepted from them"
        }
        Change::Devices(_) => {
            "Their account key has signed it. Anyone who stole the key could do the same: ask them \
             over\nanother channel.\n  \
             accept: messages are sent to the new devices and accepted from them\n  \
             reject: nothing is sent to them or accepted from them"
        }
        Change::Unlisted(_) => {
            "Either someone has posed as them and may have read what you sent, or they have not added the \
             device\nyet. Until you answer, your safety numbers differ. Ask them over another channel.\n  \
             accept, reject: both end the sessions with these keys"
        }
        Change::Account(changed) => return meaning_of_account(device, changed),
        Change::StartOver(start_over) => {
            return format!(
                "The operator approved this after a report that you lost the account key. If that was not you, \
                 object\nnow: run `oncekey device remove {}`. Otherwise, add your other devices again \
                 afterwards.\n  \
                 accept: it was you; this only closes the notice",
                start_over.device
            );
        }
        Change::Contradiction(_) => {
            "The node lies, or a device of theirs was restored from an old copy.\n  \
             accept, reject: both only close this notice"
        }
        Change::LogContradiction(contradiction) if contradiction.is_over() => {
            "For a time, others may have got false keys for you. Ask your contacts to compare safety numbers \
             with you.\n  \
             accept, reject: both only close this notice"
        }
        Change::LogContradiction(_) => {
            "The servers, or someone who controls them, show different keys to different people. Nothing new can \
             be started\nwith them until the servers and the log agree. Compare safety numbers.\n  \
             accept, reject: both only close this notice"
        }
        Change::Unconfirmed(_) => {
            "The witnesses of the log may be down, or the servers hide something. Compare safety numbers if you \
             want to\nbe sure. The question disappears when the log confirms the keys.\n  \
             accept, reject: both only close this notice"
        }
        _ => "Upgrade `oncekey` to see what it is.",
    };
    text.to_owned()
}

fn meaning_of_account(device: &Device, changed: &AccountChanged) -> String {
    if changed.user == *device.user() {
        return "If that was not you, someone has taken over your account: warn your contacts, and ask the operator \
                to\nlet you start over. If it was you, accept, then run `oncekey device pair` and add this device \
                again.\n  \
                accept: this device gives up the old account key and its list\n  \
                reject: it keeps them"
            .to_owned();
    }
    if changed.offered.is_none() {
        return "Either their account was reset, or someone is intercepting. Nothing new can be started with \
                them. Without\nan account key there is no safety number, so ask them over another channel \
                first.\n  \
                accept: your sessions with them end, and you rely on the servers for their new keys\n  \
                reject: the old account key and its list stay".to_owned();
    }
    let number = match device.safety_number_if_accepted(changed) {
        Ok(number) => grouped(&number),
        Err(error) => format!("(there is none: {error}; try `oncekey device safety-number`)\n"),
    };
    format!(
        "Either they have lost every device that had the account key, or someone is intercepting. \
         The old\nlist stays, and nothing new can be started with them.\nAccept only if {} sees the \
         same number with `oncekey device safety-number`:\n\n{number}\n  \
         accept: the new account key and its list take the place of the old, and the old sessions end\n  \
         reject: the old ones stay",
        Escaped(changed.user.as_bytes())
    )
}
