//! Accepts or refuses connections from other nodes.
//!
//! A connection begins with a *greeting* ([`Hello`]). It names the sender's node id and its
//! *incarnation*, the random id of its disk (ADR 6).
//!
//! Only members are served, and no node can claim another's id: the id must match the certificate,
//! if there is one, and the incarnation must be the one that we know for that id. A node that is no
//! member may send a single request inside its greeting, such as a request to join; see
//! [`Service`].
//!
//! We never learn an incarnation from an incoming greeting alone. We take it only from the
//! membership, or from the node that answers when we connect to the member's address ourselves.

use std::sync::Arc;

use futures_util::{SinkExt, StreamExt};
use oncekey_types::{NodeId, limits};

use crate::{
    cluster::{
        identity::{PeerError, PeerPositions},
        known_members::MemberLookup,
        member::Incarnation,
    },
    environment::{Proof, SecuredStream, Stream, fault::Fault},
    transport::{
        link::{FrameReader, split},
        pool::PeerPool,
        service::{RawRequest, Service, UnverifiedNode},
        wire::{self, Class, Hello, HelloReply, Padding, Purpose},
        write_queue::FrameWriter,
    },
};

/// An accepted connection from a member.
pub(super) struct Greeted {
    pub(super) peer: ServedMember,
    pub(super) reader: FrameReader,
    pub(super) writer: FrameWriter,
    /// The connection to the next node, if the member wants its bytes relayed.
    pub(super) onward: Option<Box<dyn Stream>>,
}

enum CheckedHello {
    Valid {
        hello: Hello,
        /// The protocol version that both nodes speak.
        protocol: u32,
    },
    Refused {
        reason: String,
    },
}

/// The member at the other end of a connection.
pub(super) struct ServedMember {
    pub(super) positions: Arc<PeerPositions>,
    pub(super) class: Class,
    /// The node that its requests are for: this one, unless they are relayed.
    pub(super) target: NodeId,
    /// Whether it reaches this node through a relay.
    pub(super) is_relayed: bool,
    incarnation: Incarnation,
    proof: Proof,
}

impl PeerPool {
    /// Secures a new connection, reads its greeting and replies to it. Returns `None` if the
    /// connection ends with that reply, because the peer was refused or had only one request.
    pub(super) async fn answer_greeting(
        &self,
        stream: Box<dyn Stream>,
        service: Arc<impl Service>,
    ) -> Result<Option<Greeted>, String> {
        let secured = self.peer_security.accepted(stream).await;
        let SecuredStream { stream, node: authenticated, proof } =
            secured.map_err(|error| error.to_string())?;
        let (mut reader, mut writer) = split(stream);

        // The sender may be anybody, so allow only a small frame until it is admitted.
        reader.decoder_mut().set_max_frame_length(limits::HELLO_MAX_BYTES);
        let frame = reader.next().await.ok_or("the connection closed before the greeting")?;
        let frame = frame.map_err(|error| error.to_string())?;
        let hello = self.read_greeting(&frame, authenticated)?;

        let mut served = None;
        let mut onward = None;
        let reply = match hello {
            CheckedHello::Refused { reason } => HelloReply::Refused { reason },
            CheckedHello::Valid { hello, protocol } => match hello.purpose {
                // `by` is the node that should handle this greeting, and `target` is the
                // connection's final destination. Without a relay, they are the same.
                Purpose::Serve { by: target @ by, class, .. }
                | Purpose::Relay { by, target, class, .. } => {
                    let mut reply = self.admit(&hello, by, protocol).await;
                    if matches!(reply, HelloReply::Welcome { .. })
                        && let Purpose::Relay { to, .. } = hello.purpose
                    {
                        match self.connect_onward(to, target).await {
                            Ok(stream) => onward = Some(stream),
                            Err(reason) => reply = HelloReply::Refused { reason },
                        }
                    }

                    if matches!(reply, HelloReply::Welcome { .. }) {
                        let Hello { node, progress, incarnation, member, purpose, .. } = hello;
                        let is_relayed = matches!(purpose, Purpose::Serve { is_relayed: true, .. });
                        self.known_members.update_address(node, &member);
                        let identity = Arc::clone(&self.identity);
                        let positions = PeerPositions { identity, peer: node, greeted: progress };
                        let positions = Arc::new(positions);
                        served = Some(ServedMember {
                            positions,
                            class,
                            target,
                            is_relayed,
                            incarnation,
                            proof,
                        });
                    }
                    reply
                }
                Purpose::Ask { kind, request } => {
                    let Hello { node, incarnation, member, .. } = hello;
                    let is_authenticated = authenticated.is_some();
                    let sender = UnverifiedNode { node, is_authenticated, incarnation, member };
                    let request = RawRequest { kind, body: request };
                    let reply = service.answer_non_member(sender, request).await;
                    HelloReply::Reply { node: self.identity.node, reply }
                }
            },
        };

        let frame = wire::encode(&reply).map_err(|error| error.to_string())?;
        writer.send(frame).await.map_err(|error| error.to_string())?;
        reader.decoder_mut().set_max_frame_length(limits::FRAME_MAX_BYTES);
        Ok(served.map(|peer| Greeted { peer, reader, writer, onward }))
    }

