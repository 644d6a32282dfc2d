//! Servers with a transparency log, against which clients check device lists.

use oncekey_api::user::User as Shown;
use oncekey_tlog::{Listed, Proof};
use oncekey_trust::Unconfirmed;
use oncekey_trust::protocol::DeviceListRefused::AccountChanged;
use oncekey_types::Seq;

use super::*;

/// A server with a log, in which Bob has an account key, and Alice, who checks it.
struct Logged {
    world: World,
    alice: TestClient,
    bob: TestClient,
}

impl Logged {
    async fn new() -> Self {
        let world = World::new();
        let bob = logged(&world, User::new(&world, "bob").device(1).await);
        world.server.publish_log();
        Self { alice: logged(&world, world.device("alice", 1)), world, bob }
    }

    /// Shows Bob as `elsewhere` does. Of the log, it can only show the truth.
    fn swap_bob(&self, elsewhere: &World) {
        let honest = self.world.server.node();
        let other = elsewhere.server.clone();
        self.world.server.lie(another_world("bob", other));
        self.world.server.lie(Box::new(move |call, reply| {
            let truth: Option<Shown> =
                honest.answer(call).body.ok().and_then(|body| serde_json::from_slice(&body).ok());
            shown(move |user| user.tlog = truth.clone().and_then(|truth| truth.tlog))(call, reply);
        }));
    }
}

/// The device, which checks the log of its world.
fn logged(world: &World, device: TestClient) -> TestClient {
    let config = Config { tlog_policy: Some(world.server.tlog_policy()), ..world.config() };
    device.with_config(config)
}

/// The proof in the only event, which must say that the log contradicts the servers.
fn log_contradiction(client: &TestClient) -> Proof {
    let event = only_event(client);
    assert_eq!(event.kind, TrustEventKind::Contradiction);
    event.log_proof().unwrap().clone()
}

fn shown_list(client: &TestClient) -> Option<Listed> {
    only_event(client).shown_list().cloned()
}

async fn is_refused(client: &TestClient) -> bool {
    match fetch(client, "bob").await {
        Ok(fetched) => {
            assert!(fetched.bundles[0].bundle.is_ok());
            false
        }
        Err(error) => {
            assert_eq!(list_refusal(error), DeviceListRefused::ContradictsLog);
            true
        }
    }
}

#[tokio::test]
async fn keys_swapped_before_the_first_use_contradict_the_log() {
    let scene = Logged::new().await;
    let elsewhere = World::new();
    let mallory = User::new(&elsewhere, "bob").device(1).await;
    scene.swap_bob(&elsewhere);
    for _ in 0..2 {
        assert!(is_refused(&scene.alice).await);
    }
    let proof = log_contradiction(&scene.alice);
    let key = |device: &TestClient| {
        device.core.device.account().map(|account| account.public().as_bytes().to_vec())
    };
    assert_eq!(shown_list(&scene.alice).map(|list| list.account_key.0), key(&mallory));
    let proven = proof.verify(
        scene.bob.user(),
        &scene.world.server.tlog_policy(),
        scene.world.clock.now().to_seconds(),
    );
    assert_eq!(proven.unwrap().listed.map(|list| list.account_key.0), key(&scene.bob));

    // Mallory writes to Alice as Bob, too.
    scene.alice.publish(2).await.unwrap();
    let forged = first_message(&mallory.with_transport(scene.world.server.node()), "alice").await;
    let session = new_session(scene.alice.receive(&forged.message, b"ad").await.unwrap());
    assert_eq!(session.peer.confirmed(), None, "nobody vouches for the sender");
    scene.world.server.be_honest();
    assert!(!is_refused(&scene.alice).await);
}

#[tokio::test]
async fn keys_swapped_without_a_proof_are_refused_or_asked_about_after_a_day() {
    let scene = Logged::new().await;
    let elsewhere = World::new();
    User::new(&elsewhere, "bob").device(1).await;
    scene.world.server.lie(another_world("bob", elsewhere.server.clone()));
    let config = Config {
        tlog_policy: Some(scene.world.server.tlog_policy()),
        require_log_proof: true,
        ..scene.world.config()
    };
    let strict = scene.world.device("carol", 1).with_config(config);
    let pool = elsewhere.server.pool("bob", 1);
    let error = fetch(&strict, "bob").await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    assert_eq!(elsewhere.server.pool("bob", 1), pool, "it used no one-time prekey");
    let FetchError::DeviceList { error: ListError::Unconfirmed(why), .. } = error else { panic!() };
    assert_eq!(why, Unconfirmed::NoProof);

    let since = scene.world.clock.now();
    assert_eq!(fetch(&scene.alice, "bob").await.unwrap().unconfirmed_since, Some(since));
    assert_eq!(first_message(&scene.alice, "bob").await.session.peer.confirmed(), None);
    scene.world.clock.pass_hours(23);
    fetch(&scene.alice, "bob").await.unwrap();
    assert_eq!(events(&scene.alice), []);
    scene.world.clock.pass_hours(1);
    for _ in 0..2 {
        fetch(&scene.alice, "bob").await.unwrap();
        assert!(is_unconfirmed(&only_event(&scene.alice)));
    }
}

