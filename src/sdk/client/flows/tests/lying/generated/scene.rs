//! Bob, those who pose as him, and servers that can lie about him. All cases share them; each has
//! its own Alice.

use std::sync::atomic::AtomicBool;

use oncekey_api::user::User as Shown;
use oncekey_tlog::{ProofError, TlogPolicy};
use oncekey_trust::protocol::PinnedDeviceList;
use oncekey_types::{DeviceId, UnixSeconds};
use rand::{SeedableRng as _, rngs::StdRng};
use serde_json::Value;

use super::{answers::Answers, *};

/// Somebody with keys under Bob's name, and the answers of a server on which she has published
/// them.
pub(super) struct Mallory {
    pub(super) device: TestClient,
    answers: Answers,
}

pub(super) struct Scene {
    pub(super) world: World,
    pub(super) bob: TestClient,
    pub(super) mallories: Vec<Mallory>,
    /// From before Bob removed his second device. Its proof has not expired.
    stale: Answers,
    pub(super) carol: Answers,
    /// The servers as Alice sees them. Everybody else gets the truth.
    servers: FakeServer,
}

impl Scene {
    pub(super) async fn new() -> Self {
        let world = World::new();
        let bob = world.published("bob", 1).await;
        let laptop = world.published("bob", 2).await;
        bob.add_device(laptop.listed()).await.unwrap();
        User::new(&world, "carol").device(1).await;
        world.server.publish_log();
        let stale = Answers::record(&world.server, "bob");
        bob.remove_device(DeviceId(2)).await.unwrap();
        laptop.remove().await.unwrap();
        world.server.publish_log();

        let mut mallories = Vec::new();
        // Her device id, and how many lists she has signed: none, fewer than Bob, or more.
        for (number, lists) in [(1, 0), (7, 0), (1, 1), (7, 4)] {
            mallories.push(Mallory::new(&world, number, lists).await);
        }
        let servers = world.server.node();
        Self {
            carol: Answers::record(&world.server, "carol"),
            world,
            bob,
            mallories,
            stale,
            servers,
        }
    }

    /// A registered device of a new user, to which the servers can lie.
    pub(super) async fn alice(&self, case: &Case) -> Alice {
        let name = format!("alice-{}", case.seed);
        let new = NewDevice::new(user_id(&name), 1).with_new_account();
        let alice = self.world.create(SqliteKeyStore::in_memory().unwrap(), new);
        alice.publish(if case.act == Act::Receive { 3 } else { 0 }).await.unwrap();
        self.bob.replenish(5).await.unwrap();
        let config = Config {
            tlog_policy: case.has_log.then(|| self.world.server.tlog_policy()),
            clock: self.world.config().clock,
            pool: PoolPlan { watermark: 0, batch: 1, target: 1, covers_s: 0 },
            ..case.preset.config()
        };
        alice.with_config(config).with_transport(self.servers.clone())
    }

    /// Makes the servers lie. The flag is set when they show a malformed list or proof.
    pub(super) fn lie(&self, case: &Case) -> Arc<AtomicBool> {
        let is_malformed = Arc::new(AtomicBool::new(false));
        let forged = case.forgery.map(|forgery| self.mallories[forgery.mallory].answers.clone());
        let liar = Liar {
            case: case.clone(),
            forged,
            stale: self.stale.clone(),
            carol: self.carol.clone(),
            log: case.has_log.then(|| self.world.server.tlog_policy()),
            now: self.world.clock.now().to_seconds(),
            is_malformed: Arc::clone(&is_malformed),
        };

        let mut has_shown = false;
        self.servers.lie(Box::new(move |call, reply| {
            let (kind, pointer) = match call.path.as_str() {
                "/v1/users/bob" => (Kind::User, ""),
                "/v1/users/bob/bundles" => (Kind::Bundles, ""),
                "/v1/bundles" => (Kind::Bundles, "/results/0/fetched"),
                _ => return,
            };
            if kind == Kind::User
                && std::mem::replace(&mut has_shown, true)
                && liar.case.is_only_early
            {
                return;
            }
            reply.change(&mut |body: &mut Value| {
                liar.falsify(kind, body.pointer_mut(pointer).unwrap());
            });
        }));
        is_malformed
    }

    pub(super) fn be_honest(&self) {
        self.servers.be_honest();
    }
}

impl Mallory {
    async fn new(world: &World, number: u32, lists: u32) -> Self {
        let elsewhere = World::new();
        let device = match lists {
            0 => {
                let device = elsewhere.keyless("bob", number);
                device.publish(9).await.unwrap();
                device
            }
            _ => User::new(&elsewhere, "bob").device(number).await,
        };
        for more in 1..lists {
            device.add_device(elsewhere.device("bob", 10 + more).listed()).await.unwrap();
        }
        let answers = Answers::record(&elsewhere.server, "bob");
        Self { device: device.with_transport(world.server.clone()), answers }
    }
}

#[derive(Clone)]
struct Liar {
    case: Case,
    forged: Option<Answers>,
    stale: Answers,
    carol: Answers,
    log: Option<TlogPolicy>,
    now: UnixSeconds,
    is_malformed: Arc<AtomicBool>,
}

impl Liar {
    /// Turns a true answer into the lie.
    fn falsify(&self, kind: Kind, answer: &mut Value) {
        if let Some(forgery) = self.case.forgery
            && let Some(forged) = &self.forged
            && (kind == Kind::Bundles || forgery.extent != Extent::Bundles)
        {
            let truth = std::mem::replace(answer, forged.of(kind).clone());
            if kind == Kind::User && forgery.extent == Extent::AllButTheProof {
                answer["tlog"] = truth["tlog"].clone();
            }
        }
        if let Some((field, flaw)) = self.case.flaw.as_ref().filter(|(field, _)| field.kind == kind)
        {
            match flaw {
                Flaw::Missing => field.remove(answer),
                Flaw::Broken => field.damage(answer, &mut StdRng::seed_from_u64(self.case.seed)),
                Flaw::Stale => field.copy(answer, &self.stale),
                Flaw::OfAnotherUser => field.copy(answer, &self.carol),
            }
        }
        if kind == Kind::User && self.is_malformed(answer) {
            self.is_malformed.store(true, Ordering::Relaxed);
        }
    }

    /// Whether no honest server could give this answer, whatever its state.
    fn is_malformed(&self, answer: &Value) -> bool {
        let bob = user_id("bob");
        let Ok(shown) = serde_json::from_value::<Shown>(answer.clone()) else { return true };
        let list = shown.device_list.map(|list| PinnedDeviceList::from_wire(&list, &bob));
        let proof = shown.tlog.zip(self.log.as_ref());
        let proof = proof.map(|(proof, log)| proof.verify(&bob, log, self.now));
        shown.user != bob
            || matches!(list, Some(Err(_)))
            || matches!(proof, Some(Err(ProofError::Invalid(_) | ProofError::Note(_))))
    }
}