    /// Connects to the node `to`, the next hop of a connection that this node relays to `target`.
    ///
    /// `target` must be another member. We keep a member's relayed connections separately for each
    /// target, so with made-up targets it could open any number of them.
    async fn connect_onward(&self, to: NodeId, target: NodeId) -> Result<Box<dyn Stream>, String> {
        let me = self.identity.node;
        if [to, target].contains(&me) {
            return Err(format!("node {me} does not relay to itself"));
        }

        self.address_of(target)?;
        self.connect(&self.address_of(to)?).await
    }

    /// Whether the peer of an open connection is still a member, with a valid certificate.
    pub(super) fn still_admits(&self, peer: &ServedMember) -> bool {
        let ServedMember { positions, incarnation, proof, .. } = peer;
        proof.holds() && self.known_members.admits(positions.peer, *incarnation)
    }

    /// Decodes and checks the greeting in `frame`. Fails if it is malformed.
    fn read_greeting(
        &self,
        frame: &[u8],
        authenticated: Option<NodeId>,
    ) -> Result<CheckedHello, String> {
        let theirs = wire::protocols_of(frame).map_err(|error| error.to_string())?;
        let Some(protocol) = self.protocols.agree(theirs) else {
            let me = self.identity.node;
            let mine = self.protocols;
            let reason = format!(
                "node {me} speaks version {mine} of the peer protocol and not {theirs}: skip no \
                 release in an upgrade, or stop all nodes for it"
            );
            if self.refusal_warnings.is_due() {
                tracing::warn!(reason, "rejected a node");
            }
            return Ok(CheckedHello::Refused { reason });
        };

        let hello = wire::decode(frame).map_err(|error| error.to_string())?;
        Ok(match self.check_greeting(&hello, authenticated) {
            Ok(()) => CheckedHello::Valid { hello, protocol },
            Err(reason) => CheckedHello::Refused { reason },
        })
    }

    /// Refuses a node that belongs to another cluster, has the certificate of another node, names
    /// invalid addresses, or uses this node's id.
    fn check_greeting(&self, hello: &Hello, authenticated: Option<NodeId>) -> Result<(), String> {
        let me = self.identity.node;
        if hello.cluster != self.identity.cluster {
            return Err(format!("node {me} belongs to another cluster"));
        }

        if let Some(authenticated) =
            authenticated.filter(|authenticated| *authenticated != hello.node.place())
        {
            if self.refusal_warnings.is_due() {
                tracing::warn!(
                    claimed = hello.node.0,
                    certificate = %authenticated,
                    "rejected a node that uses the certificate of another"
                );
            }
            let claimed = hello.node;
            return Err(format!(
                "the certificate is that of node {authenticated}, not of node {claimed}"
            ));
        }

        hello.member.check()?;

        // A node may send a request to an address that turns out to be its own. The greeting then
        // has our id and our incarnation, and must not be mistaken for a second node that uses our
        // id.
        let asks_itself = hello.incarnation == self.identity.incarnation
            && matches!(hello.purpose, Purpose::Ask { .. });
        if hello.node == me && !asks_itself {
            return Err(format!("node id {me} is already used by the node at this address"));
        }
        Ok(())
    }

    /// Decides whether the sender of `hello`, which is addressed to the node `by`, is served as a
    /// member.
    async fn admit(&self, hello: &Hello, by: NodeId, protocol: u32) -> HelloReply {
        let me = self.identity.node;
        let refuse = |reason: String| HelloReply::Refused { reason };
        if by != me {
            return refuse(format!("this address belongs to node {me}"));
        }

        let Hello { node, incarnation: theirs, progress: reported, .. } = *hello;
        let incarnation = self.identity.incarnation;
        let progress = self.identity.progress();
        match self.known_members.lookup(node) {
            MemberLookup::Removed => return HelloReply::Removed { incarnation },
            MemberLookup::Unknown => {
                self.known_members.note_unknown_node();
                return refuse(format!("node {me} does not know node {node} as a member"));
            }
            MemberLookup::Member(None) if self.identity.incarnation_of(node).is_none() => {
                return HelloReply::UnknownIncarnation { node: me, incarnation, progress };
            }
            MemberLookup::Member(_) if !self.known_members.admits(node, theirs) => {
                let reason = format!("node {node} has another disk");
                return self.reject(&reason, HelloReply::IncarnationMismatch { incarnation });
            }
            MemberLookup::Member(_) => {}
        }

        let error = match self.check_peer(node, theirs, reported).await {
            Ok(()) => {
                let padding = Padding::full_packet();
                return HelloReply::Welcome { protocol, node: me, incarnation, progress, padding };
            }
            Err(error) => error,
        };
        match error {
            PeerError::IncarnationMismatch(_) => {
                self.reject(&error, HelloReply::IncarnationMismatch { incarnation })
            }
            PeerError::DiskRolledBack { .. } => self.reject(&error, HelloReply::DiskRolledBack),
            PeerError::Write(error) => {
                self.fault(&Fault::new(format!("cannot write identity.json: {error}")));
                refuse(format!("node {me} is shutting down"))
            }
        }
    }

    /// Logs the `reason` for a refusal, at a limited rate, and returns `reply`.
    fn reject(&self, reason: &dyn std::fmt::Display, reply: HelloReply) -> HelloReply {
        if self.refusal_warnings.is_due() {
            tracing::warn!(%reason, "rejected a node");
        }
        reply
    }
}
