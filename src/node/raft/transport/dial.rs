//! Connects to other nodes, directly or through [relays](routes), which are members that pass the
//! bytes on.
//!
//! A [`Link`] to a member consists of three connections, one for each traffic [`Class`]. Each
//! connection is first secured, and then begins with a *greeting* ([`Hello`]), in which this node
//! says who it is and what it wants. The greeting and its reply have [`Padding`], so a connection
//! opens only if large packets pass in both directions.

use std::{io::ErrorKind, sync::Arc, time::Duration};

use futures_util::{SinkExt, StreamExt, future::try_join3};
use oncekey_types::NodeId;
use tokio::time::{Instant, sleep_until, timeout};

use crate::{
    cluster::{
        exclusion::Exclusion,
        identity::{LogProgress, PeerPositions},
    },
    environment::{Proof, SecuredStream, Stream, poll::poll_once},
    transport::{
        greetings::GREETING_TIMEOUT,
        link::{CallError, Halves, Link, split, unsplit},
        pool::{Attempts, Peer, PeerPool, REDIAL},
        routes::{self, RelayRoute},
        wire::{self, Class, Hello, HelloReply, Padding, Purpose, Request},
    },
};

/// Time for one round trip of connecting, securing or greeting, for each hop of the route.
///
/// Each step has its own timeout. An overall timeout would have to be long enough for the farthest
/// node, and an attempt that is stuck in a network partition would then delay the next one after
/// the partition has healed.
const STEP_TIMEOUT: Duration = Duration::from_millis(1500);

/// Follows the error of a padded greeting that gets no reply.
const LARGE_PACKETS_HINT: &str = "although it accepts connections; if its process runs, large packets are lost, so check the MTU";

/// A new connection with the reply to the greeting.
struct Dialled {
    reply: HelloReply,
    /// The authenticated node at the other end.
    authenticated: Option<NodeId>,
    proof: Proof,
    halves: Halves,
}

/// A connection that a member has accepted.
struct Welcomed {
    halves: Halves,
    /// The log progress that the member reported.
    progress: LogProgress,
    proof: Proof,
}

impl PeerPool {
    /// The connection to `node`. Connects if there is none.
    pub(crate) async fn link(&self, node: NodeId) -> Result<Arc<Link>, CallError> {
        let peer = self.peer(node);
        if let Some(link) = peer.open_link() {
            return Ok(link);
        }

        // Only one task dials at a time. Another task may have connected while this one waited for
        // the lock.
        let mut attempts = peer.attempts.lock().await;
        if let Some(link) = peer.open_link() {
            return Ok(link);
        }

        // Dial at most once per `REDIAL`. If the last attempt has just failed, return its error.
        if let Some((at, result)) = &attempts.last
            && at.elapsed() < REDIAL
        {
            result.clone().map_err(CallError::Unreachable)?;
            // The last attempt succeeded, but its link has closed already.
            sleep_until(*at + REDIAL).await;
        }

        // The future is boxed, because dialling is rare and would make the future of every request
        // large.
        let opened = Box::pin(self.open_any(node, &peer, &mut attempts)).await;
        attempts.last = Some((Instant::now(), opened.as_ref().map(drop).map_err(Clone::clone)));

        match opened {
            Ok(opened) => Ok(peer.keep(opened, &mut attempts)),
            Err(reason) => {
                tracing::debug!(node = node.0, reason, "peer cannot be reached");
                Err(CallError::Unreachable(reason))
            }
        }
    }

    /// Replaces a link to `node` that goes through other nodes with a direct one, if that works
    /// again.
    pub(crate) async fn try_direct(&self, node: NodeId) {
        let peer = self.peer(node);
        if let Ok(opened) = self.open_member(node, RelayRoute::new()).await {
            peer.keep(opened, &mut *peer.attempts.lock().await);
        }
    }

    /// Connects to the member `node` at a new `address`, and records that address if it works.
    /// Returns false if the member is not there.
    pub(crate) async fn find_at(&self, node: NodeId, address: &str) -> bool {
        let Ok(opened) = self.open(node, address, RelayRoute::new()).await else { return false };
        self.known_members.note_peer_address(node, address);

        let peer = self.peer(node);
        let mut attempts = peer.attempts.lock().await;
        attempts.last = None;
        peer.keep(opened, &mut attempts);
        true
    }

