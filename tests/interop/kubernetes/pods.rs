//! Runs the pods of the chart as processes, as the Kubernetes clusters of several regions would.
//!
//! Each pod has a loopback address of its own, which changes when the pod is started again, and the
//! names of the others (the harness's `shim/pod_network.c`). A pod is called `REGION/NAME` here.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    future,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use oncekey_local::{
    Process, log_tail,
    wait::{self, Seen},
};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::task::JoinHandle;

use super::{
    chart::{Release, string, strings},
    container::Container,
    network::Network,
};
use crate::support::shim;

/// Time for a pod to get ready, or for a command to succeed.
const LIMIT: Duration = Duration::from_secs(180);

/// The number of pods that the tests of this process have started, from which each gets its
/// address.
static STARTED: AtomicU8 = AtomicU8::new(0);

pub(super) struct Pods {
    dir: TempDir,
    shim: PathBuf,
    pub(super) network: Arc<Network>,
    releases: BTreeMap<String, Release>,
    running: BTreeMap<String, Pod>,
}

struct Pod {
    container: Container,
    address: Ipv4Addr,
    process: Process,
    /// Ends when a probe has failed so often that the container would be restarted.
    kubelet: JoinHandle<Result<()>>,
}

impl Pods {
    pub(super) fn new() -> Result<Self> {
        let mut dir = TempDir::with_prefix("oncekey-pods-")?;
        // After a failure, the logs are still there.
        dir.disable_cleanup(true);
        #[expect(clippy::print_stdout, reason = "the folder helps to explain a failed run")]
        {
            println!("the files of the pods are in {}", dir.path().display());
        }
        Ok(Self {
            shim: shim::compile("pod_network", dir.path())?,
            network: Arc::new(Network::new(dir.path().to_owned())),
            releases: BTreeMap::new(),
            running: BTreeMap::new(),
            dir,
        })
    }

    /// The operator's folder. Pods need `certs`, and a folder in `secrets` for each Secret.
    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(super) fn release(&self, region: &str) -> Result<&Release> {
        self.releases.get(region).with_context(|| format!("{region} has no release"))
    }

    pub(super) fn log(&self, pod: &str) -> PathBuf {
        self.dir().join(format!("{pod}.log"))
    }

    /// The path on this machine of a `path` in the volumes of a pod.
    pub(super) fn path(&self, pod: &str, path: &str) -> PathBuf {
        self.dir().join(format!("{pod}{path}"))
    }

    fn pod(&self, pod: &str) -> Result<&Pod> {
        self.running.get(pod).with_context(|| format!("{pod} does not run"))
    }

    /// Installs or upgrades a release: starts the pods that are missing, and replaces those whose
    /// template has changed, one after the other. Returns the number of the latter.
    pub(super) async fn apply(&mut self, region: &str, release: Release) -> Result<usize> {
        self.releases.insert(region.to_owned(), release);
        let mut replaced = 0;
        for container in self.containers(region)?.into_iter().rev() {
            let pod = format!("{region}/{}", container.pod);
            let Some(running) = self.running.get(&pod) else {
                self.start(region, container).await?;
                continue;
            };
            if running.container.template != container.template {
                self.delete(&pod).await?;
                self.start(region, container).await?;
                self.available(&pod).await?;
                replaced += 1;
            }
        }
        Ok(replaced)
    }

    /// Starts a pod again that was deleted.
    pub(super) async fn recreate(&mut self, pod: &str) -> Result<()> {
        let (region, name) = pod.split_once('/').context("a pod is called REGION/NAME")?;
        let container = self.containers(region)?.into_iter().find(|found| found.pod == name);
        self.start(region, container.context("the release has no such pod")?).await
    }

