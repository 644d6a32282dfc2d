//! Records every byte between messengers and a cluster, and the cluster's disks, during a week of
//! conversations.
//!
//! Four users meet by contact code. A fifth has no code, and makes an identified lookup: every
//! search must find that pair, which proves that it can find one, and no other.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, ensure};
use oncekey_admin::issuer::Claims;
use oncekey_api::header;
use oncekey_client::{
    Address, Config, Envelope, Item, Messenger, StoreKey, StoreSecret,
    http::{self, HttpTransport, Token},
};
use oncekey_harness::Cluster;
use oncekey_local::wait::{self, Seen};
use oncekey_testnet::{BUFFER_BYTES, Link, Verdict, dial};
use oncekey_types::{NodeId, TimestampMs};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::{io::DuplexStream, net::TcpStream};

use crate::support::{LIMIT, shim};

const USERS: [&str; 5] = ["alice-adams", "bob-brown", "carol-clark", "dave-davis", "sam-outsider"];
const ALICE: usize = 0;
const BOB: usize = 1;
const CAROL: usize = 2;
const DAVE: usize = 3;
const OUTSIDER: usize = 4;
/// In a Raft entry, the user and the caller of a fetch are within this many bytes.
const CALLER_WITHIN: usize = 48;

type Pairs = BTreeSet<[&'static str; 2]>;

/// Connects to nodes, and keeps the bytes of each connection.
#[derive(Default)]
struct Wiretap(Mutex<Vec<Arc<Mutex<Vec<u8>>>>>);

impl Wiretap {
    async fn connect(self: Arc<Self>, address: String) -> std::io::Result<DuplexStream> {
        let (client, link) = Link::to(TcpStream::connect(address).await?, BUFFER_BYTES);
        let tape = Arc::<Mutex<Vec<u8>>>::default();
        for pipe in [link.outbound, link.inbound] {
            let tape = Arc::clone(&tape);
            tokio::spawn(pipe.carry(1 << 16, async move |packet| {
                tape.lock().extend_from_slice(&packet);
                Verdict::Deliver
            }));
        }
        self.0.lock().push(tape);
        Ok(client)
    }
}

struct Week {
    cluster: Cluster,
    dir: tempfile::TempDir,
    hours: Arc<AtomicU64>,
    wiretap: Arc<Wiretap>,
    tokens: Vec<String>,
    devices: Vec<Messenger>,
    envelopes: Vec<Envelope>,
    messages_read: usize,
}

impl Week {
    async fn begin() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let (shim, ahead) = (shim::compile("ahead", dir.path())?, dir.path().join("ahead"));
        let mut builder = oncekey_harness::builder().authenticated();
        for node in [1, 2, 3].map(NodeId) {
            builder = builder.variable(node, "LD_PRELOAD", shim.to_string_lossy());
            builder = builder.variable(node, "ONCEKEY_TEST_AHEAD", ahead.to_string_lossy());
        }
        // The test lives through a week in seconds, and the rate limits follow the monotonic clock.
        let cluster = builder
            .set("http.address_units_per_s", 0)
            .set("http.caller_units_per_s", 0)
            .start()
            .await?;
        let issuer = cluster.issuer().context("no issuer")?;
        let lifetime = Duration::from_secs(10 * 24 * 3600);
        let tokens =
            USERS.map(|user| issuer.token(&Claims { lifetime, ..Claims::new(user) })).into();
        let (hours, wiretap) = (Arc::default(), Arc::default());
        Ok(Self {
            cluster,
            dir,
            hours,
            wiretap,
            tokens,
            devices: Vec::new(),
            envelopes: Vec::new(),
            messages_read: 0,
        })
    }

    async fn install(&mut self, user: usize, device: u32) -> Result<()> {
        let endpoints =
            self.cluster.endpoints().iter().map(|url| url.parse()).collect::<Result<_, _>>()?;
        let token = Arc::new(self.tokens[user].parse::<Token>()?);
        let http = http::HttpConfig::new(endpoints, USERS[user].parse()?)?.with_tokens(token);
        let wiretap = Arc::clone(&self.wiretap);
        let nodes = HttpTransport::with_dial(http, dial(move |node| wiretap.clone().connect(node)));
        let hours = Arc::clone(&self.hours);
        let clock = Box::new(move || hours_from_now(hours.load(Ordering::Relaxed)));
        let address: Address = format!("{}/{device}", USERS[user]).parse()?;
        let (folder, unlock) =
            (self.dir.path().join(address.to_string()), StoreSecret::Key(StoreKey::generate()));
        let token_fallback = user != DAVE;
        let config = Config { clock, token_fallback, one_time_kem_prekeys: 4, ..Config::default() };
        self.devices.push(Messenger::open(folder, unlock, nodes, address, config).await?);
        Ok(())
    }

    /// Moves all clocks, and waits until every node uses the new time.
    ///
    /// A node checks signatures against the median of the clocks in the nodes' last reports. So it
    /// keeps the old time until new reports arrive.
    async fn move_clocks(&self, hours: u64) -> Result<()> {
        let hours = self.hours.fetch_add(hours, Ordering::Relaxed) + hours;
        let new_time = hours_from_now(hours);
        fs::File::create(self.dir.path().join("next"))?.set_len(hours)?;
        fs::rename(self.dir.path().join("next"), self.dir.path().join("ahead"))?;
        for node in self.cluster.nodes() {
            wait::until(LIMIT, &format!("node {node} to use the new time"), async || {
                let states = self.cluster.status(node).await?.nodes;
                let outdated = states.iter().find(|state| {
                    state.report.as_ref().is_none_or(|report| report.clock_ms < new_time.0)
                });
                Ok(Seen::when(outdated.is_none(), || format!("{outdated:?}")))
            })
            .await?;
        }
        Ok(())
    }

    /// Moves all clocks, and lets every device sync and carry its envelopes.
    async fn pass(&mut self, hours: u64) -> Result<()> {
        self.move_clocks(hours).await?;
        for device in &self.devices {
            // A leader that has detected clock skew may still be transferring its leadership.
            let synced = async || match device.sync().await {
                Err(error) if error.is_retryable() => Ok(Seen::not_yet(error.to_string())),
                result => Ok(Seen::Done(result?)),
            };
            wait::until(LIMIT, "a sync", synced).await?;
        }
        self.carry().await
    }

    /// Carries envelopes and reads inboxes until nothing is left to do.
    async fn carry(&mut self) -> Result<()> {
        let mut carried = usize::MAX;
        while carried != self.envelopes.len() {
            carried = self.envelopes.len();
            for from in &self.devices {
                for envelope in from.outbox().await? {
                    if let Some(to) =
                        self.devices.iter().find(|device| *device.address() == envelope.to)
                    {
                        to.receive(&envelope.bytes).await?;
                    }
                    from.mark_sent(&envelope).await?;
                    self.envelopes.push(envelope);
                }
                for item in from.inbox().await? {
                    ensure!(!matches!(item, Item::Unreadable(_) | Item::Undelivered(_)), "{item}");
                    self.messages_read += usize::from(matches!(item, Item::Message(_)));
                    from.acknowledge(&item).await?;
                }
            }
        }
        Ok(())
    }

    /// The users whose names or tokens are on one connection that identifies its sender. An
    /// anonymous connection may name several recipients.
    fn pairs_on_the_wire(&self) -> Pairs {
        let mut pairs = Pairs::new();
        for tape in self.wiretap.0.lock().iter() {
            let tape = tape.lock();
            let tape = String::from_utf8_lossy(&tape);
            let identifying = ["authorization", header::CALLER, header::SIGNATURE_INPUT];
            if !identifying.iter().any(|name| tape.contains(&format!("\r\n{name}: "))) {
                continue;
            }

            let named = USERS
                .iter()
                .zip(&self.tokens)
                .filter(|(user, token)| tape.contains(*user) || tape.contains(*token));
            let named = Vec::from_iter(named.map(|(user, _)| *user));
            pairs.extend(all_pairs().filter(|pair| pair.iter().all(|user| named.contains(user))));
        }
        pairs
    }

    /// The users who stand side by side in a file of a node, and those of whom one has a rate limit
    /// for the other.
    fn pairs_on_the_disks(&self) -> Result<[Pairs; 2]> {
        let mut tags = HashMap::new();
        for pair @ [one, two] in all_pairs() {
            tags.extend([(caller_tag(one, two), pair), (caller_tag(two, one), pair)]);
        }
        // Most bytes begin neither a name nor a tag, and a debug build must pass them quickly.
        let mut is_start = vec![false; 1 << 16];
        let start = |bytes: &[u8]| usize::from(bytes[0]) << 8 | usize::from(bytes[1]);
        tags.keys()
            .map(|tag| &tag[..])
            .chain(USERS.map(str::as_bytes))
            .for_each(|needle| is_start[start(needle)] = true);

        let mut found = [Pairs::new(), Pairs::new()];
        for node in self.cluster.nodes() {
            let bytes = contents(&self.cluster.node_dir(node))?;
            for window in bytes.windows(CALLER_WITHIN).filter(|window| is_start[start(window)]) {
                let is_named = |user: &&str| has(window, user) && !has_key_of(window, user);
                found[0].extend(all_pairs().filter(|pair| pair.iter().all(is_named)));
                found[1].extend(tags.get(&window[..6]));
            }
        }
        Ok(found)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_and_no_disk_names_both_users_of_a_conversation_that_began_by_code() -> Result<()>
{
    let mut week = Week::begin().await?;
    for user in [ALICE, BOB, CAROL, DAVE, OUTSIDER] {
        week.install(user, 1).await?;
    }
    week.pass(0).await?;
    let mut talks = vec![(ALICE, BOB), (CAROL, BOB), (DAVE, ALICE), (CAROL, DAVE)];
    for (guest, host) in talks.iter().copied() {
        let code = week.devices[host].contact_code().await?;
        week.devices[guest].add_contact(USERS[host], &code).await?;
    }
    talks.push((OUTSIDER, BOB));
    let paired: Address = format!("{}/2", USERS[BOB]).parse()?;
    let (mut beside, mut limited, mut written) = (Pairs::new(), Pairs::new(), 0);
    for day in 0..8 {
        match day {
            2 => {
                week.install(BOB, 2).await?;
                week.devices[BOB].add_device(&week.devices[5].pairing_code().await?).await?;
            }
            3 => {
                week.devices[ALICE].rotate_access_key().await?;
                // A contact who syncs before the new key has arrived falls back to the token.
                week.carry().await?;
            }
            4 => drop(week.devices[DAVE].end_sessions(USERS[CAROL]).await?),
            6 => {
                week.devices.pop();
                week.devices[BOB].remove_device(2).await?;
            }
            _ => {}
        }
        week.pass(12).await?;
        for (guest, host) in talks.iter().copied() {
            let (from, to) = if day % 2 == 0 { (guest, host) } else { (host, guest) };
            let device = week.devices.get(5).filter(|_| from == BOB).unwrap_or(&week.devices[from]);
            let unsent = device.send(&format!("{day}-{to}"), &[USERS[to]], "hello").await?;
            ensure!(unsent.is_empty(), "day {day}: {unsent:?}");
            written += 1 + usize::from(host == BOB && week.devices.len() == 6);
        }
        week.pass(12).await?;
        // A node that stops writes its memtables to the disk.
        let is_stopped = day == 0 || day == 7;
        if is_stopped {
            week.cluster.stop_all().await?;
        }
        let [one, two] = week.pairs_on_the_disks()?;
        if is_stopped {
            week.cluster.start_all().await?;
        }
        beside.extend(one);
        limited.extend(two);
    }
    ensure!(
        week.messages_read == written,
        "{} of {written} messages were read",
        week.messages_read
    );

    let identified = Pairs::from([[USERS[BOB], USERS[OUTSIDER]]]);
    let found =
        BTreeMap::from([("wire", week.pairs_on_the_wire()), ("log", beside), ("limits", limited)]);
    ensure!(found.values().all(|pairs| *pairs == identified), "{found:#?}");

    // One envelope brings Bob's contacts to his new device, and grows with their number.
    let size = week.envelopes[0].bytes.len();
    let others = week.envelopes.iter().filter(|envelope| envelope.bytes.len() != size);
    let others: Vec<_> = others.map(|envelope| &envelope.to).collect();
    ensure!(others == [&paired], "the envelopes for {others:?} differ in size");

    for Envelope { bytes, .. } in &week.envelopes {
        ensure!(!USERS.iter().any(|user| has(bytes, user)), "an envelope has a name");
    }
    week.cluster.finish().await
}

fn hours_from_now(hours: u64) -> TimestampMs {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    TimestampMs(0).plus(now + Duration::from_secs(hours * 3600))
}

fn all_pairs() -> impl Iterator<Item = [&'static str; 2]> {
    USERS
        .into_iter()
        .enumerate()
        .flat_map(|(at, one)| USERS[at + 1..].iter().map(move |two| [one, *two]))
}

fn has(bytes: &[u8], user: &str) -> bool {
    bytes.windows(user.len()).any(|window| window == user.as_bytes())
}

/// Whether the key of a record of `user` begins in `bytes`. Tables are sorted by the hashes of
/// users, so the name before such a key has nothing to do with it. A table omits the first bytes if
/// the previous key has them, too.
fn has_key_of(bytes: &[u8], user: &str) -> bool {
    let end_of_hash = &Sha256::digest(user)[2..4];
    bytes.windows(end_of_hash.len()).any(|window| window == end_of_hash)
}

/// The hash with which the names of all token buckets of `caller` for the devices of `user` begin.
fn caller_tag(user: &str, caller: &str) -> [u8; 6] {
    let mut hash = Sha256::new();
    for part in ["Oncekey v1 caller", user, caller] {
        hash.update(u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
        hash.update(part);
    }
    let hash = hash.finalize();
    std::array::from_fn(|at| hash[at])
}

/// All files in a folder and below, with long runs of zeros left out.
fn contents(folder: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        // The engine may have deleted a file meanwhile.
        let file =
            if path.is_dir() { contents(&path)? } else { fs::read(path).unwrap_or_default() };
        file.chunks(4096)
            .filter(|block| **block != [0; 4096])
            .for_each(|block| bytes.extend_from_slice(block));
        bytes.extend([0; CALLER_WITHIN]);
    }
    Ok(bytes)
}
