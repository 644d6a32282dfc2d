//! Two processes and one folder: a notification extension beside its app, and the child of a fork.

use std::{
    fs,
    io::{Read as _, pipe},
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
};

use fork::{Fork, fork, waitpid};
use futures_util::FutureExt as _;
use oncekey_http::runtime::run_blocking_work_inline;

use super::world::{HOUR, World, read, store_secret};
use crate::{Error, Messenger, StoreSecret, platform::OtherProcess};

fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Follows the guide. The envelope of the push message is in the file `push`.
async fn notification_extension(folder: &Path) -> Result<Vec<String>, Error> {
    let world = World::new();
    world.go_offline();
    let chat = world.try_open(folder, "bob/1", world.config()).await?;
    chat.receive(&fs::read(folder.join("push")).unwrap()).await?;
    Ok(chat.inbox().await?.iter().map(ToString::to_string).collect())
}

/// A process that has no file of a folder open holds no lock there.
fn open_files_in(folder: &Path) -> usize {
    let folder = folder.canonicalize().unwrap();
    let descriptors = fs::read_dir("/proc/self/fd").unwrap();
    let files = descriptors.filter_map(|descriptor| fs::read_link(descriptor.ok()?.path()).ok());
    files.filter(|file| file.starts_with(&folder)).count()
}

#[test]
fn a_notification_extension_takes_turns_with_its_app_and_no_lock_outlives_a_messenger() {
    OtherProcess::serve_if_asked(|folder| block_on(notification_extension(folder)));
    let mut extension = OtherProcess::start();
    block_on(async {
        let world = World::new();
        let (alice, bob) = world.conversation().await;
        world.write(&alice, "bob", "wake up").await;
        world.post(&alice).await;
        let push = world.take(&bob).remove(0);
        fs::write(bob.folder.path().join("push"), &push).unwrap();
        extension.ask(bob.folder.path());
        assert_eq!(extension.result(), "Err(InUse)");

        // A refill or a dropped call may still have the client.
        let _in_background = Arc::clone(&bob.publisher);
        assert_ne!(open_files_in(bob.folder.path()), 0);
        let folder = bob.close();
        assert_eq!(open_files_in(folder.path()), 0);
        extension.ask(folder.path());
        assert_eq!(extension.result(), r#"Ok(["alice: wake up"])"#);

        let bob = world.open_in(folder, "bob/1", world.config()).await;
        bob.receive(&push).await.unwrap();
        assert_eq!(read(&bob).await, ["alice: wake up"]);
        world.exchange(&bob, &alice).await;
    });
}

#[tokio::test]
async fn a_folder_in_use_is_reported_before_the_passphrase_is_tried() {
    let world = World::new();
    let bob = world.install("bob/1").await;
    let wrong = StoreSecret::passphrase("wrong").unwrap();
    let address = bob.address().clone();
    let second = Messenger::open(&bob.folder, wrong, world.server.clone(), address, world.config());
    assert!(matches!(second.await, Err(Error::InUse)));
}

fn assert_forked<R>(call: impl Future<Output = Result<R, Error>>) {
    assert!(matches!(call.now_or_never(), Some(Err(Error::Forked))));
}

fn assert_that_calls_fail_at_once(chat: &Messenger) {
    assert_forked(chat.sync());
    assert_forked(chat.send("1", &["alice"], "hello"));
    assert_forked(chat.receive(b"envelope"));
    assert_forked(chat.outbox());
    assert_forked(chat.inbox());
    assert_forked(chat.recover());
    assert_forked(chat.remove_device(2));
    assert_forked(chat.reset_account_key());
    assert_forked(chat.safety_number("alice"));
    assert_forked(chat.backup(store_secret()));
    assert_eq!(chat.wait_for_sync(HOUR).now_or_never(), Some(()));
}

async fn fork_with_a_messenger(folder: &Path) {
    let world = World::new();
    let open = || world.try_open(folder, "bob/1", world.config());
    let bob = open().await.unwrap();
    bob.sync().await.unwrap();
    // Each process closes a pipe to say that it has dropped its messenger.
    let (mut from_child, to_parent) = pipe().unwrap();
    let (mut from_parent, to_child) = pipe().unwrap();
    let Fork::Parent(child) = fork().unwrap() else {
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            drop(to_child);
            assert_that_calls_fail_at_once(&bob);
            drop(bob);
            drop(to_parent);
            from_parent.read_to_end(&mut Vec::new()).unwrap();
            run_blocking_work_inline();
            assert_forked(open());
        }));
        std::process::exit(outcome.is_err().into());
    };
    drop(to_parent);
    from_child.read_to_end(&mut Vec::new()).unwrap();
    assert!(matches!(open().await, Err(Error::InUse)));
    bob.rotate_access_key().await.unwrap();
    drop(bob);
    drop(to_child);
    assert_eq!(waitpid(child).unwrap(), 0);
    open().await.unwrap().sync().await.unwrap();
}

#[test]
fn the_child_of_a_fork_fails_at_once_and_leaves_its_parent_the_folder() {
    // A fork of this process would inherit the locks of the other tests.
    OtherProcess::serve_if_asked(|folder| block_on(fork_with_a_messenger(folder)));
    let folder = tempfile::tempdir().unwrap();
    let mut parent = OtherProcess::start();
    parent.ask(folder.path());
    assert_eq!(parent.result(), "()");
}
