//! Ready-made configurations.

use std::{fmt, str::FromStr, time::Duration};

use super::Config;
use crate::protocol::{Demand, Lifetimes, PoolPlan};

const DAY_S: u64 = 24 * 60 * 60;

/// Two ready-made configurations, for when availability or security has priority.
///
/// | setting | [`AvailabilityFirst`](Preset::AvailabilityFirst) | [`SecurityFirst`](Preset::SecurityFirst) |
/// |---|---|---|
/// | [`require_opk`](Config::require_opk) | no | yes |
/// | [`require_quorum`](Config::require_quorum) | no | yes |
/// | [`require_log_proof`](Config::require_log_proof) | no | yes |
/// | [`carry_over_messages`](Config::carry_over_messages) | yes | no |
/// | [`token_fallback`](Config::token_fallback) | yes | no |
/// | [`max_list_age`](Config::max_list_age) | 7 days | 1 hour |
/// | [`lifetimes`](Config::lifetimes): the signed prekey is rotated after | 7 days | 1 day |
/// | `lifetimes`: it is signed as valid for | 90 days | 21 days |
/// | `lifetimes`: its secret is kept after the rotation for | 30 days | 7 days |
/// | [`pool`](Config::pool): it lasts for an absence of | 14 days | 21 days |
///
/// With `AvailabilityFirst`, a first message may have no one-time prekey. An attacker who later
/// steals both the recipient's identity key and signed prekey can read such a message. With the
/// signed prekey alone, the attacker can impersonate any user towards that recipient. A device
/// keeps the secret of each signed prekey for up to 37 days, and longer if it is offline.
///
/// With `SecurityFirst`, nobody can start a session with a device whose pool is empty, or while no
/// quorum can be reached. First messages that arrive more than 7 days after their signed prekey was
/// rotated cannot be read.
///
/// Both refuse a handshake that is not [post-quantum](Config::require_post_quantum).
///
/// A preset is only these values in a [`Config`], and each of them can be changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Preset {
    /// Sends even without a one-time prekey. The same as [`Config::default`].
    #[default]
    AvailabilityFirst,
    /// Sends with a one-time prekey or not at all.
    SecurityFirst,
}

/// The string is neither `availability-first` nor `security-first`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a preset is availability-first or security-first")]
pub struct ParsePresetError;

impl Preset {
    /// Both presets, the default first.
    pub const ALL: [Self; 2] = [Self::AvailabilityFirst, Self::SecurityFirst];

    /// The demand for which this preset sizes a device's pool.
    fn demand(self) -> Demand {
        match self {
            Self::AvailabilityFirst => Demand::default(),
            // The pool lasts as long as the signed prekey is valid.
            Self::SecurityFirst => {
                Demand { offline: Duration::from_secs(21 * DAY_S), ..Demand::default() }
            }
        }
    }

    /// The configuration, with the clock of the machine.
    pub fn config(self) -> Config {
        match self {
            Self::AvailabilityFirst => Config::default(),
            Self::SecurityFirst => Config {
                lifetimes: Lifetimes {
                    rotate_after_s: DAY_S,
                    valid_for_s: 21 * DAY_S,
                    retain_for_s: 7 * DAY_S,
                },
                pool: PoolPlan::new(&self.demand()),
                require_opk: true,
                require_log_proof: true,
                require_quorum: true,
                carry_over_messages: false,
                token_fallback: false,
                max_list_age: Duration::from_secs(60 * 60),
                ..Config::default()
            },
        }
    }
}

impl fmt::Display for Preset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AvailabilityFirst => "availability-first",
            Self::SecurityFirst => "security-first",
        })
    }
}

impl FromStr for Preset {
    type Err = ParsePresetError;

    fn from_str(name: &str) -> Result<Self, ParsePresetError> {
        Self::ALL.into_iter().find(|preset| preset.to_string() == name).ok_or(ParsePresetError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preset_is_read_from_its_own_name() {
        for preset in Preset::ALL {
            assert_eq!(preset.to_string().parse(), Ok(preset));
        }
        assert_eq!("security".parse::<Preset>(), Err(ParsePresetError));
    }

    #[test]
    fn the_documented_days_are_those_of_the_configuration() {
        let days = |preset: Preset| {
            let Config { lifetimes, pool, .. } = preset.config();
            let Lifetimes { rotate_after_s, valid_for_s, retain_for_s } = lifetimes;
            [rotate_after_s, valid_for_s, retain_for_s, pool.covers_s].map(|s| s / DAY_S)
        };
        assert_eq!(days(Preset::AvailabilityFirst), [7, 90, 30, 14]);
        assert_eq!(days(Preset::SecurityFirst), [1, 21, 7, 21]);
    }
}
