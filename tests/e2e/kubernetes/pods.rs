//! Runs the pods of `deploy/kubernetes` as processes, as Kubernetes would: with the arguments, the
//! environment, the files and the probes of the manifests.
//!
//! Each pod has a loopback address of its own, which changes when the pod is started again, and the
//! names of the others (`shim/pod_network.c`). Paths begin with a folder of the pod. `oncekey.example.org` and
//! `accounts.example.org` are replaced.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use hyper::Method;
use oncekey_admin::{
    http::Http,
    issuer::{Claims, ISSUER, Issuer, KEY_SET_FILE},
};
use oncekey_client::{http::Tls, internal::Connector};
use oncekey_local::{
    Certs, Process, binary,
    wait::{self, Seen},
};
use oncekey_types::NodeId;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::{
    task::JoinHandle,
    time::{MissedTickBehavior, interval},
};

use super::network::Addresses;
use crate::support::shim;

/// Time for a pod to get ready, or for a command to succeed.
const LIMIT: Duration = Duration::from_secs(180);

pub(crate) struct Pods {
    pub(crate) dir: TempDir,
    stateful_set: Value,
    kustomization: Value,
    /// The file in the `ConfigMap`.
    config: String,
    program: PathBuf,
    shim: PathBuf,
    pub(crate) certs: Certs,
    pub(crate) issuer: Arc<Issuer>,
    running: BTreeMap<u64, Pod>,
    pub(crate) addresses: Arc<Addresses>,
    /// How many pods were started.
    started: u8,
}

struct Pod {
    process: Process,
    /// Ends when a probe has failed so often that the container would be restarted.
    kubelet: JoinHandle<Result<()>>,
}

impl Pods {
    /// Reads the manifests, and creates the files in `secrets` as `docs/operations.md` says.
    pub(crate) fn new() -> Result<Self> {
        let manifests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/kubernetes");
        let text = |name: &str| fs::read_to_string(manifests.join(name)).context(name.to_owned());
        let config = text("node.toml")?
            .replace("https://accounts.example.org", ISSUER)
            .replace("oncekey.example.org", "127.0.0.1");
        let mut dir = TempDir::with_prefix("oncekey-pods-")?;
        // After a failure, the logs are still there.
        dir.disable_cleanup(true);
        #[expect(clippy::print_stdout, reason = "the folder helps to explain a failed run")]
        {
            println!("the files of the pods are in {}", dir.path().display());
        }
        let (program, secrets) = (binary::find()?, dir.path().join("secrets"));
        let certs = Certs::make(&program, &secrets, "oncekey")?;
        for file in ["server.pem", "server-key.pem"] {
            fs::copy(secrets.join(file), secrets.join(file.replace("server", "admin")))?;
        }
        let issuer = Issuer::create(&dir.path().join("issuer"))?;
        fs::copy(dir.path().join("issuer").join(KEY_SET_FILE), secrets.join(KEY_SET_FILE))?;
        fs::write(dir.path().join("operator.jwt"), issuer.token(&Claims::operator()))?;
        Ok(Self {
            stateful_set: serde_norway::from_str(&text("statefulset.yaml")?)?,
            kustomization: serde_norway::from_str(&text("kustomization.yaml")?)?,
            config,
            program,
            shim: shim::compile("pod_network", dir.path())?,
            certs,
            issuer: Arc::new(issuer),
            running: BTreeMap::new(),
            addresses: Arc::new(Addresses::new(dir.path().join("hosts"))),
            started: 0,
            dir,
        })
    }

    fn template(&self) -> &Value {
        &self.stateful_set["spec"]["template"]["spec"]
    }

    fn container(&self) -> &Value {
        &self.template()["containers"][0]
    }

    /// The pods that a new `StatefulSet` starts.
    pub(crate) fn replicas(&self) -> Result<Vec<u64>> {
        let spec = &self.stateful_set["spec"];
        let first = spec["ordinals"]["start"].as_u64().context("no first ordinal")?;
        let replicas = spec["replicas"].as_u64().context("no replicas")?;
        Ok((first..first + replicas).collect())
    }

    /// The folder that is the root of the pod's file system.
    fn root(&self, pod: u64) -> PathBuf {
        self.dir.path().join(format!("node-{pod}"))
    }

    pub(crate) fn log(&self, pod: u64) -> PathBuf {
        self.dir.path().join(format!("node-{pod}.log"))
    }

    /// Puts the folder of the pod before all paths of its volumes in `text`.
    fn within(&self, pod: u64, text: &str) -> Result<String> {
        let root = self.root(pod);
        let root = root.to_str().context("the path of a folder is not UTF-8")?;
        let mounts = list(&self.container()["volumeMounts"])?;
        let paths = mounts.iter().filter_map(|mount| mount["mountPath"].as_str());
        Ok(paths.fold(text.to_owned(), |text, path| text.replace(path, &format!("{root}{path}"))))
    }

