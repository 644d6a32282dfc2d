//! Reloads what changes while a node runs: its certificates and the backend keys.
//!
//! A mistake in these files could lock out every client. So files that fail a check are not used,
//! and raise the alarm `reload_failed`.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Notify, time::sleep};

use crate::{app::App, config::ConfigFile};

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

    let Some((file, backends)) = file.zip(app.authenticator.backends()) else { return };
    let hashes = file.backend_keys().map_err(|error| error.to_string());
    let error = hashes.and_then(|hashes| backends.replace(&hashes).map_err(str::to_owned)).err();

    let mut last_error = app.backend_keys_error.lock();
    if error.is_some() && error != *last_error {
        tracing::error!(error, "reload failed; the old backend keys stay in use");
    }
    *last_error = error;
}
