//! The section `http`: limits and timeouts. `settings.rs` explains each of them.

use std::{net::IpAddr, time::Duration};

use axum::http::{HeaderName, Uri};
use ipnet::IpNet;
use oncekey_types::limits;

use super::{
    error::{Error, all, gather},
    settings::Settings,
    sources::Setting,
};

const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest request must fit into a burst, however low the rate is.
const BURST_MIN_UNITS: u32 = 2000;
/// At a high rate, the burst is this many seconds of it.
const BURST_S: u32 = 10;
/// An address may save up for much longer, because the people behind it often act together. A class
/// that installs an app publishes over 100 KiB for each phone within a minute.
const ADDRESS_BURST_S: u32 = 300;

/// The limits and timeouts of the listeners.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Http {
    /// How long a client may take for the TLS handshake, for the headers of a request, and for each
    /// 8 KiB of a body or a response.
    pub io_timeout: Duration,
    pub idle_timeout: Duration,
    pub fetch_timeout: Duration,
    pub write_timeout: Duration,
    pub concurrency_max: usize,
    pub caller_units: UnitRate,
    pub connections_max: usize,
    pub drain_timeout: Duration,
}

/// A rate limit in units of work; `docs/reference/limits.md` lists the cost of each operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnitRate {
    /// Units per second; 0: no limit.
    pub per_s: u32,
    pub burst: u32,
}

impl UnitRate {
    /// Returns a quarter of this rate. Requests that an attacker may have sent, such as replays,
    /// get a separate budget of that size, so that they cannot use up the budget of the real
    /// client.
    pub(crate) fn small(self) -> Self {
        Self { per_s: self.per_s.div_ceil(4), burst: self.burst.div_ceil(4) }
    }

    /// Returns this rate without the long burst of an address, which only honest crowds need.
    pub(crate) fn with_short_burst(self) -> Self {
        let burst = self.per_s.saturating_mul(BURST_S).max(BURST_MIN_UNITS);
        Self { burst: burst.min(self.burst), ..self }
    }
}

/// The limits of each client address, and the proxies that may say what that address is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AddressLimits {
    pub connections_max: usize,
    pub units: UnitRate,
    pub exempt: Vec<IpNet>,
    pub trusted_proxies: Vec<IpNet>,
    pub forwarded_header: ForwardedHeader,
}

/// The header in which trusted proxies name the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForwardedHeader {
    XForwardedFor,
    Forwarded,
    /// The header of the PROXY protocol, which comes before the first byte of a connection.
    ProxyProtocol,
}

impl ForwardedHeader {
    /// Returns the name of the HTTP header, or `None` for the PROXY protocol.
    pub(crate) fn name(self) -> Option<HeaderName> {
        match self {
            Self::XForwardedFor => Some(HeaderName::from_static("x-forwarded-for")),
            Self::Forwarded => Some(HeaderName::from_static("forwarded")),
            Self::ProxyProtocol => None,
        }
    }
}

impl Http {
    /// The number of concurrent requests that one caller may have, so that it cannot take all
    /// permits.
    pub(crate) fn caller_active_max(&self) -> usize {
        (self.concurrency_max / 16).max(1)
    }

    pub(super) fn read(settings: &Settings) -> Result<Self, Error> {
        let http = &settings.http;
        let duration = |setting: &Setting<u64>| setting.milliseconds(1..=600_000);
        // A fetch takes a permit for each user, so there must be enough for the largest fetch.
        let concurrency_range = limits::USERS_PER_FETCH_MAX..=1_000_000;

        gather!(Self {
            io_timeout: IO_TIMEOUT,
            idle_timeout: duration(&http.idle_timeout_ms)?,
            fetch_timeout: duration(&http.fetch_timeout_ms)?,
            write_timeout: duration(&http.write_timeout_ms)?,
            concurrency_max: http.concurrency_max.within(concurrency_range)?,
            caller_units: units(&http.caller_units_per_s, BURST_S)?,
            connections_max: http.connections_max.within(1..=1_000_000)?,
            drain_timeout: duration(&http.drain_timeout_ms)?,
        })
    }
}

impl AddressLimits {
    pub(super) fn read(settings: &Settings) -> Result<Self, Error> {
        gather!(Self {
            connections_max: settings.http.address_connections_max.within(1..=1_000_000)?,
            units: units(&settings.http.address_units_per_s, ADDRESS_BURST_S)?,
            exempt: networks(&settings.http.exempt_addresses)?,
            trusted_proxies: networks(&settings.http.trusted_proxies)?,
            forwarded_header: forwarded_header(settings)?,
        })
    }
}

fn forwarded_header(settings: &Settings) -> Result<ForwardedHeader, Error> {
    let header = settings.http.forwarded_header.one_of(&[
        ("x-forwarded-for", ForwardedHeader::XForwardedFor),
        ("forwarded", ForwardedHeader::Forwarded),
        ("proxy-protocol", ForwardedHeader::ProxyProtocol),
    ])?;

    if header == ForwardedHeader::ProxyProtocol && settings.http.trusted_proxies.list()?.is_empty()
    {
        let reason =
            "is proxy-protocol, but no proxy is trusted to send it: set http.trusted_proxies";
        return Err(settings.http.forwarded_header.error(reason));
    }
    Ok(header)
}

fn units(per_s: &Setting<u32>, burst_s: u32) -> Result<UnitRate, Error> {
    let per_s = per_s.within(0..=1_000_000)?;
    Ok(UnitRate { per_s, burst: (per_s * burst_s).max(BURST_MIN_UNITS) })
}

/// Reads a list of networks and single addresses.
fn networks(setting: &Setting<Vec<String>>) -> Result<Vec<IpNet>, Error> {
    let network = |text: &String| {
        let address = || text.parse::<IpAddr>().ok().map(IpNet::from);
        text.parse().ok().or_else(address).ok_or_else(|| {
            let reason = format!("has {text:?}, which is neither an IP address nor a network");
            setting.error(reason)
        })
    };
    all(setting.list()?.iter().map(network))
}

/// Reads `http.allowed_origins`, and normalizes each origin to the form that a browser sends in the
/// header `Origin` (RFC 6454, section 6.2).
pub(super) fn allowed_origins(settings: &Settings) -> Result<Vec<String>, Error> {
    let setting = &settings.http.allowed_origins;
    let read = |text: &String| {
        origin(text).ok_or_else(|| {
            setting.error(format!(
                "has {text:?}, which is neither \"*\" nor a scheme with one host and no path, such as \
                 \"https://app.example.org\""
            ))
        })
    };
    all(setting.list()?.iter().map(read))
}

/// Lowercases an origin and removes its default port. Returns `None` if `text` is neither `*` nor
/// an origin.
fn origin(text: &str) -> Option<String> {
    if text == "*" {
        return Some(text.to_owned());
    }

    let url: Uri = text.to_ascii_lowercase().parse().ok()?;
    let scheme = url.scheme_str()?;
    let authority = url.authority()?.as_str();
    let authority = match (scheme, url.port_u16()) {
        ("https", Some(443)) | ("http", Some(80)) => url.host()?,
        _ => authority,
    };

    let is_bare = url.path() == "/" && url.query().is_none() && !text.contains(['*', '@']);
    is_bare.then(|| format!("{scheme}://{authority}"))
}
