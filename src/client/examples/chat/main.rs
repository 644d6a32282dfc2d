//! A chat between terminals, with several devices for each user. Start `oncekey dev --open`, and then:
//!
//! ```sh
//! cargo run -p oncekey-client --example chat -- carl/1 dora    # in one terminal
//! cargo run -p oncekey-client --example chat -- dora/1 carl    # in another
//! cargo run -p oncekey-client --example chat -- dora/2 carl    # shows a code to type in at dora/1
//! ```
//!
//! Type a message, or `/add CODE`, `/remove DEVICE`, `/number`, `/verify DIGITS`, `/accept` or `/reject`. Stop a terminal at
//! any time, and start it again. Keys and mailboxes are in `oncekey-data/chat`.

mod mailbox;
mod terminal;

use std::time::{Duration, Instant};

use oncekey_client::{
    Config, Error, Item, Messenger, StoreSecret, TrustDecision, TrustEvent, http,
};

use self::terminal::{Arguments, Result, new_id, say, say_unsent};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let Arguments { me, peer, folder, endpoints, passphrase } = Arguments::parse()?;
    let nodes = http::HttpTransport::new(http::Config::new(endpoints, me.to_string().parse()?)?);
    let chat =
        Messenger::open(folder, StoreSecret::passphrase(passphrase)?, nodes, me, Config::default())
            .await?;
    let (mut typed, mut sync_at) = (terminal::lines(), Instant::now());
    // A decision is about the event that the user has seen last, even if the keys have changed again since.
    let mut shown = chat.trust_events().await?.pop().inspect(|event| say(event));
    while let Some(line) = typed.poll().await {
        for (file, bytes) in mailbox::list(chat.address())? {
            chat.receive(&bytes).await?;
            mailbox::delete(&file)?;
        }
        if Instant::now() >= sync_at {
            let next = chat.sync().await.inspect_err(|error| say(error));
            if let Err(Error::NotPaired) = next {
                say(format!("Type at your first device: /add {}", chat.pairing_code().await?));
            }
            sync_at = Instant::now() + next.unwrap_or(Duration::from_secs(5));
        }
        obey(&chat, &peer, &line, shown.as_ref()).await.unwrap_or_else(say);
        for envelope in chat.outbox().await? {
            mailbox::put(&envelope.to, &envelope.bytes)?;
            chat.mark_sent(&envelope).await?;
        }
        for item in chat.inbox().await? {
            say(&item);
            chat.acknowledge(&item).await?;
            if let Item::TrustEvent(event) = item {
                shown = Some(event);
            }
        }
    }
    Ok(())
}

async fn obey(chat: &Messenger, peer: &str, line: &str, shown: Option<&TrustEvent>) -> Result {
    match (line.split_once(' ').unwrap_or((line, "")), shown) {
        (("", ""), _) => {}
        (("/add", code), _) => chat.add_device(&code.parse()?).await?,
        (("/remove", device), _) => chat.remove_device(device.parse()?).await?,
        (("/number", _), _) => say(chat.safety_number(peer).await?.current),
        (("/verify", digits), _) => chat.mark_verified(peer, digits).await?,
        (("/accept", _), Some(shown)) => chat.resolve(shown, TrustDecision::Accept).await?,
        (("/reject", _), Some(shown)) => chat.resolve(shown, TrustDecision::Reject).await?,
        _ => chat.send(&new_id(), &[peer], line).await?.iter().for_each(say_unsent),
    }
    Ok(())
}