    /// The containers of the `StatefulSet`s of a region. [`super::applied`] checks the labels that
    /// they get here.
    fn containers(&self, region: &str) -> Result<Vec<Container>> {
        let mut containers = Vec::new();
        for set in self.release(region)?.all("StatefulSet") {
            let first = set["spec"]["ordinals"]["start"].as_u64().unwrap_or(0);
            let replicas = set["spec"]["replicas"].as_u64().context("no replicas")?;
            for index in first..first + replicas {
                let pod = format!("{}-{index}", string(&set["metadata"]["name"])?);
                let mut container = self.container(region, &pod, &set["spec"]["template"])?;
                container.labels.extend([
                    ("apps.kubernetes.io/pod-index".into(), index.to_string()),
                    ("statefulset.kubernetes.io/pod-name".into(), pod),
                    ("topology.kubernetes.io/zone".into(), format!("{region}-{}", index % 100)),
                ]);
                containers.push(container);
            }
        }
        Ok(containers)
    }

    fn container(&self, region: &str, pod: &str, template: &Value) -> Result<Container> {
        let labels = strings(&template["metadata"]["labels"])?.into_iter();
        Ok(Container {
            pod: pod.to_owned(),
            template: template.clone(),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            root: self.dir().join(region).join(pod),
        })
    }

    /// Gives a command the network of a pod.
    fn connect(&self, command: &mut Command, region: &str, address: Ipv4Addr) {
        command.env("LD_PRELOAD", &self.shim);
        command.env("POD_HOSTS", self.network.hosts(region)).env("POD_IP", address.to_string());
        // This stands in for the public CAs in the image.
        command.env("SSL_CERT_FILE", self.dir().join("certs/ca.pem"));
    }

    async fn start(&mut self, region: &str, container: Container) -> Result<()> {
        let pod = format!("{region}/{}", container.pod);
        let address = new_address();
        container.mount(self.release(region)?, self.dir()).await.context(pod.clone())?;
        self.network.add(address, region, self.release(region)?, &container)?;
        let mut command = container.command(&container.arguments()?)?;
        self.connect(&mut command, region, address);
        let process = Process::spawn(command, &self.log(&pod))?;

        let startup = container.probe("startupProbe", address)?;
        let probes = startup.zip(container.probe("livenessProbe", address)?);
        let kubelet = tokio::spawn(async move {
            let Some((startup, liveness)) = probes else { return future::pending().await };
            startup.until_success().await?;
            loop {
                liveness.until_success().await?;
            }
        });
        self.running.insert(pod, Pod { container, address, process, kubelet });
        Ok(())
    }

    /// Ends the pod of a node as a drained machine, an update or `kubectl delete pod` does.
    pub(super) async fn delete(&mut self, pod: &str) -> Result<()> {
        self.check()?;
        let running = self.pod(pod)?;
        let grace = running.container.template["spec"]["terminationGracePeriodSeconds"].as_u64();
        // Kubernetes sends SIGTERM, which only adds the wait for load balancers.
        running.process.signal(Signal::INT)?;
        self.until_ended(pod, Duration::from_secs(grace.context("no grace period")?), 0).await
    }

    /// Waits until a pod has ended with an exit code, and removes it.
    pub(super) async fn until_ended(
        &mut self,
        pod: &str,
        limit: Duration,
        code: i32,
    ) -> Result<()> {
        let mut ending = self.running.remove(pod).context("no such pod")?;
        ending.kubelet.abort();
        let status = ending.process.wait(limit).await?;
        ensure!(status.code() == Some(code), "{pod} ended with {status}");
        self.network.remove(ending.address)
    }

    /// Kills all pods of a region at once. Their names go, too.
    pub(super) fn kill_region(&mut self, region: &str) -> Result<()> {
        let prefix = format!("{region}/");
        let mut addresses = Vec::new();
        self.running.retain(|name, pod| {
            let is_lost = name.starts_with(&prefix);
            if is_lost {
                pod.kubelet.abort();
                addresses.push(pod.address);
            }
            !is_lost
        });
        addresses.into_iter().try_for_each(|address| self.network.remove(address))
    }

