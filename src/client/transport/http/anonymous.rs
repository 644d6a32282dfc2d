//! The connections of calls with an access key.
//!
//! A node sees which requests share a connection or a TLS session. One identified request would identify all others on
//! its connection, and two access keys on one connection would show that their users have a contact in common. So each
//! key has its own connections, which never resume a TLS session.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use oncekey_types::{AccessKey, limits::IDLE_ACCESS_KEYS_MAX};
use parking_lot::Mutex;

use super::{Connector, pool::ConnectionPool};

/// Long enough for the calls of one first message. A connection that stayed open would link later ones to them.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct AnonymousPools {
    connector: Connector,
    /// The most recently used pool is at the back.
    pools: Mutex<VecDeque<(AccessKey, Arc<ConnectionPool>)>>,
}

impl AnonymousPools {
    pub(super) fn new(connector: &Connector) -> Self {
        Self { connector: connector.anonymous(), pools: Mutex::default() }
    }

    /// The connections for `key`. If there are too many pools, the least recently used one is dropped, and its
    /// connections close when their calls end.
    pub(super) fn of(&self, key: &AccessKey) -> Arc<ConnectionPool> {
        let mut pools = self.pools.lock();
        let known = pools.iter().position(|(other, _)| other == key);
        let pool = match known.and_then(|index| pools.remove(index)) {
            Some((_, pool)) => pool,
            None => Arc::new(ConnectionPool::keeping(self.connector.clone(), 1, IDLE_TIMEOUT)),
        };
        pools.push_back((*key, Arc::clone(&pool)));
        if pools.len() > IDLE_ACCESS_KEYS_MAX {
            pools.pop_front();
        }
        pool
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use http_body_util::Full;
    use hyper::{HeaderMap, Request, Response, server::conn::http1, service::service_fn};
    use hyper_util::rt::TokioIo;
    use oncekey_api::{header, path};
    use oncekey_types::{CallerId, UserId};
    use tokio::{io::duplex, task::JoinHandle, time::sleep};

    use super::*;
    use crate::{
        protocol::Method,
        transport::{
            Call, Credentials,
            http::{Dial, Dialing, HttpConfig, HttpTransport, NodeConnection},
        },
    };

    /// A node that notes the headers of the requests on each connection.
    #[derive(Default)]
    struct Node(Mutex<Vec<Connection>>);

    #[derive(Clone, Copy, PartialEq, Debug)]
    enum ConnectionKind {
        Identified,
        Anonymous,
    }

    struct Connection {
        kind: ConnectionKind,
        requests: Arc<Mutex<Vec<HeaderMap>>>,
        served: JoinHandle<hyper::Result<()>>,
    }

    impl Node {
        fn accept(&self, kind: ConnectionKind) -> Dialing {
            let requests = Arc::<Mutex<Vec<_>>>::default();
            let (here, there) = duplex(1024);
            let noted = Arc::clone(&requests);
            let service = service_fn(move |request: Request<_>| {
                noted.lock().push(request.headers().clone());
                async { Ok::<_, Infallible>(Response::new(Full::<Bytes>::default())) }
            });
            let served =
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(there), service));
            self.0.lock().push(Connection { kind, requests, served });
            Box::pin(async { Ok(Box::new(here) as Box<dyn NodeConnection>) })
        }

        fn open(&self) -> usize {
            self.0.lock().iter().filter(|connection| !connection.served.is_finished()).count()
        }
    }

    impl Dial for Node {
        fn dial(&self, _: &str) -> Dialing {
            self.accept(ConnectionKind::Identified)
        }

        fn dial_anonymous(&self, _: &str) -> Dialing {
            self.accept(ConnectionKind::Anonymous)
        }
    }

    fn connect() -> (Arc<Node>, HttpTransport) {
        let config =
            HttpConfig::new(vec!["node:80".parse().unwrap()], CallerId::new("alice").unwrap());
        let node = Arc::<Node>::default();
        (Arc::clone(&node), HttpTransport::with_dial(config.unwrap(), node))
    }

    /// Reads a user with the access key of this `number`, or as an identified caller. Returns when all other tasks are
    /// idle.
    async fn read(transport: &HttpTransport, number: Option<u8>) {
        let user = UserId::new("bob").unwrap();
        let key = number.map(|number| AccessKey::from_bytes([number; 16]));
        let credentials = key.map_or(Credentials::Token, Credentials::AccessKey);
        let call = Call::new(Method::Get, path::user(&user), Bytes::new(), &user, credentials);
        transport.call::<()>(&call).await.unwrap();
        sleep(Duration::from_millis(1)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn each_access_key_has_its_own_connection_and_sends_nothing_else() {
        let (node, transport) = connect();
        for number in [None, Some(1), Some(2), None, Some(1), Some(2)] {
            read(&transport, number).await;
        }
        let connections = node.0.lock();
        assert_eq!(
            Vec::from_iter(connections.iter().map(|connection| connection.kind)),
            [ConnectionKind::Identified, ConnectionKind::Anonymous, ConnectionKind::Anonymous]
        );
        for Connection { kind, requests, .. } in connections.iter() {
            let [first, second] = &requests.lock()[..] else { panic!("not two requests") };
            let sender = match kind {
                ConnectionKind::Identified => header::CALLER,
                ConnectionKind::Anonymous => header::ACCESS_KEY,
            };
            assert_eq!(Vec::from_iter(first.keys()), [sender, "host"]);
            assert_eq!(first, second);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_last_keys_keep_their_connections() {
        let (node, transport) = connect();
        for number in 0..100 {
            read(&transport, Some(number)).await;
        }
        assert_eq!(node.open(), IDLE_ACCESS_KEYS_MAX);
    }
}
