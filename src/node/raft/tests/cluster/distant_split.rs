//! What a split costs across [continents](super::distance): how much of the bandwidth it uses, and
//! how long fetches wait.

use oncekey_state_machine::codec;
use oncekey_types::{Split, UserHash};
use tokio::{task::JoinSet, time::sleep};

use super::{distance::Continents, large::register_large, *};

const MEGABYTE: u32 = 1_000_000;
/// The default of `http.fetch_timeout_ms`.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Twice what a fetch through the farthest node takes on idle links.
const STAYING_MAX: Duration = Duration::from_millis(480);
const FETCH_EVERY: Duration = Duration::from_millis(70);
const TARGET: ShardId = ShardId(1);

/// A cluster with one shard, whose users are about to move.
struct Scene {
    cluster: Cluster,
    /// In the order in which they move.
    moving: Vec<UserId>,
    staying: UserId,
    bytes: usize,
    bandwidth: u32,
}

#[derive(Debug)]
struct Figures {
    /// The percentage of one link's bandwidth that the users' bytes take. The first rounds are
    /// small, and count too.
    utilization: u128,
    /// The longest fetch for a user who moves, and for one who stays.
    longest_moving: Duration,
    longest_staying: Duration,
}

impl Scene {
    async fn new(megabytes: u32, bandwidth: u32) -> Self {
        let (cluster, continents) = Continents::start().await;
        led_by(&cluster, NodeId(1)).await;
        let range = Split::creating(TARGET).unwrap().range;
        let users = || (0..).map(|number| UserId::new(format!("user-{number}")).unwrap());
        let moves = |user: &UserId| range.contains(UserHash::of(user));
        let staying = users().find(|user| !moves(user)).unwrap();
        let node = &cluster.nodes[&NodeId(1)];
        submit(node, registration(&staying)).await;
        let user_bytes = codec::size(&registration(&staying));
        let count = (megabytes * MEGABYTE) as usize / user_bytes;
        let mut moving: Vec<_> = users().filter(moves).take(count).collect();
        moving.sort_by_key(|user| UserHash::of(user).0);
        for users in moving.chunks(100) {
            join_all(users.iter().map(|user| submit(node, registration(user)))).await;
        }
        continents.limit_bandwidth(bandwidth);
        Self { cluster, moving, staying, bytes: count * user_bytes, bandwidth }
    }

    fn node(&self, number: u32) -> &Node {
        &self.cluster.nodes[&NodeId(u64::from(number % 3 + 1))]
    }

    /// The number of users whom the source has released.
    fn released(&self) -> usize {
        let replicas = self.cluster.nodes.values().flat_map(|node| node.report().shards);
        let sources = replicas.filter(|replica| replica.shard == ShardId::FIRST);
        let end = sources.map(|replica| replica.owned.start).max().unwrap();
        self.moving.partition_point(|user| u64::from(UserHash::of(user).0) < end)
    }

    /// Returns how long a fetch for `user` takes.
    fn fetch(&self, user: &UserId, request: u32) -> impl Future<Output = Duration> + use<> {
        let node = self.node(request).clone();
        let fetch = Fetch { user: user.clone(), ..fetch(request) };
        async move {
            let began = Instant::now();
            let outcome = submit(&node, Command::Fetch(fetch)).await;
            assert!(matches!(outcome, Outcome::Fetched(_)), "{outcome:?}");
            began.elapsed()
        }
    }

    /// Splits the shard, while all nodes fetch for the user who stays and for the one who is
    /// released next.
    async fn split(&self) -> Figures {
        change_membership(self.node(0), MembershipChange::Split { shards: Some(2) }).await.unwrap();
        while self.released() == 0 {
            sleep(FETCH_EVERY).await;
        }
        let began = Instant::now();
        let mut moving = JoinSet::new();
        let mut staying = JoinSet::new();
        for request in (0..).step_by(2).take_while(|_| self.node(0).split_status().is_some()) {
            let next = self.released().min(self.moving.len() - 1);
            moving.spawn(self.fetch(&self.moving[next], request));
            staying.spawn(self.fetch(&self.staying, request + 1));
            sleep(FETCH_EVERY).await;
        }
        let needed = Duration::from_secs(self.bytes as u64) / self.bandwidth;
        Figures {
            utilization: 100 * needed.as_millis() / began.elapsed().as_millis(),
            longest_moving: moving.join_all().await.into_iter().max().unwrap(),
            longest_staying: staying.join_all().await.into_iter().max().unwrap(),
        }
    }
}

/// About as many bytes as a device with post-quantum keys has.
fn registration(user: &UserId) -> Command {
    PublishKeys { user: user.clone(), ..register_large(1, 16) }.into()
}

#[tokio::test(start_paused = true)]
async fn a_split_is_limited_by_bandwidth_and_not_by_round_trips() {
    let figures = Scene::new(40, 10 * MEGABYTE).await.split().await;
    assert!(figures.utilization >= 30, "{figures:?}");
    assert!(figures.longest_staying < STAYING_MAX, "{figures:?}");
    assert!(figures.longest_moving < FETCH_TIMEOUT, "{figures:?}");
}

#[tokio::test(start_paused = true)]
async fn a_split_leaves_a_slow_link_to_the_fetches_of_other_users() {
    let figures = Scene::new(3, MEGABYTE / 2).await.split().await;
    println!("{figures:?}");
    assert!(figures.longest_staying < STAYING_MAX, "{figures:?}");
    assert!(figures.longest_moving < FETCH_TIMEOUT, "{figures:?}");
}
