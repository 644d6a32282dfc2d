//! Refuses signed calls while the cluster's clock is wrong, as nodes with authentication do.
//!
//! The runs with wrong clocks have open nodes, which take any signature as valid. They would accept
//! writes with their own wrong date, which no device with a right clock can cause elsewhere.

use std::time::Duration;

use oncekey_api::{Code, Problem};
use oncekey_client::{
    handshake::error::CallError,
    http::HttpTransport,
    internal::{
        AttemptFailure, Attempts, Backend, Call, Credentials, Decoder, Method, Sending,
        Subscribing, Transport,
    },
};
use oncekey_types::TimestampMs;
use serde::de::IgnoredAny;

/// A signature is valid for this long.
const SKEW_MAX: Duration = Duration::from_secs(60);

pub(super) struct DateChecked {
    pub(super) nodes: HttpTransport,
    /// The clock of the device, which is right.
    pub(super) clock: Box<dyn Fn() -> TimestampMs + Send + Sync>,
}

impl DateChecked {
    /// Whether the last reply had a wrong date.
    fn is_skewed(&self) -> bool {
        let now = (self.clock)();
        let servers = self.nodes.server_time().unwrap_or(now);
        servers.since(now).max(now.since(servers)) > SKEW_MAX
    }

    fn check_date(&self) -> Result<(), CallError> {
        if !self.is_skewed() {
            return Ok(());
        }
        let problem = Problem::new(Code::RequestSignatureExpired, "the cluster's clock is wrong");
        let failure = AttemptFailure::Problem(problem);
        Err(CallError::Refused { failure, attempts: Attempts::default() })
    }
}

impl Transport for DateChecked {
    fn send<'a>(&'a self, call: &'a Call, decode: Decoder<'a>) -> Sending<'a> {
        if !matches!(call.credentials, Credentials::Signature(_)) {
            return self.nodes.send(call, decode);
        }

        Box::pin(async move {
            if call.method == Method::Get {
                let result = self.nodes.send(call, decode).await;
                self.check_date()?;
                return result;
            }

            if self.is_skewed() {
                // Any reply tells whether the date is still wrong.
                let read = Call { method: Method::Get, body: Vec::new().into(), ..call.clone() };
                drop(self.nodes.call::<IgnoredAny>(&read).await);
                self.check_date()?;
            }
            self.nodes.send(call, decode).await
        })
    }

    fn subscribe<'a>(&'a self, call: &'a Call) -> Subscribing<'a> {
        self.nodes.subscribe(call)
    }

    fn backend(&self) -> Backend<'_> {
        self.nodes.backend()
    }
}
