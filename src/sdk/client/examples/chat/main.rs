//! A chat between terminals, with several devices for each user. Start `oncekey dev --open`, and
//! then:
//!
//! ```sh
//! cargo run -p oncekey-client --example chat -- carl/1 dora    # in one terminal
//! cargo run -p oncekey-client --example chat -- dora/1 carl    # in another
//! cargo run -p oncekey-client --example chat -- dora/2 carl    # shows a code to type in at dora/1
//! ```
//!
//! Type a message, or `/add CODE`, `/remove DEVICE`, `/number`, `/verify DIGITS`, `/accept`,
//! `/reject` or `/logout`. Stop a terminal at any time, and start it again. Keys and mailboxes are
//! in `oncekey-data/chat`.

mod mailbox;
mod terminal;

use std::time::Duration;

use oncekey_client::{
    Config, Error, Item, Messenger, StoreSecret, TrustDecision, TrustEvent, http,
};

use self::terminal::{Arguments, Result, new_id, say, say_unsent};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let Arguments { me, peer, folder, endpoints, passphrase } = Arguments::parse()?;
    let transport =
        http::HttpTransport::new(http::HttpConfig::new(endpoints, me.to_string().parse()?)?);
    let chat = Messenger::open(
        folder,
        StoreSecret::passphrase(passphrase)?,
        transport,
        me,
        Config::default(),
    )
    .await?;

    receive_mail(&chat).await?;
    let next_sync = sync(&chat).await?;
    tokio::select! {
        result = keep_in_sync(&chat, next_sync) => result,
        result = converse(&chat, &peer) => result,
    }
}

async fn keep_in_sync(chat: &Messenger, mut next_sync: Duration) -> Result {
    loop {
        chat.wait_for_sync(next_sync).await;
        next_sync = sync(chat).await?;
    }
}

/// Syncs with the key servers, and returns the time until the next sync is due.
async fn sync(chat: &Messenger) -> Result<Duration> {
    let next = chat.sync().await;
    if let Err(error) = &next {
        say(error);
    }
    if let Err(Error::NotPaired) = next {
        say(format!("Type at your first device: /add {}", chat.pairing_code().await?));
    }
    Ok(next.unwrap_or(Duration::from_secs(60)))
}

/// Runs the chat until the input ends or the user logs out. Each round receives envelopes, runs the
/// typed line, sends envelopes, and shows what is new.
async fn converse(chat: &Messenger, peer: &str) -> Result {
    let mut typed = terminal::lines();
    // `/accept` and `/reject` apply to the event that the user has seen last. If the keys have
    // changed again since, the user must not accept the newer ones unseen.
    let mut shown = chat.trust_events().await?.into_iter().rfind(TrustEvent::needs_decision);
    if let Some(event) = &shown {
        say(event);
    }

    while let Some(line) = typed.poll().await {
        receive_mail(chat).await?;
        let outcome = run_command(chat, peer, &line, shown.as_ref()).await;
        if let Err(error) = &outcome {
            say(error);
        }
        empty_outbox(chat).await?;

        if line.split(' ').next() == Some("/logout") && outcome.is_ok() {
            say("You have logged out.");
            break;
        }

        // The inbox also says which messages were delivered. The next iteration shows its next
        // page.
        for item in chat.inbox().await? {
            say(&item);
            chat.acknowledge(&item).await?;
            if let Item::TrustEvent(event) = item
                && event.needs_decision()
            {
                shown = Some(event);
            }
        }
    }
    Ok(())
}

/// Passes the waiting envelopes to the messenger. Each is deleted only afterwards, so that a crash
/// loses none.
async fn receive_mail(chat: &Messenger) -> Result {
    for (file, bytes) in mailbox::list(chat.address())? {
        chat.receive(&bytes).await?;
        mailbox::delete(&file)?;
    }
    Ok(())
}

/// Delivers the envelopes of the outbox. Each is marked as sent only afterwards, so that a crash
/// loses none.
async fn empty_outbox(chat: &Messenger) -> Result {
    while let page = chat.outbox().await?
        && !page.is_empty()
    {
        for envelope in &page {
            mailbox::put(&envelope.to, &envelope.bytes)?;
        }
        chat.mark_all_sent(&page).await?;
    }
    Ok(())
}

async fn run_command(
    chat: &Messenger,
    peer: &str,
    line: &str,
    shown: Option<&TrustEvent>,
) -> Result {
    let (command, argument) = line.split_once(' ').unwrap_or((line, ""));
    match (command, shown) {
        ("", _) if argument.is_empty() => {}
        ("/add", _) => chat.add_device(&argument.parse()?).await?,
        ("/remove", _) => chat.remove_device(argument.parse()?).await?,
        ("/number", _) => say(chat.safety_number(peer).await?.current),
        ("/verify", _) => {
            chat.mark_verified(peer, argument).await?;
            say(format!("You have verified {peer}."));
        }
        ("/logout", _) => chat.log_out().await?,
        ("/accept", Some(event)) => chat.resolve(event, TrustDecision::Accept).await?,
        ("/reject", Some(event)) => chat.resolve(event, TrustDecision::Reject).await?,
        ("/accept" | "/reject", None) => say("No keys are waiting for your decision."),
        _ => {
            for unsent in chat.send(&new_id(), &[peer], line).await? {
                say_unsent(&unsent);
            }
        }
    }
    Ok(())
}
