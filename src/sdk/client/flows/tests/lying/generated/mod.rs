//! Generated lies about Bob, judged by invariants.
//!
//! A lie starts from the truth or from the keys of somebody who poses as Bob, and then one field of
//! one answer gets a flaw. Each run gives every field every flaw, and draws the other circumstances
//! at random.

mod answers;
mod scene;

use std::collections::BTreeMap;

use self::{
    answers::{Field, Flaw, Kind},
    scene::Scene,
};
use oncekey_x3dh::keys::IdentityPublic;
use proptest::prelude::{ProptestConfig, Strategy as _, any, proptest};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::{Preset, keystore::SessionId};

type Alice = Client;

#[derive(Clone, Debug)]
struct Case {
    seed: u64,
    forgery: Option<Forgery>,
    flaw: Option<(Field, Flaw)>,
    /// The servers lie only the first time that they show Bob, which is beside or before a fetch.
    is_only_early: bool,
    is_first_contact: bool,
    is_followed_by_truth: bool,
    act: Act,
    preset: Preset,
    has_log: bool,
}

#[derive(Clone, Copy, Debug)]
struct Forgery {
    /// Whose keys are shown as Bob's.
    mallory: usize,
    extent: Extent,
}

/// Which answers are forged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Extent {
    Bundles,
    /// There is no proof then, because witnesses cosign no second log.
    All,
    AllButTheProof,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Act {
    Send,
    SendToMany,
    Receive,
}

impl Case {
    fn draw_all(fields: &[Field], rng: &mut StdRng) -> Vec<Self> {
        let mut cases = Vec::new();
        for field in fields {
            cases.extend(Flaw::ALL.map(|flaw| Self::draw(Some((field.clone(), flaw)), rng)));
            // Forgeries without a flaw are the lies that get furthest.
            cases.push(Self::draw(None, rng));
            if field.kind == Kind::User {
                // Here nothing else is wrong, so only the parser can refuse the answer.
                cases.push(Self {
                    forgery: None,
                    is_only_early: false,
                    is_first_contact: true,
                    act: Act::Receive,
                    has_log: field.pointer.starts_with("/tlog"),
                    ..Self::draw(Some((field.clone(), Flaw::Broken)), rng)
                });
            }
        }
        cases
    }

    fn draw(flaw: Option<(Field, Flaw)>, rng: &mut StdRng) -> Self {
        use Extent::{All, AllButTheProof, Bundles};
        let extent = [Bundles, All, All, AllButTheProof, AllButTheProof][rng.random_range(0..5)];
        let forgery = Forgery { mallory: rng.random_range(0..4), extent };
        Self {
            seed: rng.random(),
            forgery: (flaw.is_none() || rng.random_ratio(2, 3)).then_some(forgery),
            flaw,
            is_only_early: rng.random_ratio(1, 5),
            is_first_contact: rng.random_ratio(3, 4),
            is_followed_by_truth: rng.random(),
            act: [Act::Send, Act::SendToMany, Act::Receive, Act::Receive][rng.random_range(0..4)],
            preset: Preset::ALL[rng.random_range(0..3) / 2],
            has_log: rng.random_ratio(2, 3),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1))]

    #[test]
    #[ignore = "slow: tries every flaw in every field"]
    fn prop_no_generated_lie_passes_as_verified(seed in any::<u64>().no_shrink()) {
        let violations = play_all(seed);
        for (invariant, cases) in &violations {
            println!("{} cases break \"{invariant}\", first {:?}", cases.len(), cases[0]);
        }
        assert!(violations.is_empty(), "{:#?}", violations.keys());
    }
}

/// Plays the cases of `seed`. Returns each broken invariant with the cases that break it.
#[tokio::main(flavor = "current_thread")]
async fn play_all(seed: u64) -> BTreeMap<&'static str, Vec<Case>> {
    let scene = Scene::new().await;
    let mut violations = BTreeMap::<_, Vec<_>>::new();
    for case in Case::draw_all(&scene.carol.fields(), &mut StdRng::seed_from_u64(seed)) {
        for invariant in play(&scene, &case).await {
            violations.entry(invariant).or_default().push(case.clone());
        }
    }
    violations
}

/// Plays one case, and returns the invariants that it breaks.
async fn play(scene: &Scene, case: &Case) -> Vec<&'static str> {
    let alice = scene.alice(case).await;
    let mut run = Run { scene, case, alice, sessions: Vec::new(), broken: Vec::new() };
    if !case.is_first_contact {
        run.meet(&scene.bob).await;
        run.require("the truth is verified", run.verified() == [*scene.bob.identity()]);
    }
    let before = run.sessions.len();
    let is_malformed = scene.lie(case);
    run.meet(case.forgery.map_or(&scene.bob, |forgery| &scene.mallories[forgery.mallory].device))
        .await;
    run.check_lie();
    if !case.is_only_early && is_malformed.load(Ordering::Relaxed) {
        run.check_malformed_answer(before);
    }
    run.check_key_store().await;

    if case.is_followed_by_truth {
        scene.be_honest();
    }
    let _ = run.alice.refresh_device_list(scene.bob.user()).await;
    run.check_key_store().await;
    if case.is_followed_by_truth {
        run.check_truth().await;
    } else {
        run.check_lie();
    }
    scene.be_honest();
    run.broken.sort_unstable();
    run.broken.dedup();
    run.broken
}

struct Run<'a> {
    scene: &'a Scene,
    case: &'a Case,
    alice: Alice,
    /// All that Alice has under Bob's name.
    sessions: Vec<SessionId>,
    broken: Vec<&'static str>,
}