    /// Deletes the volumes of all nodes that the region has ever had.
    pub(super) fn delete_claims_of_nodes(&self, region: &str) -> Result<()> {
        for entry in fs::read_dir(self.dir().join(region))? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with("node-") && entry.path().is_dir() {
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<()> {
        self.check()?;
        self.running.clear();
        self.dir.disable_cleanup(false);
        Ok(self.dir.close()?)
    }

    /// Fails when a kubelet would have restarted a container.
    pub(super) fn check(&self) -> Result<()> {
        let restarted = self.running.iter().find(|(_, pod)| pod.kubelet.is_finished());
        ensure!(restarted.is_none(), "a probe of {:?} fails", restarted.map(|(pod, _)| pod));
        Ok(())
    }

    /// Waits until the readiness probe of a node succeeds. Kubernetes would also wait for
    /// `minReadySeconds`, which only makes an update gentler.
    async fn available(&self, pod: &str) -> Result<()> {
        let Pod { container, address, .. } = self.pod(pod)?;
        let Some(readiness) = container.probe("readinessProbe", *address)? else { return Ok(()) };
        wait::until(LIMIT, &format!("{pod} to be available"), async || {
            Ok(readiness.once().await.into())
        })
        .await
        .with_context(|| log_tail(&self.log(pod), 25).unwrap_or_default())
    }

    pub(super) async fn all_available(&self) -> Result<()> {
        try_join_all(self.running.keys().map(|pod| self.available(pod))).await.map(drop)
    }

    /// Runs a `line` of the form `kubectl exec -i POD -- oncekey ARGUMENTS [< FILE] [> FILE]` in a
    /// region.
    pub(super) async fn try_exec(&self, region: &str, line: &str) -> Result<Output> {
        let (kubectl, rest) = line.split_once(" -- oncekey ").context(line.to_owned())?;
        let name = kubectl.rsplit(' ').next().unwrap_or_default();
        let pod = self.pod(&format!("{region}/{name}"))?;
        let words: Vec<_> = rest.split(' ').collect();
        let arguments = words.split(|word| ["<", ">"].contains(word)).next().unwrap_or_default();
        let mut command = pod.container.command(arguments)?;
        self.connect(&mut command, region, pod.address);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        for pair in words.windows(2) {
            match pair {
                ["<", file] => command.stdin(File::open(self.dir().join(file))?),
                [">", file] => command.stdout(File::create(self.dir().join(file))?),
                _ => continue,
            };
        }
        let child = tokio::process::Command::from(command).kill_on_drop(true).spawn()?;
        Ok(child.wait_with_output().await?)
    }

    /// Repeats [`try_exec`](Self::try_exec) until it succeeds, because pods may still be starting.
    pub(super) async fn exec(&self, region: &str, line: &str) -> Result<()> {
        wait::until(LIMIT, line, async || {
            let output = self.try_exec(region, line).await?;
            let error = || String::from_utf8_lossy(&output.stderr).into_owned();
            Ok(Seen::when(output.status.success(), error))
        })
        .await
    }

    /// Runs the job of the `CronJob` with this `name` once.
    pub(super) async fn run_job(&self, region: &str, name: &str) -> Result<()> {
        let release = self.release(region)?;
        let job = &release.get("CronJob", name)?["spec"]["jobTemplate"];
        let container = self.container(region, name, &job["spec"]["template"])?;
        container.mount(release, self.dir()).await?;
        let mut command = container.command(&container.arguments()?)?;
        self.connect(&mut command, region, new_address());
        let output = tokio::process::Command::from(command).output().await?;
        ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    pub(super) fn create_secret(&self, name: &str, key: &str, value: &[u8]) -> Result<()> {
        let secret = self.dir().join("secrets").join(name);
        fs::create_dir_all(&secret)?;
        Ok(fs::write(secret.join(key), value)?)
    }
}

fn new_address() -> Ipv4Addr {
    let [.., high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high | 64, low, STARTED.fetch_add(1, Ordering::Relaxed) + 1)
}
