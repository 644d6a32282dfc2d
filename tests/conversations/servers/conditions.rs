//! How the servers treat a device. Nodes are named by their position among the endpoints.

use crate::clock::Skew;

/// By default, all nodes answer and are honest.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub(crate) struct Conditions {
    pub(crate) lie: Option<Lie>,
    pub(crate) outage: Option<Outage>,
    pub(crate) loss: Option<Loss>,
    /// How the date in the replies is false.
    pub(crate) date: Skew,
    /// Each connection moves 32 kbit/s, which excuses nothing.
    pub(crate) is_slow: bool,
}

/// The cluster lies as a whole, at every endpoint.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Lie {
    pub(crate) about: &'static str,
    pub(crate) kind: LieKind,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum LieKind {
    /// Other users get the attacker's keys, with any access key, and without a proof of the log.
    FalseKeys,
    /// The user's own device is shown the attacker's account, and its writes go there.
    FalseOwnAccount,
    SpoiledProof,
    RefusedAccessKey,
    OldDeviceList,
    /// An earlier fetch is repeated, with one-time prekeys that are used by now.
    OldBundles,
    /// A bundle has a one-time prekey that stays in the pool.
    PooledPrekey,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Outage {
    AllNodes,
    /// All nodes take requests and never answer.
    Silence,
    OneNode(usize),
    /// The device reaches only this node, which has a quorum.
    AllBut(usize),
    /// The device reaches only this node, which has no quorum.
    CutOffWith(usize),
}

/// The network fails in the middle of a call, after so many requests.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Loss {
    RequestsAfter(usize),
    ResponsesAfter(usize),
    /// It carries all but the uploads that fill the pools.
    Uploads,
}

impl Conditions {
    pub(crate) fn lying(about: &'static str, kind: LieKind) -> Self {
        Self { lie: Some(Lie { about, kind }), ..Self::default() }
    }

    pub(super) fn reaches(self, node: usize) -> bool {
        match self.outage {
            None | Some(Outage::Silence) => true,
            Some(Outage::AllNodes) => false,
            Some(Outage::OneNode(down)) => node != down,
            Some(Outage::AllBut(only) | Outage::CutOffWith(only)) => node == only,
        }
    }

    /// Whether the device gets replies, but from servers that lie or have no quorum.
    pub(crate) fn may_spoil_replies(self) -> bool {
        self.lie.is_some() || matches!(self.outage, Some(Outage::CutOffWith(_)))
    }

    /// Whether the device reaches an honest cluster that has a quorum. Then nothing may fail.
    pub(crate) fn are_tolerated(self) -> bool {
        let has_quorum = matches!(self.outage, None | Some(Outage::OneNode(_) | Outage::AllBut(_)));
        has_quorum && self.lie.is_none() && self.loss.is_none()
    }
}
