//! Decides which requests are traced: those that ask for it (W3C Trace Context: a `traceparent`
//! header with the sampled flag), and some at random, up to a number per second.

#[cfg(feature = "otlp")]
mod otlp;

use std::sync::Arc;

use axum::http::HeaderMap;
use oncekey_api::Code;
use oncekey_raft::trace::{Attribute, Span, SpanKind, SpanSink, TraceContext};
use rand::RngExt as _;
use tokio::time::Instant;

use crate::telemetry::counters::SpanCounts;

#[cfg(feature = "otlp")]
pub(crate) use self::otlp::Exporter;

use crate::{
    config::{self, UnitRate},
    limits::rate_limit::{Budget, RateLimit},
};

/// Any client can ask for a trace, so the rate of traced requests is limited.
const TRACE_RATE: UnitRate = UnitRate { per_s: 100, burst: 100 };

pub(crate) struct Tracing {
    spans: Option<Arc<dyn SpanSink>>,
    sampled_per_million: u32,
    budget: Arc<Budget>,
    pub(crate) counts: Arc<SpanCounts>,
}

/// The span of a request that is being served.
pub(crate) struct Traced {
    pub(crate) context: TraceContext,
    parent: Option<u64>,
    began: Instant,
}

impl Tracing {
    pub(crate) fn new(
        settings: &config::Trace,
        spans: Option<Arc<dyn SpanSink>>,
        counts: Arc<SpanCounts>,
    ) -> Self {
        Self {
            spans,
            sampled_per_million: settings.sampled_per_million,
            budget: RateLimit::new("traces", "tracing has", TRACE_RATE).budget(),
            counts,
        }
    }

    /// Begins the span of a request, or returns `None` if the request is not traced.
    pub(crate) fn begin(&self, headers: &HeaderMap) -> Option<Traced> {
        self.spans.as_ref()?;

        // The caller's sampling decision wins. Only requests without one are sampled at random.
        let header = headers.get("traceparent").and_then(|value| value.to_str().ok());
        let (context, parent) = match header.and_then(parse) {
            Some((_, false)) => return None,
            Some((parent, true)) => (parent.child(), Some(parent.span)),
            None if rand::rng().random_ratio(self.sampled_per_million, 1_000_000) => {
                (TraceContext::new(), None)
            }
            None => return None,
        };

        self.budget.try_spend(1).ok()?;
        Some(Traced { context, parent, began: Instant::now() })
    }

    /// Records the span of a request that has been answered.
    pub(crate) fn end(&self, traced: &Traced, name: &'static str, status: u16, code: Option<Code>) {
        let Some(spans) = &self.spans else { return };

        let mut attributes = vec![
            ("oncekey.endpoint", Attribute::Word(name)),
            ("http.response.status_code", Attribute::Number(status.into())),
        ];
        attributes.extend(code.map(|code| ("oncekey.problem", Attribute::Word(code.as_str()))));

        spans.record(Span {
            name,
            context: traced.context,
            parent: traced.parent,
            kind: SpanKind::Server,
            began: traced.began,
            ended: Instant::now(),
            attributes,
        });
    }
}

/// Parses a `traceparent` header into its context and its sampled flag. Returns `None` if the
/// header is malformed.
fn parse(header: &str) -> Option<(TraceContext, bool)> {
    let mut parts = header.split('-');
    let mut hex = |digits: usize| {
        let part = parts.next()?;
        let lower = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        (part.len() == digits && part.bytes().all(lower)).then_some(part)
    };

    let version = hex(2)?;
    let trace = hex(32)?;
    let span = hex(16)?;
    let flags = hex(2)?;
    // Version 00 has no further fields, later versions may have some, and version ff is invalid.
    if version == "ff" || version == "00" && parts.next().is_some() {
        return None;
    }

    let trace = u128::from_str_radix(trace, 16).ok().filter(|trace| *trace != 0)?;
    let span = u64::from_str_radix(span, 16).ok().filter(|span| *span != 0)?;
    let flags = u8::from_str_radix(flags, 16).ok()?;
    Some((TraceContext { trace, span }, flags & 1 == 1))
}

/// For the fuzz targets: trace, span and sampled flag of a `traceparent`.
#[cfg(feature = "test-util")]
pub fn traceparent(header: &str) -> Option<(u128, u64, bool)> {
    parse(header).map(|(context, asked)| (context.trace, context.span, asked))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_traceparent_is_read_as_the_standard_says() {
        const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
        let context =
            TraceContext { trace: 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736, span: 0xf067 };
        let with = |version: &str, end: &str| format!("{version}-{TRACE}-000000000000f067-{end}");
        assert_eq!(parse(&with("00", "01")), Some((context, true)));
        assert_eq!(parse(&with("00", "00")), Some((context, false)));
        assert_eq!(parse(&with("00", "03")), Some((context, true)), "another flag");
        assert_eq!(parse(&with("cc", "01-more")), Some((context, true)), "a later version");
        for bad in [
            String::new(),
            with("ff", "01"),
            with("00", "01-more"),
            with("00", "1"),
            with("0", "01"),
            with("00", "01").to_uppercase(),
            with("00", "01").replace(TRACE, &"0".repeat(32)),
            with("00", "01").replace("f067", "0000"),
            format!("00-{TRACE}"),
        ] {
            assert_eq!(parse(&bad), None, "{bad}");
        }
    }
}
