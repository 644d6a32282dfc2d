//! Lies: the changes that dishonest servers make to their replies.

use oncekey_api::{
    Problem,
    bundle::{Fetched, FetchedMany, UserOutcome},
    keys::KeyCounts,
    path,
    user::User,
};
use oncekey_http::{Call, Method};
use oncekey_types::{Epoch, key::DeviceList};
use serde::{Serialize, de::DeserializeOwned};

use super::{FakeServer, is_count, linked, user_id};

/// A reply on its way out.
pub(crate) struct Reply {
    pub(crate) body: Result<Vec<u8>, Problem>,
    /// The epoch that the node names over HTTP.
    pub(crate) epoch: Epoch,
}

/// Changes the reply to a call.
pub(crate) type Lie = Box<dyn FnMut(&Call, &mut Reply) + Send>;

impl FakeServer {
    /// Applies `lie` to all later replies of this node, after the lies that were added before.
    pub(crate) fn lie(&self, lie: Lie) {
        self.1.lock().push(lie);
    }

    /// Sends no more lies.
    pub(crate) fn be_honest(&self) {
        self.1.lock().clear();
    }

    /// Shows a device list in place of the stored one.
    pub(crate) fn show_list(&self, list: Option<DeviceList>) {
        let seq = list.clone().map(|list| linked(list).seq);
        self.lie(shown(move |user| user.device_list.clone_from(&list)));
        self.lie(fetched(move |fetched| fetched.device_list_seq = seq));
    }
}

impl Reply {
    pub(crate) fn change<T: Serialize + DeserializeOwned>(&mut self, lie: &mut impl FnMut(&mut T)) {
        if let Ok(body) = &mut self.body {
            let mut reply = serde_json::from_slice(body).unwrap();
            lie(&mut reply);
            *body = serde_json::to_vec(&reply).unwrap();
        }
    }
}

/// Changes the bundles of every user in the reply to a fetch.
pub(crate) fn fetched(mut lie: impl FnMut(&mut Fetched) + Send + 'static) -> Lie {
    Box::new(move |call, reply| match call.path.strip_suffix("/bundles") {
        Some("/v1") => reply.change(&mut |many: &mut FetchedMany| {
            for result in &mut many.results {
                if let UserOutcome::Fetched(fetched) = &mut result.outcome {
                    lie(fetched);
                }
            }
        }),
        Some(_) => reply.change(&mut lie),
        None => {}
    })
}

/// Changes the replies to lookups of users (`GET /v1/users/{user}`).
pub(crate) fn shown(mut lie: impl FnMut(&mut User) + Send + 'static) -> Lie {
    Box::new(move |call, reply| {
        if call.method == Method::Get && call.path.matches('/').count() == 3 {
            reply.change(&mut lie);
        }
    })
}

/// Changes the counts that devices read.
pub(crate) fn counted(mut lie: impl FnMut(&mut KeyCounts) + Send + 'static) -> Lie {
    Box::new(move |call, reply| {
        if is_count(call) {
            reply.change(&mut lie);
        }
    })
}

/// Answers all calls about `user` as the server `other` does.
pub(crate) fn another_world(user: &str, other: FakeServer) -> Lie {
    let about = path::user(&user_id(user));
    Box::new(move |call, reply| {
        if call.path.starts_with(&about) {
            *reply = other.answer(call);
        }
    })
}
