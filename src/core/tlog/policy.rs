//! Which logs and witnesses a client trusts: c2sp.org/tlog-policy.

use std::{collections::BTreeMap, str::FromStr, time::Duration};

use oncekey_types::{Epoch, UnixSeconds, plural};

use crate::{
    note::{Note, VerifierKey},
    origin, split_origin,
};

/// How many seconds the time of a cosignature may be in the future, to allow for wrong clocks.
const CLOCK_AHEAD_MAX_S: u64 = 24 * 60 * 60;
/// The maximum number of lines in a policy.
const LINES_MAX: usize = 4096;

/// The logs that are trusted, and how many witnesses must have cosigned.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Policy {
    logs: Vec<Party>,
    witnesses: Vec<Party>,
    quorum: Rule,
}

/// A log or a witness.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Party {
    pub key: VerifierKey,
    /// Where the log serves its tiles, or the witness accepts checkpoints.
    pub url: Option<String>,
}

impl Party {
    /// Returns the log that replaces this one when its cluster is restored in `epoch`. It has the
    /// same key, and the new epoch at the end of its name and URL. Returns `None` unless `epoch` is
    /// later than the epoch of this log.
    pub fn successor(&self, epoch: Epoch) -> Option<Self> {
        let (name, current) = split_origin(self.key.name())?;
        if epoch <= current {
            return None;
        }

        let base = self.url.as_deref().and_then(|url| split_origin(url.trim_end_matches('/')));
        let url = base.map(|(base, _)| origin(base, epoch));
        Some(Self { key: self.key.renamed(origin(name, epoch))?, url })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Log,
    Witness,
}

/// A condition on which witnesses have cosigned.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Rule {
    /// The witness with this index must have cosigned.
    Witness(usize),
    /// At least this many of the rules must hold.
    Group(usize, Vec<Rule>),
}

/// The text of a policy is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("line {line} of the policy: {reason}")]
pub struct PolicyError {
    /// The number of the line, starting at 1.
    pub line: usize,
    pub reason: String,
}

/// Too few witnesses have cosigned recently.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "too few witnesses have cosigned {log} in the last {} by this clock: {valid} of {known}", plural(.hours, "hour")
)]
pub struct NoQuorum {
    pub log: String,
    /// The number of witnesses with a valid and recent cosignature.
    pub valid: usize,
    /// The number of witnesses in the policy.
    pub known: usize,
    /// The maximum age of a cosignature, rounded up to hours.
    pub hours: u64,
}

impl Policy {
    pub fn logs(&self) -> &[Party] {
        &self.logs
    }

    pub fn witnesses(&self) -> &[Party] {
        &self.witnesses
    }

    /// Checks that a quorum of the witnesses has cosigned `note` less than `age_max` before `now`.
    ///
    /// # Errors
    ///
    /// Returns [`NoQuorum`] if too many cosignatures are missing, invalid, too old, or more than a
    /// day in the future.
    pub fn check_quorum(
        &self,
        note: &Note,
        now: UnixSeconds,
        age_max: Duration,
    ) -> Result<(), NoQuorum> {
        let times = now.0.saturating_sub(age_max.as_secs())..=now.0 + CLOCK_AHEAD_MAX_S;
        let is_valid = |witness: &Party| {
            note.cosigned_at(&witness.key).is_some_and(|time| times.contains(&time.0))
        };
        let valid: Vec<bool> = self.witnesses.iter().map(is_valid).collect();

        if self.quorum.holds(&valid) {
            return Ok(());
        }

        Err(NoQuorum {
            log: note.checkpoint.origin.clone(),
            valid: valid.iter().filter(|valid| **valid).count(),
            known: valid.len(),
            hours: age_max.as_secs().div_ceil(3600),
        })
    }
}

impl Rule {
    /// The rule of a policy without a `quorum` line.
    const NONE: Self = Self::Group(0, Vec::new());

    /// Whether two disjoint sets of witnesses can satisfy the rule.
    fn has_disjoint_quorums(&self) -> bool {
        let Self::Group(threshold, rules) = self else { return false };
        // Each set needs `threshold` satisfied rules. A rule that has disjoint quorums itself can
        // count for both sets, and any other rule for only one.
        let contributions = rules.iter().map(|rule| 1 + usize::from(rule.has_disjoint_quorums()));
        contributions.sum::<usize>() >= 2 * threshold
    }

