//! Changes of keys that the user is told or asked about, and the number that two users compare.

use oncekey_types::UserId;
use oncekey_x3dh::SafetyNumber;

use super::Messenger;
use crate::{
    flows::safety_number,
    keystore::KeyStoreError,
    messenger::{Error, Question, QuestionKind},
    protocol::{Change, TrustDecision, TrustEvent},
    transport::Transport,
};

impl<T: Transport> Messenger<T> {
    /// All questions without an answer, also those that the inbox has shown already.
    pub async fn questions(&self) -> Result<Vec<Question>, Error> {
        self.open_questions(true).await
    }

    /// Stores the user's answer, and lets the messages go on that have waited for it. Read the inbox and empty the outbox
    /// next.
    ///
    /// # Errors
    ///
    /// [`Error::QuestionClosed`] if the keys have changed again since the question was shown.
    pub async fn answer(&self, question: &Question, answer: TrustDecision) -> Result<(), Error> {
        self.store_answer(question, answer).await?;
        let is_new_account = answer == TrustDecision::Accept
            && matches!(question.kind, QuestionKind::AccountChanged { .. });
        let user = question.user.clone();
        self.steps(move |local, store| {
            local.transact(store, |step| {
                if is_new_account && user != *step.me() {
                    local.adopt_held_access_key(step, &user)?;
                    step.share_contact(&user, step.trust(&user)?.account())?;
                }
                step.tx.wake_held(&user, step.now)?;
                step.tx.wake(Some(&user), step.now)
            })
        })
        .await?;
        self.check(&question.user).await
    }

    /// The number that this user and another compare in person or on the phone: 60 digits, or a QR code. If both see the
    /// same, nobody is between them. It covers all their devices, and changes only when one of them starts over.
    ///
    /// # Errors
    ///
    /// [`Error::Keys`] if the user's keys are not known and cannot be read, and those of [`sync`](Self::sync) if there
    /// was none yet.
    pub async fn safety_number(&self, user: &str) -> Result<SafetyNumber, Error> {
        let user = UserId::new(user)?;
        self.look_up(&user).await?;
        let number = self
            .steps(move |local, store| Ok(safety_number::now(store, &local.device, &user)))
            .await?;
        number.map_err(Error::of_safety_number)
    }

    pub(super) async fn store_answer(
        &self,
        question: &Question,
        answer: TrustDecision,
    ) -> Result<(), Error> {
        let event = question.event.clone();
        match self.steps(move |local, store| store.answer(&event, answer, local.now)).await {
            Err(Error::Store(KeyStoreError::Stale)) => Err(Error::QuestionClosed),
            stored => stored,
        }
    }

    pub(super) async fn open_questions(&self, with_shown: bool) -> Result<Vec<Question>, Error> {
        self.steps(move |local, store| {
            let events = local.transact(store, |step| step.tx.open_events(with_shown))?;
            let questions = events.into_iter().filter_map(|event| {
                let safety_number = match &event.change {
                    Change::Account(changed) if changed.user != *local.device.user() => {
                        safety_number::if_accepted(store, &local.device, changed).ok()
                    }
                    _ => None,
                };
                question(event, safety_number)
            });
            Ok(questions.collect())
        })
        .await
    }
}

fn question(event: TrustEvent, safety_number: Option<SafetyNumber>) -> Option<Question> {
    let kind = match &event.change {
        Change::Devices(changed) => QuestionKind::DevicesChanged {
            added: changed.added.iter().chain(&changed.renewed).map(|it| it.device).collect(),
            removed: changed.removed.clone(),
            are_waiting: !changed.trusted,
        },
        Change::Account(_) => QuestionKind::AccountChanged { safety_number },
        Change::StartOver(it) => QuestionKind::StartOver { device: it.device, at: it.at },
        Change::Unconfirmed(_) => QuestionKind::Unconfirmed,
        // A messenger trusts only listed devices, so the first two mean that a server has shown a key beside the list.
        Change::Identity(_)
        | Change::Unlisted(_)
        | Change::Contradiction(_)
        | Change::LogContradiction(_) => QuestionKind::Contradiction,
    };
    let user = UserId::new(std::str::from_utf8(event.change.user()).ok()?).ok()?;
    Some(Question { user, kind, event: Box::new(event) })
}