    /// Fills the volumes. The claim keeps what it has.
    fn mount(&self, pod: u64) -> Result<()> {
        let secrets = self.dir.path().join("secrets");
        for mount in list(&self.container()["volumeMounts"])? {
            let path = PathBuf::from(self.within(pod, string(&mount["mountPath"])?)?);
            let volumes = list(&self.template()["volumes"])?;
            let volume = volumes.iter().find(|volume| volume["name"] == mount["name"]);
            let volume = volume.unwrap_or(&Value::Null);
            if volume.get("configMap").is_some() {
                fs::write(path, self.within(pod, &self.config)?)?;
                continue;
            }
            fs::create_dir_all(&path)?;
            if let Some(secret) = volume.get("secret") {
                let generators = list(&self.kustomization["secretGenerator"])?;
                let is_source = |it: &&Value| it["name"] == secret["secretName"];
                let generator = generators.iter().find(is_source).context("no such secret")?;
                for file in list(&generator["files"])? {
                    let name = Path::new(string(file)?).file_name().context("no file name")?;
                    fs::copy(secrets.join(name), path.join(name))?;
                }
            } else if let Some(csi) = volume.get("csi") {
                let name = string(&csi["volumeAttributes"]["csi.cert-manager.io/dns-names"])?;
                // The name of the certificate that `oncekey certs node` creates.
                let name = name.replace("${POD_NAME}", &format!("node-{pod}"));
                ensure!(name == format!("node-{pod}.oncekey.oncekey"), "{name}");
                self.certs.node(NodeId(pod))?;
                let own = format!("node-{pod}");
                for (from, to) in [
                    (format!("{own}.pem"), "tls.crt"),
                    (format!("{own}-key.pem"), "tls.key"),
                    ("ca.pem".to_owned(), "ca.crt"),
                ] {
                    fs::copy(secrets.join(from), path.join(to))?;
                }
            }
        }
        Ok(())
    }