    /// Sends `request` to `node` and waits for the reply. `limit` includes connecting.
    pub(crate) async fn call<R: Request>(
        &self,
        node: NodeId,
        request: R,
        limit: Duration,
    ) -> Result<R::Reply, CallError> {
        let started = Instant::now();
        let link = timeout(limit, self.link(node))
            .await
            .map_err(|_| CallError::Unreachable("no connection in time".to_owned()))??;
        link.call(request, limit.saturating_sub(started.elapsed())).await
    }

    /// Sends `request` to `node` if there is a connection, in the order of the calls. It may be
    /// lost.
    pub(crate) fn notify<R: Request<Reply = ()>>(&self, node: NodeId, request: R) {
        if let Some(link) = self.peer(node).open_link() {
            // The first poll queues the frame, and a reply that nobody waits for is ignored.
            let _ = poll_once(link.call(request, Duration::MAX));
        }
    }

    /// Sends a request that needs no membership. Returns the id of the node at `address` and its
    /// reply.
    pub(crate) async fn ask<R: Request>(
        &self,
        address: &str,
        request: &R,
    ) -> Result<(NodeId, R::Reply), String> {
        let request = wire::encode(request).map_err(|error| error.to_string())?;
        let purpose = Purpose::Ask { kind: R::KIND, request };

        self.network.resolve(address).await.map_err(|error| error.to_string())?;
        let stream = self.connect(address).await?;
        // The reply may wait for a commit.
        let greeted = self.greet(stream, address, purpose, GREETING_TIMEOUT).await?;

        let refused = |reason| format!("{address} refused: {reason}");
        match greeted.reply {
            HelloReply::Reply { node, reply } => {
                check_node_id(address, node, greeted.authenticated)?;
                let reply: Result<R::Reply, String> =
                    wire::decode(&reply).map_err(|error| error.to_string())?;
                Ok((node, reply.map_err(refused)?))
            }
            HelloReply::Refused { reason } => Err(refused(reason)),
            _ => Err(format!("{address} sent an unexpected reply")),
        }
    }

    /// Opens a link to `node`, directly or through other nodes. The error is that of the direct
    /// attempt.
    async fn open_any(
        &self,
        node: NodeId,
        peer: &Peer,
        attempts: &mut Attempts,
    ) -> Result<(Link, Proof), String> {
        // If the last link fell silent or was relayed, try a relay first. Across a partition, a
        // direct attempt fails only by its timeout, and clients would wait for that.
        let suggests_partition =
            |(last, _): &(Arc<Link>, _)| last.is_silent() || !last.route.is_empty();
        let is_partitioned = peer.current.lock().as_ref().is_some_and(suggests_partition);
        if is_partitioned && let Some(opened) = self.open_relayed(node, attempts).await {
            return Ok(opened);
        }

        let was_connected = matches!(attempts.last, Some((_, Ok(()))));
        let began = Instant::now();
        match self.open_member(node, RelayRoute::new()).await {
            // If a node closes its link and then refuses connections at once, its process has most
            // likely ended. This error marks it as lost, which starts the elections for the groups
            // that it led. Trying a relay first would delay those by several round trips, so we
            // leave that to the next attempt.
            Err(reason) if was_connected && began.elapsed() < self.node_timeout => Err(reason),
            Err(reason) if !is_partitioned => self.open_relayed(node, attempts).await.ok_or(reason),
            direct => direct,
        }
    }

    /// Tries the next route to `node` through other nodes, if there is one.
    async fn open_relayed(&self, node: NodeId, attempts: &mut Attempts) -> Option<(Link, Proof)> {
        let links = self.open_links();
        let links = links.iter().map(|(relay, link)| (*relay, &link.route, link.neighbours()));
        let mut routes = routes::to(node, links);
        if routes.is_empty() {
            return None;
        }

        // Successive attempts take turns among the routes.
        let route = routes.swap_remove(attempts.relayed % routes.len());
        attempts.relayed += 1;
        let opened = self.open_member(node, route).await;
        if let Err(reason) = &opened {
            tracing::debug!(node = node.0, reason, "cannot connect through a relay");
        }
        opened.ok()
    }

    async fn open_member(&self, node: NodeId, route: RelayRoute) -> Result<(Link, Proof), String> {
        self.open(node, &self.address_of(node)?, route).await
    }