    fn holds(&self, valid: &[bool]) -> bool {
        match self {
            Self::Witness(index) => valid[*index],
            Self::Group(threshold, rules) => {
                rules.iter().filter(|rule| rule.holds(valid)).count() >= *threshold
            }
        }
    }
}

impl FromStr for Policy {
    type Err = PolicyError;

    /// Parses a policy, and requires that any two quorums have a witness in common. Otherwise the
    /// servers could fork the log, and have each fork cosigned by a different quorum.
    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let policy = Self::of_logs(text)?;
        let reason = match &policy.quorum {
            rule if *rule == Rule::NONE => {
                "there is no quorum: add the witnesses and a line such as `quorum NAME`"
            }
            rule if rule.has_disjoint_quorums() => {
                "two quorums may have no witness in common: ask for more than half of the witnesses"
            }
            _ => return Ok(policy),
        };

        Err(PolicyError { line: text.lines().count().max(1), reason: reason.to_owned() })
    }
}

impl Policy {
    /// Parses a policy without requiring a quorum. A witness uses this, because it needs only the
    /// logs.
    ///
    /// # Errors
    ///
    /// Returns a [`PolicyError`] for the first line that is malformed, repeats a key or a name, or
    /// refers to an unknown witness or group.
    pub fn of_logs(text: &str) -> Result<Self, PolicyError> {
        let mut logs = Vec::new();
        let mut witnesses = Vec::new();
        let mut names: BTreeMap<&str, Rule> = BTreeMap::new();
        let mut quorum = None;

        for (line, words) in text.lines().enumerate() {
            let error = |reason: String| PolicyError { line: line + 1, reason };
            let words: Vec<_> = words.split([' ', '\t']).filter(|word| !word.is_empty()).collect();
            if line >= LINES_MAX {
                return Err(error("there are too many lines".to_owned()));
            }

            // Each group and witness may be used only once, so that none counts twice.
            let mut take = |name: &str| {
                names.remove(name).ok_or_else(|| error(format!("{name} is unknown or used twice")))
            };

            // A `witness` or `group` line defines a rule under a name. Other lines define none.
            let rule = match words[..] {
                [] => continue,
                [first, ..] if first.starts_with('#') => continue,
                ["log", log, ref url @ ..] if url.len() <= 1 => {
                    logs.push(parse_party(log, url, Role::Log, &logs).map_err(error)?);
                    continue;
                }
                ["witness", _, witness, ref url @ ..] if url.len() <= 1 => {
                    let party = parse_party(witness, url, Role::Witness, &witnesses);
                    witnesses.push(party.map_err(error)?);
                    Rule::Witness(witnesses.len() - 1)
                }
                ["group", _, threshold, ref members @ ..] if !members.is_empty() => {
                    let threshold = parse_threshold(threshold, members.len()).map_err(error)?;
                    let members = members.iter().map(|member| take(member));
                    Rule::Group(threshold, members.collect::<Result<_, _>>()?)
                }
                ["quorum", name] if quorum.is_none() => {
                    quorum = Some(match name {
                        "none" => return Err(error("witnesses are required".to_owned())),
                        name => take(name)?,
                    });
                    continue;
                }
                _ => {
                    return Err(error(
                        "expected a log, a witness, a group or a single quorum".to_owned(),
                    ));
                }
            };

            let name = words[1];
            if name == "none" || names.contains_key(name) {
                return Err(error(format!("the name {name} is taken")));
            }
            names.insert(name, rule);
        }

        Ok(Self { logs, witnesses, quorum: quorum.unwrap_or(Rule::NONE) })
    }
}

/// Parses the key in `text` and the optional `url` of a log or a witness. The key must differ from
/// those of the `earlier` parties. An error is the reason for a [`PolicyError`].
fn parse_party(text: &str, url: &[&str], role: Role, earlier: &[Party]) -> Result<Party, String> {
    // The error does not quote the text, which may be a private key.
    let key: VerifierKey = text.parse().map_err(|invalid| format!("{invalid}"))?;
    let role_of_key = if key.is_witness() { Role::Witness } else { Role::Log };
    if role_of_key != role {
        return Err(format!("{text} is a key of the wrong type"));
    }
    if earlier.iter().any(|other| other.key.is_same_key(&key)) {
        return Err(format!("{text} repeats the key of an earlier line"));
    }

    if url.iter().any(|url| !url.starts_with("https://") && !url.starts_with("http://")) {
        return Err("a URL must start with https:// or http://".to_owned());
    }
    Ok(Party { key, url: url.first().map(|url| (*url).to_owned()) })
}

