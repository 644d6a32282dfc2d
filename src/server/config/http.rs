//! The section `http`: limits and timeouts, which `deploy/node.toml` explains.

use std::{net::IpAddr, time::Duration};

use axum::http::HeaderName;
use ipnet::IpNet;
use oncekey_types::limits;

use super::{Error, Settings};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Http {
    pub body_max_bytes: usize,
    pub header_timeout: Duration,
    pub idle_timeout: Duration,
    pub body_timeout: Duration,
    pub send_timeout: Duration,
    pub fetch_timeout: Duration,
    pub write_timeout: Duration,
    pub concurrency_max: usize,
    pub caller_units: UnitRate,
    pub connections_max: usize,
    pub event_streams_max: usize,
    pub drain_timeout: Duration,
}

/// A rate limit in units of work; `docs/threat-model.md` says what costs how many.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnitRate {
    /// Units per second; 0: no limit.
    pub per_s: u32,
    pub burst: u32,
}

impl UnitRate {
    /// The rate of requests that anyone may have sent, beside those of a client with this rate.
    pub(crate) fn small(self) -> Self {
        Self { per_s: self.per_s.div_ceil(4), burst: self.burst.div_ceil(4) }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AddressLimits {
    pub connections_max: usize,
    pub units: UnitRate,
    pub exempt: Vec<IpNet>,
    pub trusted_proxies: Vec<IpNet>,
    pub forwarded_header: ForwardedHeader,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForwardedHeader {
    XForwardedFor,
    Forwarded,
}

impl ForwardedHeader {
    pub(crate) fn name(self) -> HeaderName {
        HeaderName::from_static(match self {
            Self::XForwardedFor => "x-forwarded-for",
            Self::Forwarded => "forwarded",
        })
    }
}

impl Http {
    /// Maximum of concurrent requests of one caller.
    pub(crate) fn caller_active_max(&self) -> usize {
        (self.concurrency_max / 16).max(1)
    }

    pub(super) fn read(settings: &Settings) -> Result<Self, Error> {
        let duration = |key| settings.milliseconds(key, 1..=600_000);
        Ok(Self {
            body_max_bytes: settings
                .integer("http.body_max_bytes", 8192..=limits::BODY_MAX_BYTES)?,
            header_timeout: duration("http.header_timeout_ms")?,
            idle_timeout: duration("http.idle_timeout_ms")?,
            body_timeout: duration("http.body_timeout_ms")?,
            send_timeout: duration("http.send_timeout_ms")?,
            fetch_timeout: duration("http.fetch_timeout_ms")?,
            write_timeout: duration("http.write_timeout_ms")?,
            // A fetch takes a place for each user.
            concurrency_max: settings
                .integer("http.concurrency_max", limits::USERS_PER_FETCH_MAX..=1_000_000)?,
            caller_units: units(settings, "http.caller_units_per_s", "http.caller_units_burst")?,
            connections_max: settings.integer("http.connections_max", 1..=1_000_000)?,
            event_streams_max: settings.integer("http.event_streams_max", 0..=1_000_000)?,
            drain_timeout: duration("http.drain_timeout_ms")?,
        })
    }
}

impl AddressLimits {
    pub(super) fn read(settings: &Settings) -> Result<Self, Error> {
        let headers = [
            ("x-forwarded-for", ForwardedHeader::XForwardedFor),
            ("forwarded", ForwardedHeader::Forwarded),
        ];
        Ok(Self {
            connections_max: settings.integer("http.address_connections_max", 1..=1_000_000)?,
            units: units(settings, "http.address_units_per_s", "http.address_units_burst")?,
            exempt: networks(settings, "http.exempt_addresses")?,
            trusted_proxies: networks(settings, "http.trusted_proxies")?,
            forwarded_header: settings.one_of("http.forwarded_header", &headers)?,
        })
    }
}

fn units(settings: &Settings, per_s: &'static str, burst: &'static str) -> Result<UnitRate, Error> {
    Ok(UnitRate {
        per_s: settings.integer(per_s, 0..=1_000_000)?,
        burst: settings.integer(burst, 1..=1_000_000)?,
    })
}

/// Networks, or single addresses.
fn networks(settings: &Settings, key: &'static str) -> Result<Vec<IpNet>, Error> {
    let network = |text: &String| {
        let address = || text.parse::<IpAddr>().ok().map(IpNet::from);
        text.parse().ok().or_else(address).ok_or_else(|| {
            let reason = format!("has {text:?}, which is neither an IP address nor a network");
            settings.error(key, reason)
        })
    };
    settings.list(key)?.iter().map(network).collect()
}
