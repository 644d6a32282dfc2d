//! What a client must know to verify proofs, and the reasons for which it rejects one.

use std::{str::FromStr, time::Duration};

use oncekey_types::{Epoch, UnixSeconds};

use crate::{
    Checkpoint, NoQuorum, Note, NoteError, Party, Policy, PolicyError, keys::VRF_LINE, vrf,
};

/// The maximum age of a cosignature that a client accepts. It bounds how long servers can keep
/// showing an outdated checkpoint.
pub const COSIGNATURE_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Why a proof is invalid. This does not mean that the user has no device list.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProofError {
    /// The checkpoint is malformed, or the log has not signed it.
    #[error(transparent)]
    Note(#[from] NoteError),
    /// Too few witnesses have cosigned the checkpoint recently.
    #[error(transparent)]
    NoQuorum(#[from] NoQuorum),
    /// The checkpoint belongs to another log than the policy names.
    #[error(
        "the proof is from the log {found}, expected {expected}; a client follows a restored cluster to its new log \
         only if it has the operator's key"
    )]
    LogMismatch { found: String, expected: String },
    /// The named part of the proof is malformed or does not verify.
    #[error("invalid proof: {0}")]
    Invalid(&'static str),
}

/// The transparency log of a cluster, and the witnesses that must have cosigned it.
///
/// As text, it is the output of `oncekey config tlog`, followed by the witnesses and the quorum
/// (c2sp.org/tlog-policy). It must come with the application, not from the servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlogPolicy {
    policy: Policy,
    log: Party,
    vrf: vrf::PublicKey,
}

impl TlogPolicy {
    /// The policy for a cluster that was restored in `epoch`: it accepts only that epoch's log,
    /// with the same keys and witnesses. An epoch that is not later than the policy's own changes
    /// nothing.
    ///
    /// The caller must have verified the operator's signature over `epoch`. Otherwise servers could
    /// announce a different epoch to each client, and so show each a different log.
    #[must_use]
    pub fn following(&self, epoch: Epoch) -> Self {
        let log = self.log.successor(epoch).unwrap_or_else(|| self.log.clone());
        Self { log, ..self.clone() }
    }

    pub(crate) fn vrf(&self) -> &vrf::PublicKey {
        &self.vrf
    }

    /// Returns the checkpoint of `note` if the log has signed it and a quorum of the witnesses has
    /// cosigned it in the 24 hours before `now`.
    pub(crate) fn check<'a>(
        &self,
        note: &'a Note,
        now: UnixSeconds,
    ) -> Result<&'a Checkpoint, ProofError> {
        let log = &self.log.key;
        let checkpoint = &note.checkpoint;
        if checkpoint.origin != log.name() {
            let found = checkpoint.origin.clone();
            let expected = log.name().to_owned();
            return Err(ProofError::LogMismatch { found, expected });
        }

        note.verify(log)?;
        self.policy.check_quorum(note, now, COSIGNATURE_AGE_MAX)?;
        Ok(checkpoint)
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

        let [log] = policy.logs() else {
            return Err(error("there must be exactly one log, as `oncekey config tlog` prints it"));
        };
        Ok(Self { log: log.clone(), policy, vrf })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cosigner, Secret};

    #[test]
    fn the_output_of_the_servers_with_witnesses_is_what_clients_need() {
        let secret = Secret::from_text(&"07".repeat(32)).unwrap();
        let witness = Cosigner::new("w.example", &[1; 32]).unwrap();
        let witnesses = format!("witness w {}\nquorum w\n", witness.public());
        let text = secret.policy("keys.example", Epoch(0), Some("http://h/0"));
        let parsed: TlogPolicy = format!("{text}{witnesses}").parse().unwrap();
        assert_eq!(parsed.vrf, secret.vrf().public());
        assert_eq!(parsed.log.key.name(), "keys.example/0");
        assert_eq!(parsed.policy.logs()[0].url.as_deref(), Some("http://h/0"));

        let (vrf, log) = text.split_at(text.find("\nlog ").unwrap() + 1);
        for (text, reason) in [
            (log.to_owned(), "no line `# vrf KEY`"),
            (vrf.to_owned(), "exactly one log"),
            (secret.policy("other.example", Epoch(0), None) + log, "exactly one log"),
        ] {
            let error = format!("{text}{witnesses}").parse::<TlogPolicy>().unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn a_policy_follows_to_the_log_of_a_later_epoch_and_never_back() {
        let secret = Secret::from_text(&"07".repeat(32)).unwrap();
        let witness = Cosigner::new("w.example", &[1; 32]).unwrap();
        let policy = |epoch| -> TlogPolicy {
            let log = secret.policy("keys.example", epoch, Some(&format!("http://h/{epoch}")));
            format!("{log}witness w {}\nquorum w\n", witness.public()).parse().unwrap()
        };
        assert_eq!(policy(Epoch(5)).following(Epoch(9)).log, policy(Epoch(9)).log);
        assert_eq!(policy(Epoch(5)).following(Epoch(4)), policy(Epoch(5)));
    }
}
