//! Reloads what changes while a node runs: its certificates and the backend keys.
//!
//! A mistake in these files could lock out every client. So files that fail a check are not used,
//! and raise the alarm `reload_failed`. So do settings with which the node would not start again.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Notify, time::sleep};

use crate::{
    app::App,
    config::{ConfigFile, shared},
};

/// Checks the files after each `interval`, and at once when `requested` is notified. Runs until the
/// future is dropped.
pub(crate) async fn watch(
    app: Arc<App>,
    file: Option<ConfigFile>,
    interval: Duration,
    requested: Arc<Notify>,
) {
    loop {
        for certificate in &app.certificates.all {
            certificate.warn_if_expiring(app.now().to_seconds(), app.expiry_warning);
        }

        tokio::select! {
            () = sleep(interval) => {}
            () = requested.notified() => {
                tracing::info!("reloading certificates and backend keys; other settings need a restart");
            }
        }

        let blocking = &app.node.environment().blocking;
        let app = Arc::clone(&app);
        let file = file.clone();
        if blocking.run(move || reload(&app, file.as_ref())).await.is_err() {
            tracing::error!("reloading certificates and backend keys failed");
        }
    }
}

fn reload(app: &App, file: Option<&ConfigFile>) {
    for certificate in &app.certificates.all {
        certificate.reload();
    }

    let error = file.and_then(|file| reload_settings(app, file).err());
    let mut last_error = app.settings_error.lock();
    if error.is_some() && error != *last_error {
        tracing::error!(error, "reload failed; the node does not use all of its settings file");
    }
    *last_error = error;
}

fn reload_settings(app: &App, file: &ConfigFile) -> Result<(), String> {
    let draft = file.read().map_err(|error| error.to_string())?;
    let keys = draft.backend_keys().map_err(|error| error.to_string())?;

    // A valid list takes effect whatever else is wrong with the file, because it may lock out a
    // thief. An absent one does not, because a file that is half written looks like that.
    let mut is_absent = false;
    match (keys, app.authenticator.backends()) {
        (Some(keys), Some(backends)) => {
            backends.replace(&keys.listed);
            app.node.report_setting(shared::BACKEND_KEYS, keys.reported);
        }
        (None, Some(backends)) => is_absent = !backends.is_empty(),
        (_, None) => {}
    }

    if is_absent {
        let advice = "to remove the last key, set it to []";
        return Err(format!("auth.backend_keys is absent, so the old keys stay valid; {advice}"));
    }
    file.check(&draft).map_err(|error| error.to_string())
}
