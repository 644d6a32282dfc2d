//! Calls to the server, and the faults that a test injects into them.

use oncekey_types::{Epoch, TimestampMs};
use serde::de::DeserializeOwned;

use super::{FakeServer, Fault};
use crate::transport::{
    AttemptFailure, AttemptVerdict, Attempts, Call, CallError, Response, ResponseRoute, Transport,
    decode_reply,
};

impl FakeServer {
    /// The calls since this was last called.
    pub(crate) fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.0.lock().calls)
    }
}

impl Transport for FakeServer {
    fn server_time(&self) -> Option<TimestampMs> {
        Some(self.0.lock().now())
    }

    fn epoch(&self) -> Option<Epoch> {
        Some(self.0.lock().epoch())
    }

    async fn call<R: DeserializeOwned + Send>(
        &self,
        call: &Call,
    ) -> Result<Response<R>, CallError> {
        let fault = self.0.lock().receive(call);
        let reply = match fault {
            Some(Fault::LoseRequest) => Err(AttemptFailure::Connect),
            Some(Fault::Refuse(problem)) => Err(AttemptFailure::Problem(problem)),
            Some(Fault::LoseReply) => {
                self.answer(call);
                Err(AttemptFailure::Timeout)
            }
            None => match self.answer(call).body {
                Ok(body) => decode_reply(200, &body),
                Err(problem) => Err(AttemptFailure::Problem(problem)),
            },
        };
        let mut attempts = Attempts::default();
        attempts.record("fake:1".to_owned(), &reply, std::time::Duration::ZERO);
        match reply {
            Ok(reply) => {
                let route = ResponseRoute { epoch: self.epoch(), ..ResponseRoute::default() };
                Ok(Response { reply, route, attempts })
            }
            Err(failure) => Err(match failure.verdict() {
                AttemptVerdict::Refused => CallError::Refused { failure, attempts },
                AttemptVerdict::NotDone => CallError::Unavailable { failure, attempts },
                AttemptVerdict::Unknown => CallError::Unknown { failure, attempts },
            }),
        }
    }
}