#[tokio::test]
async fn if_two_clients_get_different_keys_of_bob_one_refuses_them() {
    let scene = Logged::new().await;
    let elsewhere = World::new();
    let carol = logged(&scene.world, scene.world.device("carol", 1))
        .with_transport(scene.world.server.node());
    User::new(&elsewhere, "bob").device(1).await;
    scene.swap_bob(&elsewhere);
    assert_eq!([is_refused(&scene.alice).await, is_refused(&carol).await], [true, false]);
}

#[tokio::test]
async fn an_old_device_list_contradicts_the_log() {
    let scene = Logged::new().await;
    let old = scene.world.server.list("bob");
    scene.bob.add_device(scene.world.device("bob", 2).listed()).await.unwrap();
    scene.world.server.publish_log();
    scene.world.server.show_list(old);
    assert!(is_refused(&scene.alice).await);
    let proof = log_contradiction(&scene.alice);
    assert_eq!(shown_list(&scene.alice).unwrap().seq, Seq(1));
    assert_eq!(proof.listed.unwrap().seq, Seq(2));
}

#[tokio::test]
async fn a_hidden_account_key_contradicts_the_log() {
    let scene = Logged::new().await;
    scene.world.server.show_list(None);
    assert!(is_refused(&scene.alice).await);
    assert!(log_contradiction(&scene.alice).listed.is_some());
    assert_eq!(shown_list(&scene.alice), None);
}

#[tokio::test]
async fn keys_that_were_swapped_for_a_while_are_noticed_by_their_owner() {
    let Logged { world, bob, .. } = Logged::new().await;
    bob.maintain().await.unwrap();
    bob.add_device(world.device("bob", 2).listed()).await.unwrap();
    world.server.publish_log();
    world.clock.pass_days(1);
    bob.maintain().await.unwrap();
    assert_eq!(events(&bob), [], "he has signed this list");

    User::new(&world, "mallory").device(1).await;
    world.server.publish_log_as("bob");
    bob.add_device(world.device("bob", 3).listed()).await.unwrap();
    world.server.publish_log();
    for _ in 0..2 {
        world.clock.pass_days(1);
        world.server.publish_log();
        bob.maintain().await.unwrap();
        assert_eq!(log_contradiction(&bob).listed, shown_list(&bob), "the log is right again");
    }
}

#[tokio::test]
async fn an_account_key_that_servers_made_up_is_noticed_by_the_users_devices() {
    let world = World::new();
    // Bob has no account key, and the servers have made one up for him.
    let bob = world.keyless("bob", 1);
    bob.publish(9).await.unwrap();
    let bob = logged(&world, bob);
    User::new(&world, "bob").device(2).await;
    let made_up = world.server.list("bob");
    world.server.publish_log();
    world.server.show_list(None);
    bob.maintain().await.unwrap();
    let proof = log_contradiction(&bob);
    assert_eq!(proof.listed.map(|list| list.account_key), made_up.map(|list| list.account_key));
}

#[tokio::test]
async fn a_day_without_witnesses_costs_no_message_and_raises_no_alarm() {
    let scene = Logged::new().await;
    assert_eq!(fetch(&scene.alice, "bob").await.unwrap().unconfirmed_since, None);
    // Nothing is published from now on.
    scene.bob.add_device(scene.world.device("bob", 2).listed()).await.unwrap();
    User::new(&scene.world, "carol").device(1).await;
    for hours in [0, 12, 11] {
        scene.world.clock.pass_hours(hours);
        scene.bob.maintain().await.unwrap();
        for user in ["bob", "carol"] {
            let fetched = fetch(&scene.alice, user).await.unwrap();
            assert!(fetched.bundles[0].bundle.as_ref().unwrap().is_confirmed());
            assert!(fetched.unconfirmed_since.is_some());
        }
    }
    assert!(
        events(&scene.alice)
            .iter()
            .all(|event| matches!(event.kind, TrustEventKind::DevicesChanged { .. }))
    );
    scene.world.clock.pass_hours(2);
    fetch(&scene.alice, "carol").await.unwrap();
    assert!(events(&scene.alice).iter().any(is_unconfirmed));

    scene.world.server.publish_log();
    for user in ["bob", "carol"] {
        assert_eq!(fetch(&scene.alice, user).await.unwrap().unconfirmed_since, None);
    }
    assert!(!events(&scene.alice).iter().any(is_unconfirmed), "the log has answered it");
    scene.bob.maintain().await.unwrap();
    assert_eq!(events(&scene.bob), []);
}

#[tokio::test]
async fn a_log_that_is_withheld_is_asked_about_even_if_nobody_fetches_again() {
    let scene = Logged::new().await;
    scene.alice.publish(1).await.unwrap();
    scene.world.server.lie(shown(|user| user.tlog = None));
    fetch(&scene.alice, "bob").await.unwrap();
    // To Bob, the servers say that they have no quorum.
    scene.world.server.lie(shown(|user| user.as_of = Some(TimestampMs(1))));
    for days in [0, 1, 1] {
        scene.world.clock.pass_days(days);
        scene.alice.maintain().await.unwrap();
        scene.bob.maintain().await.unwrap();
    }
    let asked =
        |client: &TestClient| events(client).iter().filter(|event| is_unconfirmed(event)).count();
    assert_eq!(
        [asked(&scene.alice), asked(&scene.bob)],
        [2, 1],
        "Alice is asked about herself and Bob"
    );
}

