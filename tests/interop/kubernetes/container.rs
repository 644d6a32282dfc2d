//! Turns the template of a pod into a command, as a kubelet would: with its arguments, environment,
//! files and probes.
//!
//! The paths of its volumes begin with a folder of the pod. `oncekey certs` stands in for
//! cert-manager.

use std::{
    collections::BTreeMap,
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use hyper::Method;
use oncekey_admin::http::Http;
use oncekey_client::{http::Tls, internal::Connector};
use oncekey_local::binary;
use serde_json::Value;
use tokio::time::{MissedTickBehavior, interval};

use super::chart::{Release, list, string, strings};
use crate::support::program;

pub(super) struct Container {
    pub(super) pod: String,
    pub(super) template: Value,
    /// Those of the template, and those that Kubernetes adds.
    pub(super) labels: BTreeMap<String, String>,
    /// The root of its file system.
    pub(super) root: PathBuf,
}

impl Container {
    fn spec(&self) -> &Value {
        &self.template["spec"]["containers"][0]
    }

    /// Puts the root before all paths of volumes in `text`.
    pub(super) fn within(&self, text: &str) -> Result<String> {
        let mut text = text.to_owned();
        for mount in list(&self.spec()["volumeMounts"])? {
            let path = string(&mount["mountPath"])?;
            text = text.replace(path, &format!("{}{path}", self.root.display()));
        }
        Ok(text)
    }

    /// Fills the volumes; a claim keeps what it has. `dir` has the CA in `certs`, and a folder for
    /// each of the `secrets`.
    pub(super) async fn mount(&self, release: &Release, dir: &Path) -> Result<()> {
        for mount in list(&self.spec()["volumeMounts"])? {
            let path = PathBuf::from(self.within(string(&mount["mountPath"])?)?);
            fs::create_dir_all(&path)?;
            let mut volumes = list(&self.template["spec"]["volumes"])?.iter();
            let Some(volume) = volumes.find(|volume| volume["name"] == mount["name"]) else {
                continue;
            };
            if let Some(name) = volume["configMap"]["name"].as_str() {
                for (file, text) in strings(&release.get("ConfigMap", name)?["data"])? {
                    fs::write(path.join(file), self.within(text)?)?;
                }
            } else if let Some(name) = volume["secret"]["secretName"].as_str() {
                for file in fs::read_dir(dir.join("secrets").join(name)).context(name.to_owned())? {
                    let file = file?;
                    fs::copy(file.path(), path.join(file.file_name()))?;
                }
            } else if let Some(csi) = volume.get("csi") {
                self.issue(&csi["volumeAttributes"], &dir.join("certs"), &path).await?;
            }
        }
        Ok(())
    }

    /// Writes a new certificate with the names and usages in `attributes` into the folder `volume`.
    async fn issue(&self, attributes: &Value, ca: &Path, volume: &Path) -> Result<()> {
        let attribute = |key: &str| attributes[format!("csi.cert-manager.io/{key}")].as_str();
        let names = attribute("dns-names").context("a certificate has no names")?;
        let names = names.replace("${POD_NAME}", &self.pod);

        let scratch = tempfile::tempdir()?;
        for file in ["ca.pem", "ca-key.pem"] {
            fs::copy(ca.join(file), scratch.path().join(file))?;
        }
        let mut arguments = vec!["certs".to_owned(), format!("--dir={}", scratch.path().display())];
        let mut names = names.split(',').chain(attribute("ip-sans"));
        let identity = names.next().and_then(|name| name.strip_suffix(".oncekey")?.split_once('.'));
        let (holder, cluster) = identity.context("the first name is not HOLDER.CLUSTER.oncekey")?;
        let key = if let Some(id) = holder.strip_prefix("node-") {
            arguments.extend(["node".into(), format!("--id={id}")]);
            format!("{holder}-key.pem")
        } else {
            arguments.push(holder.to_owned());
            format!("{holder}.pem")
        };
        arguments.push(format!("--cluster={cluster}"));
        arguments.extend(names.map(|name| format!("--name={name}")));
        program::succeeds(&arguments).await?;

        let pem = fs::read_to_string(scratch.path().join(format!("{holder}.pem")))?;
        let certificate = pem.split("-----BEGIN PRIVATE").next().unwrap_or_default();
        let key = fs::read_to_string(scratch.path().join(key))?.replace(certificate, "");
        fs::write(volume.join("tls.crt"), certificate)?;
        fs::write(volume.join("tls.key"), key)?;
        Ok(())
    }

    pub(super) fn arguments(&self) -> Result<Vec<&str>> {
        list(&self.spec()["args"])?.iter().map(string).collect()
    }

    /// The program with these `arguments`, in the environment of the container.
    pub(super) fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut environment = BTreeMap::<&str, String>::new();
        for variable in self.spec()["env"].as_array().into_iter().flatten() {
            let mut value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                Some(field) => self.label(field)?,
                None => self.within(string(&variable["value"])?)?,
            };
            for (name, earlier) in &environment {
                value = value.replace(&format!("$({name})"), earlier);
            }
            environment.insert(string(&variable["name"])?, value);
        }
        let mut command = Command::new(binary::find()?);
        command.env_clear().envs(environment);
        for argument in arguments {
            command.arg(self.within(argument)?);
        }
        Ok(command)
    }

    fn label(&self, field: &str) -> Result<String> {
        let key = field.strip_prefix("metadata.labels['").and_then(|key| key.strip_suffix("']"));
        let value = key.and_then(|key| self.labels.get(key));
        value.cloned().with_context(|| format!("the pod has no {field}"))
    }

    /// The probe with this `name`, if the container has one that sends requests.
    pub(super) fn probe(&self, name: &str, address: Ipv4Addr) -> Result<Option<Probe>> {
        let probe = &self.spec()[name];
        let Some(request) = probe.get("httpGet") else { return Ok(None) };
        let ports = list(&self.spec()["ports"])?;
        let port = ports.iter().find(|port| port["name"] == request["port"]);
        let port = &port.context("the container has no such port")?["containerPort"];
        let scheme = string(&request["scheme"])?.to_lowercase();
        let seconds =
            |key: &str| probe[key].as_u64().map(Duration::from_secs).context(key.to_owned());
        // A kubelet does not verify certificates.
        let tls = Tls::pinned(&fs::read(self.within("/run/oncekey/node/tls.crt")?)?)?;
        Ok(Some(Probe {
            url: format!("{scheme}://{address}:{port}{}", string(&request["path"])?),
            http: Http::with_timeout(seconds("timeoutSeconds")?)
                .with_connector(Connector::with_tls(tls)),
            period: seconds("periodSeconds")?,
            failures_max: probe["failureThreshold"].as_u64().context("failureThreshold")?,
        }))
    }
}

pub(super) struct Probe {
    url: String,
    http: Http,
    period: Duration,
    failures_max: u64,
}

impl Probe {
    pub(super) async fn once(&self) -> Result<()> {
        self.http.request(Method::GET, &self.url).await?.expect_success()
    }

    /// Waits for one period, and probes until the first success. Fails after too many failures in a
    /// row.
    pub(super) async fn until_success(&self) -> Result<()> {
        let mut ticks = interval(self.period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        let mut failures = 0;
        loop {
            ticks.tick().await;
            let Err(error) = self.once().await else { return Ok(()) };
            failures += 1;
            ensure!(failures < self.failures_max, "{failures} failures: {error:#}");
        }
    }
}
