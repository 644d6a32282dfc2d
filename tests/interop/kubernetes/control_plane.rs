//! A real control plane of Kubernetes: etcd, the API server, the controllers and the scheduler. It
//! has no kubelets, so no pod runs.

use std::{env, fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use oncekey_local::{
    Certs, Process, binary, log_tail,
    ports::Port,
    wait::{self, Seen},
};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{LIMIT, file, server};

pub(super) struct ControlPlane {
    processes: Vec<Process>,
    _ports: [Port; 3],
    dir: TempDir,
}

impl ControlPlane {
    pub(super) async fn start() -> Result<Self> {
        let (dir, ports) = (tempfile::tempdir()?, [Port::any()?, Port::any()?, Port::any()?]);
        let [etcd, peer, api] = ports.each_ref().map(Port::address);
        Certs::make(&binary::find()?, &dir.path().join("tls"), "kubernetes")?;
        fs::write(dir.path().join("tokens"), "secret,operator,1,system:masters\n")?;
        let cluster =
            json!({ "server": format!("https://{api}"), "certificate-authority": "tls/ca.pem" });
        let config = json!({
            "clusters": [{ "name": "it", "cluster": cluster }],
            "users": [{ "name": "it", "user": { "token": "secret" } }],
            "contexts": [{ "name": "it", "context": { "cluster": "it", "user": "it" } }],
            "current-context": "it",
        });
        fs::write(dir.path().join("kubeconfig"), config.to_string())?;
        // Helm warns of a file that others can read.
        fs::set_permissions(dir.path().join("kubeconfig"), fs::Permissions::from_mode(0o600))?;

        let mut plane = Self { processes: Vec::new(), _ports: ports, dir };
        plane.spawn(&format!(
            "etcd --listen-client-urls=http://{etcd} --advertise-client-urls=http://{etcd} \
             --listen-peer-urls=http://{peer}"
        ))?;
        // The two admission plugins that are off would wait for kubelets: to report machines ready,
        // and to end pods.
        plane.spawn(&format!(
            "kube-apiserver --etcd-servers=http://{etcd} --bind-address=127.0.0.1 --secure-port={} \
             --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --token-auth-file=tokens \
             --tls-cert-file=tls/server.pem --tls-private-key-file=tls/server-key.pem \
             --service-account-issuer=test --service-account-key-file=tls/server.pem \
             --service-account-signing-key-file=tls/server-key.pem \
             --disable-admission-plugins=TaintNodesByCondition,StorageObjectInUseProtection",
            api.port()
        ))?;
        plane.until("get --raw /readyz").await?;
        plane.spawn(
            "kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 \
             --controllers=serviceaccount,statefulset,job,disruption,persistentvolume-binder",
        )?;
        plane
            .spawn("kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0")?;
        Ok(plane)
    }

    /// The folder in which `kubectl` runs.
    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs `kubectl`, which must succeed without a warning, and returns its output.
    pub(super) async fn kubectl(&self, arguments: &str) -> Result<String> {
        let line = format!("kubectl --kubeconfig=kubeconfig --warnings-as-errors {arguments}");
        let output = tokio::process::Command::from(self.command(&line)?).output().await?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "kubectl {arguments}: {error}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Runs a shell script that may use `kubectl`, `helm` and `oncekey`. It must succeed without a
    /// warning.
    pub(super) async fn shell(&self, script: &str) -> Result<()> {
        let program = binary::find()?;
        let folder = program.parent().context("the program has no folder")?;
        let path = [&file("target/servers/bin"), folder, Path::new("/usr/bin"), Path::new("/bin")];
        let mut shell = tokio::process::Command::new("/bin/sh");
        shell.args(["-ec", script]).current_dir(self.dir()).env_clear();
        shell.env("PATH", env::join_paths(path)?).env("HOME", self.dir());
        shell.env("KUBECONFIG", self.dir().join("kubeconfig"));
        let output = shell.output().await?;
        let errors = String::from_utf8_lossy(&output.stderr);
        let has_warning = errors.to_lowercase().contains("warning");
        ensure!(output.status.success() && !has_warning, "{script}\n{errors}");
        Ok(())
    }

    pub(super) async fn get(&self, what: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.kubectl(&format!("get --output=json {what}")).await?)?)
    }

    /// Repeats a command of `kubectl` until it succeeds.
    pub(super) async fn until(&self, arguments: &str) -> Result<()> {
        wait::until(3 * LIMIT, "Kubernetes", async || {
            Ok(match self.kubectl(arguments).await {
                Ok(_) => Seen::Done(()),
                Err(error) => {
                    Seen::NotYet(format!("{error}{}", log_tail(&self.dir().join("log"), 20)?))
                }
            })
        })
        .await
    }

    fn spawn(&mut self, line: &str) -> Result<()> {
        self.processes.push(Process::spawn(self.command(line)?, &self.dir().join("log"))?);
        Ok(())
    }

    fn command(&self, line: &str) -> Result<Command> {
        let mut words = line.split_whitespace();
        let mut command = server(words.next().unwrap_or_default(), self.dir())?;
        command.args(words);
        Ok(command)
    }
}
