//! What a client must know to check proofs.

use std::{str::FromStr, time::Duration};

use oncekey_types::{SlotMap, UnixSeconds, UserId};

use crate::{Checkpoint, Note, Policy, PolicyError, ProofError, keys::VRF_LINE, vrf};

/// Clients reject older cosignatures.
const COSIGNATURE_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// How long after its cosignatures a proof can take the place of a second node's answer.
pub const FRESH_FOR: Duration = Duration::from_secs(5 * 60);

/// The transparency logs of a cluster, and the witnesses that must have cosigned them.
///
/// As text, it is the output of `oncekey config tlog`, followed by the witnesses and the quorum
/// (c2sp.org/tlog-policy). It must come with the application, not from the servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlogPolicy {
    /// Has a log for each shard, in order.
    policy: Policy,
    shards: SlotMap,
    vrf: vrf::PublicKey,
}

impl TlogPolicy {
    pub(crate) fn vrf(&self) -> &vrf::PublicKey {
        &self.vrf
    }

    /// The checkpoint of `note`, if the log of this user's shard has signed it and a quorum of the witnesses has
    /// cosigned it in the 24 hours before `now`.
    pub(crate) fn check<'a>(
        &self,
        note: &'a Note,
        user: &UserId,
        now: UnixSeconds,
    ) -> Result<&'a Checkpoint, ProofError> {
        let log = &self.policy.logs()[usize::from(self.shards.shard_of(user).0)].key;
        let checkpoint = &note.checkpoint;
        if checkpoint.origin != log.name() {
            if self.policy.logs().iter().any(|log| log.key.name() == checkpoint.origin) {
                return Err(ProofError::Wrong("it is from the log of another shard"));
            }
            let (found, expected) = (checkpoint.origin.clone(), log.name().to_owned());
            return Err(ProofError::OtherLog { found, expected });
        }
        note.verify(log)?;
        self.policy.check_quorum(note, now, COSIGNATURE_AGE_MAX)?;
        Ok(checkpoint)
    }

    /// Whether a quorum of the witnesses has cosigned `note` less than [`FRESH_FOR`] before `now`.
    pub(crate) fn is_fresh(&self, note: &Note, now: UnixSeconds) -> bool {
        self.policy.check_quorum(note, now, FRESH_FOR).is_ok()
    }
}

impl FromStr for TlogPolicy {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let policy: Policy = text.parse()?;
        let error = |reason: &str| PolicyError { line: 1, reason: reason.to_owned() };
        let vrf = text.lines().find_map(|line| line.strip_prefix(VRF_LINE)).ok_or_else(|| {
            error("there is no line `# vrf KEY`: add the output of `oncekey config tlog`")
        })?;
        let vrf = vrf::PublicKey::from_text(vrf);
        let vrf = vrf.ok_or_else(|| error("the VRF key is invalid: copy the whole line"))?;
        let logs = policy.logs();
        let cluster = logs.first().and_then(|log| log.key.name().strip_suffix("/0"));
        let is_next = |(shard, name): (usize, &str)| {
            cluster.is_some_and(|cluster| name == format!("{cluster}/{shard}"))
        };
        let shards = u16::try_from(logs.len()).ok().and_then(|count| SlotMap::new(count).ok());
        match shards {
            Some(shards) if logs.iter().map(|log| log.key.name()).enumerate().all(is_next) => {
                Ok(Self { policy, shards, vrf })
            }
            _ => Err(error("the logs are not those of all shards of one cluster, in order")),
        }
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::Epoch;

    use super::*;
    use crate::{Cosigner, Secret};

    #[test]
    fn the_output_of_the_servers_with_witnesses_is_what_clients_need() {
        let secret = Secret::from_text(&"07".repeat(32)).unwrap();
        let witness = Cosigner::new("w.example", &[1; 32]).unwrap();
        let witnesses = format!("witness w {}\nquorum w\n", witness.public());
        let text = secret.logs("keys.example", Epoch(0), 3, |shard| format!("http://h/{shard}"));
        let logs: TlogPolicy = format!("{text}{witnesses}").parse().unwrap();
        assert_eq!(logs.vrf, secret.vrf().public());
        assert_eq!(logs.policy.logs()[2].key.name(), "keys.example/0/2");
        assert_eq!(logs.policy.logs()[2].url.as_deref(), Some("http://h/2"));

        let lines: Vec<_> = text.split_inclusive('\n').collect();
        for (text, reason) in [
            (lines[1..].concat(), "no line `# vrf KEY`"),
            ([lines[0], lines[2], lines[1], lines[3]].concat(), "not those of all shards"),
            ([lines[0], lines[2], lines[3]].concat(), "not those of all shards"),
            (lines[0].to_owned(), "not those of all shards"),
        ] {
            let error = format!("{text}{witnesses}").parse::<TlogPolicy>().unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