/// Parses how many of a group's `members` must have cosigned. An error is the reason for a
/// [`PolicyError`].
fn parse_threshold(text: &str, members: usize) -> Result<usize, String> {
    match (text, text.parse::<usize>()) {
        ("any", _) => Ok(1),
        ("all", _) => Ok(members),
        (_, Ok(number)) if (1..=members).contains(&number) => Ok(number),
        _ => Err(format!("the threshold must be any, all, or a number from 1 to {members}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cosigner, LogSigner};

    const NOW: UnixSeconds = UnixSeconds(1_800_000_000);

    fn witness(seed: u8) -> Cosigner {
        Cosigner::new(&format!("w{seed}.example"), &[seed; 32]).unwrap()
    }

    fn policy(rules: &str) -> Result<Policy, PolicyError> {
        let log = LogSigner::new("log.example", &[9; 32]).unwrap();
        let mut text = format!("# A comment\nlog {} https://log.example\n", log.public());
        for seed in 1..=4 {
            text += &format!("witness w{seed}\t{}\n", witness(seed).public());
        }
        (text + rules).parse()
    }

    #[test]
    fn a_quorum_of_fresh_cosignatures_is_needed() {
        let policy = policy("group two 2 w1 w2 w3\ngroup all all two w4\nquorum all\n").unwrap();
        let signed = LogSigner::new("log.example", &[9; 32]).unwrap().sign(3, [1; 32]);
        let checked = |cosigned: &[(u8, u64)]| {
            let mut note = signed.clone();
            for (seed, time) in cosigned {
                let line = witness(*seed).cosign(&note.checkpoint, UnixSeconds(*time));
                assert!(note.add_cosignature(&line, witness(*seed).public()));
            }
            policy.check_quorum(&note, NOW, Duration::from_secs(24 * 60 * 60)).is_ok()
        };
        let now = NOW.0;
        let day = 24 * 60 * 60;
        assert!(checked(&[(1, now), (3, now - day), (4, now + 60)]));
        assert!(!checked(&[(1, now), (2, now), (3, now)]));
        assert!(!checked(&[(1, now), (4, now)]));
        assert!(!checked(&[(1, now), (3, now - day - 1), (4, now)]));
        assert!(!checked(&[(1, now), (3, now + day + 1), (4, now)]));
        // What a witness has signed over another root.
        let other = LogSigner::new("log.example", &[9; 32]).unwrap().sign(3, [2; 32]);
        let lines = [1, 3, 4].map(|seed| witness(seed).cosign(&other.checkpoint, NOW));
        let forged: Note = (signed.to_string() + &lines.concat()).parse().unwrap();
        assert!(policy.check_quorum(&forged, NOW, Duration::from_secs(day)).is_err());
    }

    #[test]
    fn a_wrong_policy_is_refused_with_its_line() {
        for (rules, reason) in [
            (
                "",
                "line 6 of the policy: there is no quorum: add the witnesses and a line such as `quorum NAME`",
            ),
            (
                "group g any w1 w2\nquorum g",
                "line 8 of the policy: two quorums may have no witness in common: ask for more than half of the witnesses",
            ),
            (
                "group g 2 w1 w2 w3 w4\nquorum g",
                "line 8 of the policy: two quorums may have no witness in common: ask for more than half of the witnesses",
            ),
            ("quorum none", "line 7 of the policy: witnesses are required"),
            ("quorum w5", "line 7 of the policy: w5 is unknown or used twice"),
            (
                "group g 3 w1 w2\nquorum g",
                "line 7 of the policy: the threshold must be any, all, or a number from 1 to 2",
            ),
            ("group g any w1 w1\nquorum g", "line 7 of the policy: w1 is unknown or used twice"),
            ("group g any w1\nquorum w1", "line 8 of the policy: w1 is unknown or used twice"),
            ("group w2 any w1\nquorum w2", "line 7 of the policy: the name w2 is taken"),
            (
                "quorum w1\nquorum w2",
                "line 8 of the policy: expected a log, a witness, a group or a single quorum",
            ),
        ] {
            assert_eq!(policy(rules).unwrap_err().to_string(), reason);
        }
    }
}
