//! The alarms of a cluster and the failures that it can tolerate, as parts of
//! [`Cluster`](crate::cluster::Cluster).

use std::fmt;

use oncekey_types::NodeId;
use serde::{Deserialize, Deserializer, Serialize};

use crate::later;

/// A condition that needs an operator's attention. It delays clients or would turn the next failure
/// into an outage, either now or soon if nobody acts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Alarm {
    /// The kind of alarm, such as `quorum_lost`. It is also the label `alarm` of the metric
    /// `oncekey_alarm`.
    pub name: String,
    #[serde(deserialize_with = "severity")]
    pub severity: Severity,
    /// The affected node, if the alarm is about a single node.
    pub node: Option<NodeId>,
    /// A short, human-readable summary of what is wrong.
    pub summary: String,
    /// A human-readable description of the cause or the consequence, and what to do.
    pub detail: String,
    /// Its section of the runbook, such as `docs/operate/runbook.md#quorum-lost`.
    pub runbook: String,
}

impl fmt::Display for Alarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; see {}", self.summary, self.detail, self.runbook)
    }
}

/// How soon somebody must act on an alarm that does not end by itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// It needs a person now.
    Page,
    /// It can wait for the morning.
    Ticket,
}

impl Severity {
    /// Its name in JSON and in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Page => "page",
            Self::Ticket => "ticket",
        }
    }
}

/// Decodes a severity. An unknown one from a later release counts as the highest, so that nobody
/// overlooks its alarm.
fn severity<'de, D: Deserializer<'de>>(from: D) -> Result<Severity, D::Error> {
    Ok(later::if_known(from)?.unwrap_or(Severity::Page))
}

/// The additional failures that the cluster can tolerate without any shard or the membership group
/// losing its quorum. It counts only the voters that are reachable and healthy now.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Survival {
    /// Whether any one region may be lost.
    pub region: bool,
    /// Whether any one zone may be lost.
    pub zone: bool,
    /// How many nodes may be lost at once, whichever they are.
    pub nodes: usize,
    /// The other fields as one human-readable sentence.
    pub summary: String,
}
