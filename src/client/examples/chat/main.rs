//! A chat between terminals, with several devices for each user. Start `oncekey dev --open`, and then:
//!
//! ```sh
//! cargo run -p oncekey-client --example chat -- alice/1 bob    # in one terminal
//! cargo run -p oncekey-client --example chat -- bob/1 alice    # in another
//! cargo run -p oncekey-client --example chat -- bob/2 alice    # shows a code to type in at bob/1
//! ```
//!
//! Type a text, or `/add CODE`, `/remove DEVICE`, `/number`, `/accept` or `/reject`. Stop a terminal at any time, and start
//! it again. Keys and mailboxes are in `oncekey-data/chat`.

mod mailbox;
mod terminal;

use std::time::{Duration, Instant};

use oncekey_client::{Config, Error, Messenger, TrustDecision, Unlock, http};

use self::terminal::{Arguments, Result, say};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let Arguments { me, peer, folder, endpoints, passphrase } = Arguments::parse()?;
    let nodes = http::HttpTransport::new(http::Config::new(endpoints, me.to_string().parse()?)?);
    let chat =
        Messenger::open(folder, Unlock::passphrase(passphrase)?, nodes, me, Config::default())
            .await?;
    let (mut typed, mut sync_at) = (terminal::lines(), Instant::now());
    while let Some(line) = typed.poll().await {
        for (file, bytes) in mailbox::list(chat.address())? {
            chat.receive(&bytes).await?;
            mailbox::delete(&file)?;
        }
        if Instant::now() >= sync_at {
            let next = chat.sync().await.inspect_err(|error| match error {
                Error::NotPaired => {
                    say(format!("Type at your first device: /add {}", chat.pairing_code()))
                }
                error => say(error),
            });
            sync_at = Instant::now() + next.unwrap_or(Duration::from_secs(5));
        }
        obey(&chat, &peer, &line).await.unwrap_or_else(say);
        for item in chat.inbox().await? {
            say(&item);
            chat.done(&item).await?;
        }
        for envelope in chat.outbox().await? {
            mailbox::put(&envelope.to, &envelope.bytes)?;
            chat.sent(&envelope).await?;
        }
    }
    Ok(())
}

async fn obey(chat: &Messenger, peer: &str, line: &str) -> Result {
    match line.split_once(' ').unwrap_or((line, "")) {
        ("", "") => {}
        ("/add", code) => chat.add_device(&code.parse()?).await?,
        ("/remove", device) => chat.remove_device(device.parse()?).await?,
        ("/number", _) => say(chat.safety_number(peer).await?),
        (word @ ("/accept" | "/reject"), _) => {
            let answer =
                if word == "/accept" { TrustDecision::Accept } else { TrustDecision::Reject };
            chat.answer(chat.questions().await?.first().ok_or("There is no question.")?, answer)
                .await?;
        }
        _ => chat
            .send(&terminal::new_id(), &[peer], line)
            .await?
            .iter()
            .for_each(|it| say(format!("Not yet to {it}."))),
    }
    Ok(())
}
