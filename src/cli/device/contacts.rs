//! Other users: their contact codes, their safety numbers, and the questions about their keys.

use anyhow::{Context, Result, bail};
use oncekey_cli::{output::warn, progress::busy};
use oncekey_client::{
    ContactCode, Item, Messenger, Question, QuestionKind, TrustDecision,
    qr::{self, Background},
};
use oncekey_types::ByteString;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::{
    args::Answer,
    text::{Output, hex},
};

pub(super) async fn code(chat: &Messenger, qr: bool, output: Output) -> Result<()> {
    let code = busy("asking a node", chat.contact_code()).await?;
    let drawn = if qr { qr::draw_contact(&code, Background::default())? } else { String::new() };
    output.show(format_args!("{drawn}{code}"), &json!({ "code": code.to_string() }))
}

pub(super) async fn add(chat: &Messenger, code: &str, output: Output) -> Result<()> {
    let code: ContactCode = code.parse()?;
    busy("asking a node", chat.add_contact(&code)).await?;
    let user = code.user().as_str();
    output.show(format_args!("{} is a contact", user.escape_debug()), &json!({ "user": user }))
}

pub(super) async fn safety_number(
    chat: &Messenger,
    user: &str,
    qr: bool,
    output: Output,
) -> Result<()> {
    let number = busy("asking a node", chat.safety_number(user)).await?;
    let mut text = if qr { qr::draw(&number, Background::default())? } else { String::new() };
    let digits = number.to_string();
    for (group, count) in digits.as_bytes().chunks(5).zip(1..) {
        text += &String::from_utf8_lossy(group);
        text.push(if count % 4 == 0 { '\n' } else { ' ' });
    }
    output.show(
        format_args!("{text}{user} must see the same number. Compare it over another channel."),
        &json!({ "with": user, "digits": digits, "code": ByteString::from(number.to_code()) }),
    )
}

pub(super) async fn questions(chat: &Messenger, output: Output) -> Result<()> {
    let rows = chat.questions().await?.into_iter().map(|it| {
        let json = json!({
            "question": name(&it),
            "about": it.user,
            "what": it.to_string(),
            "needs_answer": it.needs_answer(),
        });
        (line(&it), json)
    });
    output.list("questions", rows)
}

/// Tells once of devices that are trusted already or removed, and of everything else until it is answered.
pub(super) async fn warn_of_questions(chat: &Messenger) -> Result<()> {
    let is_news = |it: &Question| {
        matches!(it.kind, QuestionKind::DevicesChanged { .. }) && !it.needs_answer()
    };
    for item in chat.inbox().await? {
        if let Item::Question(question) = &item
            && is_news(question)
        {
            warn(question.to_string());
            chat.done(&item).await?;
        }
    }
    let mut questions = chat.questions().await?;
    questions.retain(|it| !is_news(it));
    questions.iter().map(line).for_each(warn);
    if !questions.is_empty() {
        warn("answer with `oncekey device trust accept QUESTION` or `reject QUESTION`");
    }
    Ok(())
}

pub(super) async fn answer(chat: &Messenger, answer: &Answer, output: Output) -> Result<()> {
    let (named, decision, answered) = match answer {
        Answer::Accept { question } => (question, TrustDecision::Accept, "accepted"),
        Answer::Reject { question } => (question, TrustDecision::Reject, "rejected"),
    };
    let question = chat.questions().await?.into_iter().find(|it| name(it) == *named);
    let question = question
        .with_context(|| format!("no question {named} is open; see `oncekey device trust`"))?;
    if let (QuestionKind::StartOver { device, .. }, TrustDecision::Reject) =
        (&question.kind, decision)
    {
        bail!(
            "rejecting does not stop the device; to object, run `oncekey device remove {device}`"
        );
    }
    busy("asking a node", chat.answer(&question, decision)).await?;
    output.done(format_args!("question {named} is {answered}"))
}

fn line(question: &Question) -> String {
    format!("question {}: {question}", name(question))
}

/// A question is named by the hash of its text. If the keys change again between two commands, an answer to the old
/// question cannot accept a safety number that the user has never seen.
fn name(question: &Question) -> String {
    hex(&Sha256::digest(question.to_string())[..8])
}