    /// Opens a link to the member `node` at `address`.
    async fn open(
        &self,
        node: NodeId,
        address: &str,
        route: RelayRoute,
    ) -> Result<(Link, Proof), String> {
        let open = |class| self.open_connection(node, address, &route, class);
        let (data, heartbeats, writes) =
            try_join3(open(Class::Data), open(Class::Control), open(Class::Writes)).await?;

        // Each reply says how much the peer has written to its log. We record that for the run of
        // the peer's process that answered the greeting. If the peer restarted while we opened the
        // three connections, we would record positions for the wrong run.
        let greeted = data.progress;
        if greeted.run != heartbeats.progress.run || greeted.run != writes.progress.run {
            return Err(format!("node {node} has restarted while this node connected"));
        }

        tracing::debug!(node = node.0, address, ?route, "connected to peer");
        let identity = Arc::clone(&self.identity);
        let positions = Arc::new(PeerPositions { identity, peer: node, greeted });
        let connections = [data.halves, heartbeats.halves, writes.halves];
        let link = Link::new(connections, positions, route, self.node_timeout, self.ticks);
        Ok((link, data.proof))
    }

    /// Opens one connection to the member `target` at `address`.
    ///
    /// A relayed connection is built hop by hop. Each relay of `route` is greeted through the
    /// relays before it, and from then on passes all bytes on to the next node.
    async fn open_connection(
        &self,
        target: NodeId,
        address: &str,
        route: &[NodeId],
        class: Class,
    ) -> Result<Welcomed, String> {
        let mut stream = match route.first() {
            Some(relay) => self.connect(&self.address_of(*relay)?).await?,
            None => self.connect(address).await?,
        };

        let mut limit = STEP_TIMEOUT;
        for (by, to) in route.iter().copied().zip(route.iter().copied().skip(1).chain([target])) {
            limit += STEP_TIMEOUT;
            let relay = self.address_of(by)?;
            let purpose = Purpose::Relay { by, to, target, class };
            let greeted = self.greet(stream, &relay, purpose, limit).await?;
            let welcomed = self.check_welcome(by, &relay, greeted).await?;
            stream = unsplit(welcomed.halves);
        }

        let is_relayed = !route.is_empty();
        let padding = Padding::full_packet();
        let purpose = Purpose::Serve { by: target, class, is_relayed, padding };
        let greeted = self.greet(stream, address, purpose, limit).await?;
        self.check_welcome(target, address, greeted).await
    }

    /// Checks that the member `node` has accepted the connection, and acts on a refusal.
    async fn check_welcome(
        &self,
        node: NodeId,
        address: &str,
        dialled: Dialled,
    ) -> Result<Welcomed, String> {
        let check = |found: NodeId, incarnation, progress| async move {
            if found != node {
                return Err(format!("{address} is node {found}"));
            }
            if !self.known_members.admits(node, incarnation) {
                return Err(format!("{address} is node {node} with another disk"));
            }
            let checked = self.check_peer(node, incarnation, progress).await;
            checked.map_err(|error| error.to_string())
        };

        match dialled.reply {
            HelloReply::Welcome { protocol, node: found, incarnation, progress, .. } => {
                tracing::debug!(node = node.0, protocol, "handshake with peer completed");
                check(found, incarnation, progress).await?;
                self.refusals.withdraw(node);
                Ok(Welcomed { halves: dialled.halves, progress, proof: dialled.proof })
            }
            HelloReply::UnknownIncarnation { node: found, incarnation, progress } => {
                check(found, incarnation, progress).await?;
                Err(format!("node {node} has not connected to this node yet"))
            }
            HelloReply::Refused { reason } => Err(format!("{address} refused: {reason}")),
            HelloReply::IncarnationMismatch { incarnation } => {
                self.note_refusal(node, incarnation, Exclusion::DiskMismatch);
                Err(format!("node {node} refused: this node had another disk before"))
            }
            HelloReply::Removed { incarnation } => {
                self.note_refusal(node, incarnation, Exclusion::Removed);
                Err(format!("node {node} refused: this node was removed from the cluster"))
            }
            HelloReply::DiskRolledBack => {
                // Stop at once, without waiting for other nodes to agree. The peer knows our disk
                // from before, so it cannot belong to another cluster of the same name.
                self.exclude(Exclusion::DiskRolledBack);
                Err(format!("node {node} refused: this node's disk was rolled back"))
            }
            HelloReply::Reply { .. } => Err(format!("{address} sent an unexpected reply")),
        }
    }

