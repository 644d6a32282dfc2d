//! Contact codes and safety numbers, with which users verify each other's keys.

use anyhow::Result;
use oncekey_cli::progress::busy;
use oncekey_client::{
    ContactCode, Messenger, SafetyNumber,
    qr::{self, Background},
};
use oncekey_types::{ByteString, Escaped};
use serde_json::json;

use super::text::{CodeFormat, Output};

pub(super) async fn code(messenger: &Messenger, format: CodeFormat, output: Output) -> Result<()> {
    let code = busy("asking a node", messenger.contact_code()).await?;
    let drawn = match format {
        CodeFormat::TextAndQr => qr::draw_contact(&code, Background::default())?,
        CodeFormat::Text => String::new(),
    };
    output.show(format_args!("{drawn}{code}"), &json!({ "code": code.to_string() }))
}

pub(super) async fn add(
    messenger: &Messenger,
    user: &str,
    code: &str,
    output: Output,
) -> Result<()> {
    let code: ContactCode = code.parse()?;
    busy("asking a node", messenger.add_contact(user, &code)).await?;
    output.show(format_args!("{} is a contact", Escaped(user)), &json!({ "user": user }))
}

pub(super) async fn safety_number(
    messenger: &Messenger,
    user: &str,
    format: CodeFormat,
    output: Output,
) -> Result<()> {
    let numbers = busy("asking a node", messenger.safety_number(user)).await?;
    let current = numbers.current;

    let mut text = match format {
        CodeFormat::TextAndQr => qr::draw(&current, Background::default())?,
        CodeFormat::Text => String::new(),
    };
    text += &grouped(&current);
    if let Some(offered) = &numbers.offered {
        text += "That is the number of the key in use. The servers offer another key, with this number:\n";
        text += &grouped(offered);
    }
    text +=
        &format!("{} must see the same number. Compare it over another channel.\n", Escaped(user));
    text += "If it matches, give it to `oncekey device verify`.";

    let json = json!({
        "with": user,
        "digits": current.to_string(),
        "code": ByteString::from(current.to_code()),
        "offered_digits": numbers.offered.as_ref().map(ToString::to_string),
    });
    output.show(text, &json)
}

/// Three lines, each with four groups of five digits.
fn grouped(number: &SafetyNumber) -> String {
    let mut text = String::new();
    for (group, count) in number.to_string().as_bytes().chunks(5).zip(1..) {
        text += &String::from_utf8_lossy(group);
        text.push(if count % 4 == 0 { '\n' } else { ' ' });
    }
    text
}