#[tokio::test]
async fn an_old_proof_hides_a_new_account_key_for_a_day_at_most() {
    let world = World::new();
    let bob = world.keyless("bob", 1);
    bob.publish(9).await.unwrap();
    world.server.publish_log();
    let before = world.server.user("bob").tlog;
    let alice = logged(&world, world.device("alice", 1));
    bob.reset_account_key(1).await.unwrap();
    world.server.publish_log();
    world.server.show_list(None);
    world.server.lie(shown(move |user| user.tlog.clone_from(&before)));
    fetch(&alice, "bob").await.unwrap();
    world.clock.pass_hours(25);
    world.server.publish_log();
    // The witness cosigns no old head again.
    assert!(fetch(&alice, "bob").await.unwrap().unconfirmed_since.is_some());
}

#[tokio::test]
async fn a_user_who_resets_the_account_key_raises_no_alarm_before_the_log_has_the_new_key() {
    let scene = Logged::new().await;
    scene.world.server.approve_new_account_keys();
    scene.world.server.remove("bob", 1);
    let new = NewDevice::new(user_id("bob"), 2).with_new_account();
    let phone = logged(&scene.world, scene.world.create(SqliteKeyStore::in_memory().unwrap(), new));
    assert_eq!(phone.reset_account_key(5).await.unwrap(), None);
    phone.maintain().await.unwrap();
    assert_eq!(events(&phone), []);
    assert!(!is_refused(&scene.alice).await);
    scene.world.server.publish_log();
    phone.maintain().await.unwrap();
    assert!(!is_refused(&scene.alice).await);
    assert_eq!((events(&phone), events(&scene.alice)), (Vec::new(), Vec::new()));
}

#[tokio::test]
async fn an_expired_proof_verifies_known_contacts_only() {
    let scene = Logged::new().await;
    let carol = logged(&scene.world, scene.world.device("carol", 1));
    fetch(&scene.alice, "bob").await.unwrap();
    scene.world.clock.pass_days(2);
    for (client, is_known) in [(&scene.alice, true), (&carol, false)] {
        let fetched = fetch(client, "bob").await.unwrap();
        assert!(fetched.unconfirmed_since.is_some());
        assert_eq!(fetched.bundles[0].bundle.as_ref().unwrap().is_confirmed(), is_known);
    }
}

/// Bob's account key is new, so the servers still have a valid proof that he has none.
#[tokio::test]
async fn keys_that_the_log_has_contradicted_stay_refused_when_servers_go_back_to_an_old_proof() {
    let world = World::new();
    let elsewhere = World::new();
    let bob = world.keyless("bob", 1);
    bob.publish(9).await.unwrap();
    world.server.publish_log();
    let before = world.server.user("bob").tlog;
    bob.reset_account_key(1).await.unwrap();
    world.server.publish_log();
    User::new(&elsewhere, "bob").device(1).await;
    let lie = |proof: Option<Proof>| {
        world.server.lie(another_world("bob", elsewhere.server.clone()));
        world.server.lie(shown(move |user| user.tlog.clone_from(&proof)));
    };
    let alice = logged(&world, world.device("alice", 1));
    lie(before.clone());
    let session = first_message(&alice, "bob").await.session;
    let late = fetch(&alice, "bob").await.unwrap().bundles.remove(0).bundle.unwrap();
    assert!(session.peer.confirmed().is_some(), "Alice cannot know yet");

    world.server.be_honest();
    assert_eq!(list_refusal(fetch(&alice, "bob").await.unwrap_err()), AccountChanged);
    alice.initiate(late, b"hello", b"ad").unwrap_err();
    for proof in [before, None] {
        lie(proof);
        assert_eq!(list_refusal(fetch(&alice, "bob").await.unwrap_err()), AccountChanged);
        assert!(alice.core.store.trust(bob.user()).unwrap().is_disputed());
        assert_eq!(alice.session(session.id).unwrap().unwrap().peer.confirmed(), None);
        assert!(events(&alice).iter().any(TrustEvent::needs_decision));
    }
}

#[tokio::test]
async fn false_keys_in_the_log_are_noticed_from_the_first_publication_of_a_device_after_a_reset() {
    let Logged { world, .. } = Logged::new().await;
    world.server.forget("bob");
    world.server.publish_log();
    let bob = logged(&world, world.device("bob", 1));
    bob.publish(1).await.unwrap();
    world.server.publish_log();
    assert_eq!(events(&bob), [], "the old account is no lie");

    User::new(&world, "mallory").device(1).await;
    world.server.publish_log_as("bob");
    bob.add_device(world.device("bob", 2).listed()).await.unwrap();
    world.server.publish_log();
    bob.maintain().await.unwrap();
    assert_eq!(log_contradiction(&bob).listed, shown_list(&bob), "the log is right again");
}
