//! The types of individual options, and their validation.

use std::time::Duration;

use oncekey_client::{config, http};
use oncekey_types::limits;

use crate::OncekeyError;

/// Other languages write "for ever" as their largest duration, which would overflow the client's timers.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// How long signed prekeys live. Fractions of a second are ignored.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct Lifetimes {
    /// The age at which an online device rotates its signed prekey; at least a second.
    pub rotate_after: Duration,
    /// How long senders accept a signed prekey; longer than `rotate_after`.
    pub valid_for: Duration,
    /// How long the private key of a rotated signed prekey is kept, for first messages that arrive late.
    pub retain_for: Duration,
}

/// The size of a device's pool of one-time prekeys.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum PoolPlan {
    /// The pool is sized so that it runs out in fewer than one of 10,000 offline periods, but has at most 1,000
    /// prekeys.
    Demand {
        /// How many devices start a session with this one per day.
        arrivals_per_day: u32,
        /// The longest offline period to prepare for.
        offline: Duration,
        /// How often the device should have to upload while it is online.
        upload_every: Duration,
    },
    /// The application chooses the size.
    Fixed {
        /// The device refills the pool when it has this many prekeys or fewer.
        watermark: u32,
        /// The size of the refilled pool: more than `watermark`, and at most 1,000.
        target: u32,
    },
}

/// Exponential backoff with jitter: each pause is random, below a bound that doubles with every attempt.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct Backoff {
    /// The bound of the first pause; 100 ms by default.
    pub first: Duration,
    /// The highest bound; 5 seconds by default, and at most a day.
    pub cap: Duration,
}

impl Lifetimes {
    pub(crate) fn parse(self) -> Result<config::Lifetimes, OncekeyError> {
        let lifetimes = config::Lifetimes {
            rotate_after_s: self.rotate_after.as_secs(),
            valid_for_s: self.valid_for.as_secs(),
            retain_for_s: self.retain_for.as_secs(),
        };
        if !(1..lifetimes.valid_for_s).contains(&lifetimes.rotate_after_s) {
            let rule = "it must be rotated after at least a second, and before it expires";
            return Err(OncekeyError::invalid("the signed prekey's lifetime", rule));
        }
        Ok(lifetimes)
    }
}

impl PoolPlan {
    pub(crate) fn parse(self) -> Result<config::PoolPlan, OncekeyError> {
        match self {
            Self::Demand { arrivals_per_day, offline, upload_every } => {
                let demand = config::Demand { arrivals_per_day, offline, upload_every };
                Ok(config::PoolPlan::new(&demand))
            }
            Self::Fixed { watermark, target } => {
                let limit = limits::POOL_MAX;
                if target <= watermark || target as usize > limit {
                    let rule =
                        format!("its target must be above its watermark, and at most {limit}");
                    return Err(OncekeyError::invalid("the pool", rule));
                }
                Ok(config::PoolPlan { watermark, batch: target - watermark, target, covers_s: 0 })
            }
        }
    }
}

impl Backoff {
    pub(crate) fn parse(self) -> Result<http::Backoff, OncekeyError> {
        Ok(http::Backoff { first: self.first, cap: check_timeout("the backoff's cap", self.cap)? })
    }
}

pub(crate) fn check_timeout(option: &str, timeout: Duration) -> Result<Duration, OncekeyError> {
    if timeout.is_zero() || timeout > TIMEOUT_MAX {
        return Err(OncekeyError::invalid(option, "it must be more than zero, and at most a day"));
    }
    Ok(timeout)
}