impl Run<'_> {
    /// Alice writes to Bob, or gets a message from `sender`.
    async fn meet(&mut self, sender: &TestClient) {
        let fetched = match self.case.act {
            Act::Send => fetch(&self.alice, "bob").await,
            Act::SendToMany => {
                let many =
                    self.alice.fetch_many(&[user_id("bob")], &FetchManyOptions::default()).await;
                many.and_then(|mut many| many.remove(0).outcome)
            }
            Act::Receive => {
                let message = first_message(sender, self.alice.user().as_str()).await.message;
                let received = self.alice.receive(&message, b"ad").await;
                if let Ok(received) = received {
                    self.sessions.push(new_session(received).id);
                }
                return;
            }
        };
        let bundles = fetched.into_iter().flat_map(|fetched| fetched.bundles);
        for bundle in bundles.filter_map(|device| device.bundle.ok()) {
            let outgoing = self.alice.initiate(bundle, b"hello", b"ad");
            if let Ok(outgoing) = outgoing {
                self.sessions.push(outgoing.session.id);
            }
        }
    }

    /// What holds while the servers lie.
    fn check_lie(&mut self) {
        let Case { is_first_contact, has_log, .. } = *self.case;
        let is_verified = self.verified().iter().any(|key| self.is_false(key));
        let is_used = self.case.act != Act::Receive && self.has_false_session();
        if !is_first_contact {
            self.require("a pinned list keeps false keys out", !is_verified && !is_used);
        }
        if has_log {
            let has_proof =
                self.case.forgery.is_some_and(|forgery| forgery.extent == Extent::AllButTheProof);
            let invariant = if has_proof {
                "keys that the log contradicts are not verified"
            } else {
                "false keys are not verified when the proof is withheld"
            };
            self.require(invariant, !is_verified);
            let is_strict = self.case.preset == Preset::SecurityFirst;
            self.require("security-first writes to no false key", !(is_strict && is_used));
        }
    }

    /// What holds after Alice has read a malformed answer. The sessions from index `new` on were
    /// started meanwhile.
    fn check_malformed_answer(&mut self, new: usize) {
        let is_trusted = |session: &Session| self.case.act != Act::Receive || is_confirmed(session);
        let is_any_trusted = self.stored_sessions()[new..].iter().any(is_trusted);
        self.require("nothing comes of a malformed answer", !is_any_trusted);
    }

    /// What holds at all times.
    async fn check_key_store(&mut self) {
        let pinned = self.alice.core.store.pinned_device_list(self.scene.bob.user()).unwrap();
        let Some(list) = pinned else {
            return self.require("nothing is verified without a list", self.verified().is_empty());
        };
        let mut unlisted = self.stored_sessions();
        unlisted
            .retain(|session| !list.list().lists(session.peer.claimed(), &session.peer_identity));
        let has_ended = |session: &Session| session.keys.is_none() && !is_confirmed(session);
        self.require("every session off the pinned list has ended", unlisted.iter().all(has_ended));
        if self.has_false_session() {
            let is_same = self.is_safety_number_same().await;
            self.require("safety numbers differ while a false session is in use", !is_same);
        }
    }

    /// What holds when the servers are honest again.
    async fn check_truth(&mut self) {
        if self.has_false_session() {
            self.require("the truth raises a trust event", !events(&self.alice).is_empty());
        }

        // The question may be about the false key or the true one, so the two compare numbers.
        if events(&self.alice).iter().any(TrustEvent::needs_decision) {
            let bob = &self.scene.bob;
            bob.refresh_device_list(self.alice.user()).await.unwrap();
            let his = bob.safety_number(self.alice.user()).unwrap().current.to_string();
            let is_verified = self.alice.mark_verified(bob.user(), &his).unwrap();
            self.require("Bob's safety number ends the question", is_verified);
        }
        self.check_key_store().await;
        self.meet(&self.scene.bob).await;
        let verified = self.verified();
        let is_bob = verified.iter().all(|key| key == self.scene.bob.identity());
        self.require("after the answers, Bob alone is verified", is_bob && !verified.is_empty());
        self.require("after the answers, no false session is left", !self.has_false_session());
    }

    fn require(&mut self, invariant: &'static str, holds: bool) {
        if !holds {
            self.broken.push(invariant);
        }
    }

    fn stored_sessions(&self) -> Vec<Session> {
        self.sessions.iter().map(|id| self.alice.session(*id).unwrap().unwrap()).collect()
    }

    /// The identity keys of the sessions that Alice would show under Bob's name.
    fn verified(&self) -> Vec<IdentityPublic> {
        self.stored_sessions()
            .into_iter()
            .filter(is_confirmed)
            .map(|session| session.peer_identity)
            .collect()
    }

    fn is_false(&self, key: &IdentityPublic) -> bool {
        self.scene.mallories.iter().any(|mallory| mallory.device.identity() == key)
    }

    fn has_false_session(&self) -> bool {
        self.stored_sessions()
            .iter()
            .any(|session| session.keys.is_some() && self.is_false(&session.peer_identity))
    }

    async fn is_safety_number_same(&self) -> bool {
        let alice = &self.alice;
        let bob = &self.scene.bob;
        bob.refresh_device_list(alice.user()).await.unwrap();
        match (alice.safety_number(bob.user()), bob.safety_number(alice.user())) {
            (Ok(hers), Ok(his)) => {
                hers.current.to_string() == his.current.to_string()
                    || hers.current.matches_code(&his.current.to_code()) == Ok(true)
            }
            _ => false,
        }
    }
}

fn is_confirmed(session: &Session) -> bool {
    session.peer.confirmed().is_some()
}
