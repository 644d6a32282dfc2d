//! A folder that devices share in place of a mailbox server. It has a file for each envelope, such
//! as `bob/2/NAME`.
//!
//! An envelope leaves the outbox only when its file is on disk, and the file is deleted only when
//! the recipient's key store has it. So a crash can repeat an envelope, which does no harm, but
//! cannot lose it.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use anyhow::{Context, Result};
use oncekey_cli::output::{self, warn};
use oncekey_client::{Address, Envelope, Messenger, Received};
use sha2::{Digest as _, Sha256};

/// Larger than any envelope. A longer file is truncated, and so refused as damaged.
const FILE_MAX_BYTES: u64 = 1024 * 1024;
/// How many envelopes are in memory at a time.
const PAGE_FILES: usize = 64;

pub(super) struct Mailbox<'a>(pub(super) &'a Path);

impl Mailbox<'_> {
    /// Passes every waiting envelope to the messenger, the oldest first.
    pub(super) async fn collect(&self, messenger: &Messenger) -> Result<()> {
        let folder = self.folder(messenger.address());
        let files =
            waiting(&folder).with_context(|| format!("cannot list {}", folder.display()))?;
        for page in files.chunks(PAGE_FILES) {
            let envelopes = page.iter().map(|file| read(file)).collect::<Result<Vec<_>>>()?;
            for received in messenger.receive_all(&envelopes).await? {
                match received {
                    Received::Held(reason) => {
                        warn(format_args!("a message is held back: {reason}"))
                    }
                    Received::ResendRequested => {
                        warn("a message cannot be decrypted; its sender is asked to resend it")
                    }
                    // A refused envelope needs no warning here, because the inbox reports it.
                    Received::Decrypted | Received::Duplicate | Received::Refused(_) => {}
                }
            }

            for file in page {
                fs::remove_file(file)
                    .with_context(|| format!("cannot delete {}", file.display()))?;
            }
        }
        Ok(())
    }

    /// Empties the outbox. Envelopes that cannot be posted stay in it.
    pub(super) async fn post(&self, messenger: &Messenger) -> Result<()> {
        while let page @ [_, ..] = &messenger.outbox().await?[..] {
            let mut posted = 0;
            let result = page.iter().try_for_each(|each| self.put(each).map(|()| posted += 1));
            messenger.mark_all_sent(&page[..posted]).await?;
            result.with_context(|| format!("cannot write to the mailbox {}", self.0.display()))?;
        }
        Ok(())
    }

    fn put(&self, envelope: &Envelope) -> Result<()> {
        let folder = self.folder(&envelope.to);
        fs::create_dir_all(&folder)?;

        let name = format!("{}-{:08x}", UNIX_EPOCH.elapsed()?.as_nanos(), rand::random::<u32>());
        // Write under a hidden name and then rename. The recipient skips hidden files, and so never
        // reads half an envelope.
        let hidden = folder.join(format!(".{name}"));
        output::file(&hidden, 0o644, &envelope.bytes)?;
        fs::rename(hidden, folder.join(name))?;

        // Sync the device's folder, and also its two parents, because the folders of the user and
        // the device may be new.
        Ok(folder.ancestors().take(3).try_for_each(|dir| File::open(dir)?.sync_all())?)
    }

    /// The folder of a device. Other people choose the user names, so a name that may be unsafe in
    /// a path, such as `..`, is replaced by its hash.
    fn folder(&self, address: &Address) -> PathBuf {
        let is_plain = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
        let user = match address.user() {
            name if name.iter().all(is_plain) => String::from_utf8_lossy(name).into_owned(),
            name => format!("={}", hex::encode(Sha256::digest(name))),
        };
        self.0.join(user).join(address.device().to_string())
    }
}

fn read(file: &Path) -> Result<Vec<u8>> {
    let mut envelope = Vec::new();
    File::open(file)
        .and_then(|opened| opened.take(FILE_MAX_BYTES).read_to_end(&mut envelope))
        .with_context(|| format!("cannot read {}", file.display()))?;
    Ok(envelope)
}

/// Lists the envelopes in `folder`. Their names begin with a timestamp, so the oldest comes first.
fn waiting(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    if folder.try_exists()? {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
            if entry.file_type()?.is_file() && !is_hidden {
                files.push(entry.path());
            }
        }
    }

    files.sort_unstable();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_leads_out_of_the_mailbox_or_into_the_folder_of_another() {
        let folder = |address: &str| Mailbox(Path::new("mail")).folder(&address.parse().unwrap());
        assert_eq!(folder("bob/2"), Path::new("mail/bob/2"));
        for address in ["../bob/2", "/etc/2", "Bob/2", "bob/2/2"] {
            let folder = folder(address);
            assert!(folder.to_string_lossy().starts_with("mail/="), "{folder:?}");
            assert_eq!(folder.components().count(), 3);
        }
    }
}
