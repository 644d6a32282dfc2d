//! Calls to the server, and the faults that a test injects into them.

use bytes::Bytes;
use oncekey_http::{
    AttemptFailure, AttemptVerdict, Attempts, Backend, Call, CallError, Decoder, Response,
    ResponseRoute, Sending, Subscribing, Transport,
};

use super::{FakeServer, Fault};

impl FakeServer {
    /// The calls since this was last called.
    pub(crate) fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.0.lock().calls)
    }

    /// Makes one attempt at `call`, with the next queued fault.
    fn carry(&self, call: &Call, decode: Decoder<'_>) -> Result<Response<Bytes>, CallError> {
        let fault = self.0.lock().receive(call);
        let mut attempts = Attempts::default();
        let mut record = |reply: &Result<Bytes, AttemptFailure>| {
            attempts.record("fake:1".to_owned(), reply, std::time::Duration::ZERO);
        };
        let reply = match fault {
            Some(Fault::LoseRequest) => Err(AttemptFailure::Connect),
            Some(Fault::Refuse(problem)) => Err(AttemptFailure::Problem(problem)),
            Some(Fault::RefuseRetry(problem)) => {
                record(&Err(AttemptFailure::Timeout));
                Err(AttemptFailure::Problem(problem))
            }
            Some(Fault::LoseReply) => {
                self.answer(call);
                Err(AttemptFailure::Timeout)
            }
            None => match self.answer(call).body {
                Ok(body) => decode(200, &body).map(|()| Bytes::from(body)),
                Err(problem) => Err(AttemptFailure::Problem(problem)),
            },
        };

        record(&reply);
        match reply {
            Ok(reply) => {
                let epoch = Some(self.0.lock().epoch());
                let route = ResponseRoute { epoch, ..ResponseRoute::default() };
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

impl Transport for FakeServer {
    fn send<'a>(&'a self, call: &'a Call, decode: Decoder<'a>) -> Sending<'a> {
        Box::pin(async move { self.carry(call, decode) })
    }

    fn subscribe<'a>(&'a self, _: &'a Call) -> Subscribing<'a> {
        Box::pin(async move { self.open_events() })
    }

    fn backend(&self) -> Backend<'_> {
        let inner = self.0.lock();
        Backend::InProcess(inner.epoch(), inner.date())
    }
}
