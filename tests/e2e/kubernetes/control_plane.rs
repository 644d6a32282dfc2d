//! A real control plane of Kubernetes: etcd, the API server and the controllers. It has no machines, so no pod runs.

use std::{fs, path::Path, process::Command};

use anyhow::{Result, ensure};
use oncekey_local::{
    Certs, Process, binary, log_tail,
    ports::Port,
    wait::{self, Seen},
};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{LIMIT, server};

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
            "contexts": [{ "name": "it", "context": { "cluster": "it", "user": "it", "namespace": "oncekey" } }],
            "current-context": "it",
        });
        fs::write(dir.path().join("kubeconfig"), config.to_string())?;

        let mut plane = Self { processes: Vec::new(), _ports: ports, dir };
        plane.spawn(&format!(
            "etcd --listen-client-urls=http://{etcd} --advertise-client-urls=http://{etcd} \
             --listen-peer-urls=http://{peer}"
        ))?;
        plane.spawn(&format!(
            "kube-apiserver --etcd-servers=http://{etcd} --bind-address=127.0.0.1 --secure-port={} \
             --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --token-auth-file=tokens \
             --tls-cert-file=tls/server.pem --tls-private-key-file=tls/server-key.pem \
             --service-account-issuer=test --service-account-key-file=tls/server.pem \
             --service-account-signing-key-file=tls/server-key.pem",
            api.port()
        ))?;
        plane.until("get --raw /readyz").await?;
        plane.spawn(
            "kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 \
             --controllers=serviceaccount,statefulset,job,disruption",
        )?;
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
