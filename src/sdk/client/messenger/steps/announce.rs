//! Tells the contacts and the user's other devices that the device list has changed.

use oncekey_trust::Gate;

use super::step::{Result, Step, new_id};
use crate::protocol::packet::{Body, Transmission};

impl Step<'_> {
    /// Sends notices and a snapshot if this user's device list has changed since the last call, and
    /// only a snapshot if this device was restored. A notice needs no session, so it brings a new
    /// device its pairing proof before that device has prekeys.
    pub(in crate::messenger) fn announce_devices(&self) -> Result<()> {
        let own = self.tx.own_state()?;
        let record = self.tx.trust(self.me())?;
        let Some(seq) = record.list().map(|list| list.seq()) else { return Ok(()) };

        self.tx.update_own_state(|own| own.announced = Some(seq))?;
        if !self.is_listed()? {
            return Ok(());
        }

        let has_changed = own.announced.is_some_and(|announced| announced != seq);
        if has_changed {
            self.notify_everybody()?;
        }
        if own.announced.is_some_and(|announced| record.has_lost_device_after(announced)) {
            self.announce_removal_to_untrusted()?;
        }
        if has_changed || own.is_restored {
            self.send_snapshot()?;
        }
        Ok(())
    }

    /// Sends one notice to the users who otherwise get nothing, because they are blocked or their
    /// account key is in doubt. The thief of the removed device may have arranged that, so that
    /// they go on trusting him.
    ///
    /// The notice may reach an impostor, so it has no access key. It says only that there is a new
    /// device list, which anybody can read at the servers.
    fn announce_removal_to_untrusted(&self) -> Result<()> {
        let transmission = Transmission { id: new_id(), number: 1, sent_at: self.now };
        for gate in self.untrusted_contacts()? {
            for peer in gate.possible_devices() {
                let envelope = self.seal_with(&peer, Body::Notice { transmission }, None, 0)?;
                self.tx.queue_removal_notice(&peer, &envelope)?;
            }
        }
        Ok(())
    }

    /// The users who rely on our device list, but are blocked or have an account key in doubt.
    pub(in crate::messenger) fn untrusted_contacts(&self) -> Result<Vec<Gate>> {
        let mut untrusted = Vec::new();
        for record in self.tx.known_users()? {
            let gate = self.gate_of(record);
            let is_trusted = gate.user() == self.me() || gate.check_account().is_ok();
            if !is_trusted && self.is_in_touch(&gate)? {
                untrusted.push(gate);
            }
        }
        Ok(untrusted)
    }
}