    pub(super) fn address_of(&self, node: NodeId) -> Result<String, String> {
        let member = self.known_members.member(node);
        member.map(|member| member.peer).ok_or_else(|| format!("node {node} is not a known member"))
    }

    /// Resolves `address`, and opens a connection that is not secured yet.
    pub(super) async fn connect(&self, address: &str) -> Result<Box<dyn Stream>, String> {
        // A slow lookup goes on in the background, and a later attempt uses its result. Meanwhile a
        // relay may work.
        let resolved = timeout(STEP_TIMEOUT, self.network.resolve(address)).await;
        let resolved = resolved.map_err(|_| format!("DNS has not resolved {address} yet"))?;
        resolved.map_err(|error| error.to_string())?;

        let connected = within(STEP_TIMEOUT, address, self.network.connect(address)).await?;
        connected.map_err(|error| format!("cannot connect to {address}: {error}"))
    }

    /// Secures the connection to the node at `address`, greets it and waits for its reply. Each
    /// step may take up to `limit`.
    async fn greet(
        &self,
        stream: Box<dyn Stream>,
        address: &str,
        purpose: Purpose,
        limit: Duration,
    ) -> Result<Dialled, String> {
        let secured = within(limit, address, self.peer_security.dialled(stream)).await?;
        let SecuredStream { stream, node: authenticated, proof } =
            secured.map_err(|error| match error.kind() {
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => {
                    format!("{address} closed the connection")
                }
                _ => self.warn(format!("{address} is not trusted: {error}")),
            })?;

        if let Purpose::Serve { by, .. } | Purpose::Relay { by, .. } = &purpose {
            // The peer's identity is checked before this node sends anything.
            check_node_id(address, *by, authenticated)?;
        }

        let is_padded = matches!(purpose, Purpose::Serve { .. });
        let (mut reader, mut writer) = split(stream);
        let hello = Hello {
            protocols: self.protocols,
            cluster: self.identity.cluster.clone(),
            node: self.identity.node,
            incarnation: self.identity.incarnation,
            progress: self.identity.progress(),
            member: self.me.clone(),
            purpose,
        };
        let frame = wire::encode(&hello).map_err(|error| error.to_string())?;
        within(limit, address, writer.send(frame)).await?.map_err(|error| error.to_string())?;

        let frame = within(limit, address, reader.next()).await.map_err(|reason| {
            if is_padded { format!("{reason}, {LARGE_PACKETS_HINT}") } else { reason }
        })?;
        let frame = frame.ok_or_else(|| format!("{address} closed the connection"))?;
        let frame = frame.map_err(|error| error.to_string())?;
        let reply = wire::decode(&frame).map_err(|error| error.to_string())?;
        Ok(Dialled { reply, authenticated, proof, halves: (reader, writer) })
    }

    /// Logs, at a limited rate, that a node is not trusted for this `reason`, and returns the
    /// reason.
    fn warn(&self, reason: String) -> String {
        if self.warnings.is_due() {
            tracing::warn!(reason, "a node is not trusted");
        }
        reason
    }
}

impl Peer {
    /// Makes `link` the one that requests use from now on.
    fn keep(&self, (link, proof): (Link, Proof), attempts: &mut Attempts) -> Arc<Link> {
        if link.route.is_empty() {
            attempts.relayed = 0;
        }

        let link = Arc::new(link);
        let mut current = self.current.lock();
        let previous = current.replace((Arc::clone(&link), proof));
        if let Some((old, _)) = previous {
            old.close();
        }
        link
    }
}

/// Runs one `step` of connecting to `address`, with the timeout `limit`.
async fn within<T>(
    limit: Duration,
    address: &str,
    step: impl Future<Output = T>,
) -> Result<T, String> {
    let result = timeout(limit, step).await;
    result.map_err(|_| format!("{address} did not answer in {} ms", limit.as_millis()))
}

/// Refuses the node at `address` if it was authenticated as a node other than `node`. A certificate
/// names only the configured part of a node id, its *place*, which stays the same when the node's
/// disk is replaced (ADR 6).
fn check_node_id(address: &str, node: NodeId, authenticated: Option<NodeId>) -> Result<(), String> {
    match authenticated.filter(|authenticated| *authenticated != node.place()) {
        None => Ok(()),
        Some(authenticated) => {
            Err(format!("{address} has the certificate of node {authenticated}, not of {node}"))
        }
    }
}