    /// The program, in the container of a pod.
    fn command(&self, pod: u64) -> Result<Command> {
        let mut command = Command::new(&self.program);
        command.env_clear();
        let name = format!("node-{pod}");
        for variable in list(&self.container()["env"])? {
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                Some("metadata.name") => name.clone(),
                Some("metadata.labels['apps.kubernetes.io/pod-index']") => pod.to_string(),
                Some(other) => bail!("{other} is not supported"),
                None => string(&variable["value"])?.replace("$(POD_NAME)", &name),
            };
            command.env(string(&variable["name"])?, self.within(pod, &value)?);
        }
        let address = self.addresses.of(pod).context("the pod has no address")?;
        command.env("LD_PRELOAD", &self.shim).env("POD_HOSTS", self.addresses.hosts());
        command.env("POD_IP", address.to_string());
        Ok(command)
    }

    pub(crate) fn start(&mut self, pod: u64) -> Result<()> {
        self.started += 1;
        let [.., high, low] = std::process::id().to_be_bytes();
        self.addresses.add(pod, Ipv4Addr::new(127, high | 64, low, self.started))?;
        let root = self.root(pod);
        fs::create_dir_all(PathBuf::from(self.within(pod, "/etc/oncekey/tls")?))?;
        self.mount(pod).with_context(|| format!("the volumes in {}", root.display()))?;
        let mut command = self.command(pod)?;
        for argument in list(&self.container()["args"])? {
            command.arg(self.within(pod, string(argument)?)?);
        }
        let process = Process::spawn(command, &self.log(pod))?;
        let (startup, liveness) =
            (self.probe(pod, "startupProbe")?, self.probe(pod, "livenessProbe")?);
        let kubelet = tokio::spawn(async move {
            startup.run(true).await?;
            liveness.run(false).await
        });
        self.running.insert(pod, Pod { process, kubelet });
        Ok(())
    }

    /// Ends a pod as a drained machine, an update or `kubectl delete pod` does.
    pub(crate) async fn delete(&mut self, pod: u64) -> Result<()> {
        self.check()?;
        let grace =
            self.template()["terminationGracePeriodSeconds"].as_u64().context("no limit")?;
        let process = &self.running.get(&pod).context("no such pod")?.process;
        process.signal(Signal::TERM)?;
        self.until_ended(pod, Duration::from_secs(grace), 0).await
    }

    /// Waits until a pod has ended with an exit code, and removes it.
    pub(crate) async fn until_ended(&mut self, pod: u64, limit: Duration, code: i32) -> Result<()> {
        let Pod { mut process, kubelet } = self.running.remove(&pod).context("no such pod")?;
        kubelet.abort();
        let status = process.wait(limit).await?;
        ensure!(status.code() == Some(code), "node-{pod} ended with {status}");
        self.addresses.remove(pod)
    }

    pub(crate) async fn finish(mut self) -> Result<()> {
        for pod in self.running.keys().copied().collect::<Vec<_>>() {
            self.delete(pod).await?;
        }
        self.dir.disable_cleanup(false);
        Ok(self.dir.close()?)
    }

    /// Deletes the files in the claim of a pod, which must not run.
    pub(crate) fn lose_volume(&self, pod: u64) -> Result<()> {
        ensure!(!self.running.contains_key(&pod), "node-{pod} runs");
        Ok(fs::remove_dir_all(self.within(pod, "/var/lib/oncekey")?)?)
    }

    /// Fails when a kubelet would have restarted a container.
    pub(crate) fn check(&self) -> Result<()> {
        let restarted = self.running.iter().find(|(_, pod)| pod.kubelet.is_finished());
        ensure!(restarted.is_none(), "a probe of node-{:?} fails", restarted.map(|(pod, _)| pod));
        Ok(())
    }

    /// Waits until the readiness probe of a pod succeeds. Kubernetes would also wait for `minReadySeconds`, which only
    /// makes an update gentler.
    async fn available(&self, pod: u64) -> Result<()> {
        let readiness = self.probe(pod, "readinessProbe")?;
        wait::until(LIMIT, &format!("node-{pod} to be available"), async || {
            Ok(readiness.once().await.into())
        })
        .await
        .with_context(|| oncekey_local::log_tail(&self.log(pod), 25).unwrap_or_default())
    }

    pub(crate) async fn all_available(&self) -> Result<()> {
        try_join_all(self.running.keys().map(|pod| self.available(*pod))).await.map(drop)
    }

    /// Changes the configuration as `kubectl apply` does: the pods are replaced one after the
    /// other, the last one first.
    pub(crate) async fn reconfigure(&mut self, change: impl Fn(&str) -> String) -> Result<()> {
        self.config = change(&self.config);
        for pod in self.running.keys().rev().copied().collect::<Vec<_>>() {
            self.delete(pod).await?;
            self.start(pod)?;
            self.available(pod).await?;
        }
        Ok(())
    }

    /// Runs `kubectl exec -i node-N -- oncekey ARGUMENTS --token-file /dev/stdin < operator.jwt`
    /// until it succeeds. Returns its output.
    pub(crate) async fn exec(&self, pod: u64, arguments: &[&str]) -> Result<String> {
        wait::until(LIMIT, &format!("oncekey {}", arguments.join(" ")), async || {
            let mut command = self.command(pod)?;
            command.args(arguments).args(["--token-file", "/dev/stdin"]);
            command.stdin(Stdio::from(File::open(self.dir.path().join("operator.jwt"))?));
            let output = tokio::task::spawn_blocking(move || command.output()).await??;
            Ok(match output.status.success() {
                true => Seen::Done(String::from_utf8(output.stdout)?),
                false => Seen::not_yet(String::from_utf8_lossy(&output.stderr)),
            })
        })
        .await
    }

    fn probe(&self, pod: u64, name: &str) -> Result<Probe> {
        let probe = &self.container()[name];
        let request = &probe["httpGet"];
        let ports = list(&self.container()["ports"])?;
        let port = ports.iter().find(|port| port["name"] == request["port"]);
        let port = port.context("the container has no such port")?["containerPort"].to_string();
        let address = self.addresses.of(pod).context("the pod has no address")?;
        let (scheme, path) = (string(&request["scheme"])?, string(&request["path"])?);
        let seconds =
            |key: &str| probe[key].as_u64().map(Duration::from_secs).context(key.to_owned());
        // A kubelet does not verify certificates.
        let tls = Tls::pinned(&fs::read(self.certs.file("admin.pem"))?)?;
        Ok(Probe {
            url: format!("{}://{address}:{port}{path}", scheme.to_lowercase()),
            http: Http::with_limit(seconds("timeoutSeconds")?).through(Connector::with_tls(tls)),
            period: seconds("periodSeconds")?,
            failures_max: probe["failureThreshold"].as_u64().context("failureThreshold")?,
        })
    }
}

struct Probe {
    url: String,
    http: Http,
    period: Duration,
    failures_max: u64,
}

impl Probe {
    async fn once(&self) -> Result<()> {
        self.http.bare(Method::GET, &self.url).await?.expect_success()
    }

    /// Probes until the first success, or for ever. Fails after too many failures in a row.
    async fn run(&self, is_startup: bool) -> Result<()> {
        let mut ticks = interval(self.period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut failures = 0;
        loop {
            ticks.tick().await;
            match self.once().await {
                Ok(()) if is_startup => return Ok(()),
                Ok(()) => failures = 0,
                Err(error) => {
                    failures += 1;
                    ensure!(failures < self.failures_max, "{failures} failures: {error:#}");
                }
            }
        }
    }
}

pub(super) fn list(value: &Value) -> Result<&Vec<Value>> {
    value.as_array().with_context(|| format!("{value} is no list"))
}

pub(super) fn string(value: &Value) -> Result<&str> {
    value.as_str().with_context(|| format!("{value} is no text"))
}
