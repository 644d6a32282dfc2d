//! Sets and checks access keys, and erases users.

use oncekey_api::Problem;
use oncekey_http::{Call, Credentials};
use oncekey_state_machine::{
    command::{Caller, Command, Erase, PutAccessKey, Token},
    outcome::Refusal,
    query::{Query, QueryResult},
};
use oncekey_types::{CallerId, HashedAccessKey, IdempotencyKey, UserId};

use super::{Body, FakeServer, Inner, Owner, parse, user_id};

/// The caller of all identified fetches.
pub(super) fn anyone() -> Caller {
    Caller::Identified(CallerId::new("anyone").unwrap())
}

impl FakeServer {
    pub(crate) fn erase(&self, user: &str) {
        let erase = Erase {
            user: user_id(user),
            idempotency_key: IdempotencyKey::new("erasure").unwrap(),
            by: Token::Operator,
        };
        self.0.lock().commit(Command::Erase(erase)).unwrap();
    }
}

impl Inner {
    pub(super) fn put_access_key(&mut self, (user, device): Owner, call: &Call) -> Body {
        let key: HashedAccessKey = parse(call);
        self.check_write_time(key.time)?;

        let put = PutAccessKey { user, device: device.into(), key, by: self.credentials(call) };
        self.commit(Command::PutAccessKey(put)).map(|_| Vec::new())
    }

    /// Who makes a call about `user`. Refuses an access key that is not the user's.
    pub(super) fn caller(&self, user: &UserId, call: &Call) -> Result<Caller, Problem> {
        let Credentials::AccessKey(key) = &call.credentials else { return Ok(anyone()) };
        let hash = key.hash_for(user);
        if self.ask(&Query::AccessKey { user: user.clone() }) != QueryResult::AccessKey(Some(hash))
        {
            return Err(Refusal::WrongAccessKey.into());
        }
        Ok(Caller::Anonymous(hash))
    }
}
