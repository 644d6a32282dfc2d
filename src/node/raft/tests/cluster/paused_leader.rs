//! A leader that is paused while another is elected, and then receives old replies.

use oncekey_types::LogIndex;

use super::{links::linked, *};

const PAUSED: NodeId = NodeId(1);

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_wakes_up_is_not_confirmed_by_replies_from_before_its_pause() {
    let (cluster, links) = linked(&[PAUSED]).await;
    let paused = &cluster.nodes[&PAUSED];
    let deadline = Instant::now() + DEADLINE;
    submit(paused, register()).await;
    let id = led_by(&cluster, PAUSED).await;
    // It commits an entry in its own term.
    assert_eq!(issued(&submit(paused, fetch_command(1)).await), 1);

    // The others get an entry, but their replies do not arrive.
    let logged = shard(paused, id).last_log;
    let link = |from: NodeId, to: NodeId| links[&from].to(&cluster.members[&to]);
    let others = [2, 3].map(NodeId);
    for other in others {
        link(PAUSED, other).inbound.send_replace(false);
    }
    let pause = async {
        cluster.wait("all have the entry", |node| shard(node, id).last_log > logged).await;
        for other in others {
            link(PAUSED, other).outbound.send_replace(false);
            link(other, PAUSED).outbound.send_replace(false);
            link(other, PAUSED).inbound.send_replace(false);
        }
        cluster
            .wait("another leads", |node| {
                let leader = shard(node, id).leader;
                node.status().node == PAUSED || leader.is_some_and(|leader| leader != PAUSED)
            })
            .await;
        assert_eq!(issued(&submit(&cluster.nodes[&others[0]], fetch_command(3)).await), 3);
        // First the read, then the old replies. The first of them commits the entry; the other
        // follower does not know that yet when its reply arrives.
        tokio::join!(keys_left(paused, deadline), async {
            for other in others {
                link(PAUSED, other).inbound.send_replace(true);
                cluster
                    .wait("the old reply arrives", |node| {
                        let seen = shard(node, id);
                        let has = |matched: &LogIndex| *matched > logged;
                        let heard = seen.followers.get(&other).is_some_and(has);
                        node.status().node != PAUSED || heard && seen.applied > logged
                    })
                    .await;
            }
            for other in others {
                link(PAUSED, other).outbound.send_replace(true);
                link(other, PAUSED).outbound.send_replace(true);
                link(other, PAUSED).inbound.send_replace(true);
            }
        })
    };
    let (second, (left, ())) = tokio::join!(submit(paused, fetch_command(2)), pause);
    assert_eq!(issued(&second), 2);
    assert_eq!(left, KEYS - 3, "three keys were handed out before it was asked");
}

/// The size of the pool according to `node`, which is asked again while it finds no quorum.
async fn keys_left(node: &Node, deadline: Instant) -> u32 {
    let query = summary(bob(), DeviceId(1));
    loop {
        match node.query(&query, deadline).await.map(|read| read.answer) {
            Ok(QueryResult::Summary(Some(status))) => return status.pools[0].count,
            Ok(answer) => panic!("no device: {answer:?}"),
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    }
}
