//! Snapshots of a group's state: for openraft, and as chunks for other nodes.

use oncekey_state_machine::snapshot::{CHUNK_MAX_BYTES, Content, Reader, Writer};
use oncekey_storage::state::{Record, ShardView, Staging};
use oncekey_types::ShardId;
use tokio_util::codec::LengthDelimitedCodec;

use crate::{
    cluster::state::{self, MEMBERSHIP_GROUP},
    environment::fault::BoxError,
    replication::{
        codec::{self, StateHeader, encode_header},
        records::{self, Records, view_header},
        types::TypeConfig,
    },
};

/// The key of the one record of the membership group.
pub(crate) const CLUSTER_STATE_KEY: &[u8] = &[0x01];

pub(crate) type SnapshotOf = openraft::alias::SnapshotOf<TypeConfig, ShardSnapshot>;

/// The snapshot data that openraft sees. It is only a marker, because records never pass through
/// openraft.
pub(crate) enum ShardSnapshot {
    /// The state that this node has on disk.
    OnDisk,
    /// An empty state, which replaces that of a replica that has moved away.
    Discarded,
}

/// A state from another node, staged beside the current one.
pub(crate) struct StagedSnapshot {
    pub(crate) staging: Staging,
    pub(crate) header: StateHeader,
}

impl StagedSnapshot {
    /// Replaces the current state, durably. Blocks.
    pub(crate) fn install(self) -> Result<(), BoxError> {
        Ok(self.staging.install(&encode_header(&self.header)?)?)
    }
}

/// Separates the chunks in the stream of a snapshot.
pub(crate) fn chunk_frames() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().max_frame_length(CHUNK_MAX_BYTES).new_codec()
}

/// Encodes a state as chunks. The state of the membership group is a single record, and takes one
/// chunk.
pub(crate) enum Encoder {
    Shard(Box<Writer>),
    Membership { is_done: bool },
}

impl Encoder {
    pub(crate) fn of(group: ShardId, view: &ShardView) -> Result<Self, BoxError> {
        Ok(match group {
            MEMBERSHIP_GROUP => {
                records::verify(view)?;
                Self::Membership { is_done: false }
            }
            _ => {
                let checksum = view_header(view)?.checksum;
                Self::Shard(Box::new(Writer::snapshot(&Records(view), checksum)?))
            }
        })
    }

    pub(crate) fn next_chunk(&mut self, view: &ShardView) -> Result<Option<Vec<u8>>, BoxError> {
        match self {
            Self::Shard(writer) => Ok(writer.next_chunk(&Records(view))?),
            Self::Membership { is_done } if *is_done => Ok(None),
            Self::Membership { is_done } => {
                *is_done = true;
                Ok(view.get(CLUSTER_STATE_KEY)?)
            }
        }
    }
}

/// Checks and decodes the chunks of a state.
pub(crate) enum Decoder {
    Shard(Reader),
    Membership,
}

impl Decoder {
    pub(crate) fn of(group: ShardId) -> Self {
        match group {
            MEMBERSHIP_GROUP => Self::Membership,
            _ => Self::Shard(Reader::of(Content::Snapshot)),
        }
    }

    pub(crate) fn push(&mut self, chunk: &[u8]) -> Result<Vec<Record>, BoxError> {
        match self {
            Self::Shard(reader) => Ok(reader.push(chunk)?),
            Self::Membership => {
                codec::decode::<state::ClusterState>(chunk)?;
                Ok(vec![(CLUSTER_STATE_KEY.to_vec(), chunk.to_vec())])
            }
        }
    }

    pub(crate) fn finish(self) -> Result<(), BoxError> {
        match self {
            Self::Shard(reader) => Ok(reader.finish().map(drop)?),
            Self::Membership => Ok(()),
        }
    }
}
