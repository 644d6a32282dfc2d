//! The commands of `docs/operate/kubernetes.md` install a region on a real control plane, which
//! creates and schedules its pods.

use std::{fs, os::unix::fs::symlink};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{
    chart::{CONTINENTS, list, string, strings},
    control_plane::ControlPlane,
};
use crate::support::{file, program};

const ZONE: &str = "topology.kubernetes.io/zone";
/// What a node can take besides its cache, as `docs/operate/sizing.md` computes it.
const BESIDES_CACHE_BYTES: u64 = 5 << 30;
const POLICY: &str = "log keys.example.org/0+1+key https://eu.keys.example.org/v1/tlog/0\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Kubernetes, etcd and Helm"]
async fn kubernetes_accepts_the_chart_and_spreads_the_nodes_over_zones() -> Result<()> {
    let plane = ControlPlane::start().await?;
    prepare(&plane).await?;
    plane.shell(&documented("oncekey certs ca")?).await?;
    plane.shell(&documented("kubectl create namespace")?).await?;
    let install = documented("helm upgrade")?;
    let render = install.replace("upgrade --install", "template --kube-version 1.30.0");
    plane.shell(&format!("{render} | kubectl create --dry-run=server --filename -")).await?;

    // The layout with several regions has all the objects of the one with three zones, and more.
    plane.shell(&format!("cp deploy/helm/{CONTINENTS} values.yaml")).await?;
    plane.shell(&install).await?;

    plane.shell(&documented("tlog.key")?).await?;
    let install = format!("{install} --set regions.us.nodes=2,tlog.name=a,witness.regions={{us}}");
    let upgrade = format!("{install} --set-file tlog.policy=policy");
    plane.shell(&upgrade).await?;
    plane.kubectl("create job first-backup --from cronjob/backup").await?;
    plane.until("wait job/first-backup --for=jsonpath={.status.active}=1").await?;
    plane.until("wait pdb/oncekey --for=jsonpath={.status.expectedPods}=2").await?;
    plane
        .until("wait pod/node-101 pod/node-102 pod/witness-0 --for=condition=PodScheduled")
        .await?;

    for pod in list(&plane.get("pods").await?["items"])? {
        check_pod(&plane, &pod["spec"]).await.with_context(|| pod["metadata"]["name"].clone())?;
    }
    check_nodes(&plane).await?;
    check_selectors(&plane).await?;
    check_monitoring(&plane).await?;
    refuses(&plane, "kubectl run as-root --image=oncekey", r#"PodSecurity "restricted"#).await?;

    refuses(&plane, &format!("{upgrade} --set region=eu"), "begin with 101").await?;
    refuses(&plane, &install, "tlog.policy is empty").await?;
    // Nodes reload their files, but they must restart for a setting.
    let before = plane.get("statefulset/node").await?["spec"]["template"].take();
    plane.shell(&format!("{upgrade} --set files.crl=new,regions.eu.nodes=3")).await?;
    ensure!(plane.get("statefulset/node").await?["spec"]["template"] == before);
    plane.shell(&format!("{upgrade} --set config.log.format=text")).await?;
    ensure!(plane.get("statefulset/node").await?["spec"]["template"] != before);

    upgrades_spare_the_quorum(&plane, &upgrade).await?;

    // A restore begins with empty nodes, but the witness must keep its key.
    plane.shell(&documented("helm uninstall")?).await?;
    let claims = plane.kubectl("get pvc --output=name").await?;
    ensure!(claims.trim() == "persistentvolumeclaim/data-witness-0", "these remain: {claims}");
    Ok(())
}

/// While a node is down, an `upgrade` stops no other, but can still reach the one that is down.
async fn upgrades_spare_the_quorum(plane: &ControlPlane, upgrade: &str) -> Result<()> {
    // No kubelet runs, so pods end and become ready only when we say so.
    let replace = async |pod: &str| {
        plane.kubectl(&format!("delete pod/{pod} --force")).await?;
        let ready = json!({ "status": { "conditions": [{ "type": "Ready", "status": "True" }] } });
        plane.until(&format!("patch pod/{pod} --subresource=status --patch={ready}")).await
    };
    let strategy = async || -> Result<Value> {
        Ok(plane.get("statefulset/node").await?["spec"]["updateStrategy"]["type"].take())
    };

    plane.until("wait pod/node-102 --for=jsonpath={.metadata.deletionTimestamp}").await?;
    replace("node-102").await?;
    plane.shell(&format!("{upgrade} --set config.log.format=text,files.crl=newer")).await?;
    refuses(plane, upgrade, "node-101 is not ready").await?;

    plane.shell(&documented("kubectl annotate")?).await?;
    plane.shell(upgrade).await?;
    ensure!(strategy().await? == "OnDelete");

    replace("node-101").await?;
    plane.shell(upgrade).await?;
    ensure!(strategy().await? == "RollingUpdate");
    Ok(())
}

/// The first block of commands in the documentation that contains `words`.
fn documented(words: &str) -> Result<String> {
    let page = fs::read_to_string(file("docs/operate/kubernetes.md"))?;
    let mut blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let block = blocks.find(|block| block.contains(words));
    Ok(block.with_context(|| format!("no command has `{words}`"))?.trim().to_owned())
}

async fn refuses(plane: &ControlPlane, script: &str, reason: &str) -> Result<()> {
    let refusal = plane.shell(script).await.err().with_context(|| format!("{script} succeeds"))?;
    ensure!(refusal.to_string().contains(reason), "{refusal}");
    Ok(())
}

/// Creates what the documentation takes for granted: the operator's files, machines, volumes and
/// other operators.
async fn prepare(plane: &ControlPlane) -> Result<()> {
    symlink(file("deploy"), plane.dir().join("deploy"))?;
    plane.shell("cp tls/server.pem tls/server-key.pem .").await?;
    for (name, text) in [("bucket.env", "A=b"), ("policy", POLICY)] {
        fs::write(plane.dir().join(name), text)?;
    }
    let mut objects = vec![
        definition("cert-manager.io", "v1", "Issuer"),
        definition("monitoring.coreos.com", "v1", "PrometheusRule"),
        definition("monitoring.coreos.com", "v1alpha1", "ScrapeConfig"),
    ];
    // The scheduler prefers large machines, so only the chart can make it use zone b and avoid the
    // one without a zone.
    for (name, zone, cores) in
        [("a1", Some("a"), 64), ("a2", Some("a"), 64), ("b1", Some("b"), 2), ("x", None, 256)]
    {
        let mut labels = json!({ "kubernetes.io/hostname": name });
        if let Some(zone) = zone {
            labels[ZONE] = zone.into();
        }
        let room = json!({ "cpu": cores, "memory": format!("{}Gi", 4 * cores), "pods": 10 });
        objects.push(json!({
            "apiVersion": "v1", "kind": "Node", "metadata": { "name": name, "labels": labels },
            "status": { "capacity": room },
        }));
        objects.push(json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": name },
            "spec": {
                "capacity": { "storage": "20Gi" }, "accessModes": ["ReadWriteOncePod"],
                "csi": { "driver": "disks.example.org", "volumeHandle": name },
            },
        }));
    }
    let objects = json!({ "apiVersion": "v1", "kind": "List", "items": objects });
    fs::write(plane.dir().join("objects.json"), objects.to_string())?;
    // To validate a list, kubectl asks for the whole OpenAPI document, which a busy machine does
    // not build in time.
    plane.kubectl("create --validate=false --filename objects.json").await?;
    plane.until("get issuers,prometheusrules,scrapeconfigs").await
}

/// Neither Debian nor conda-forge has cert-manager or the Prometheus Operator. This definition
/// takes any field.
fn definition(group: &str, version: &str, kind: &str) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    let schema = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": { "name": format!("{plural}.{group}") },
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": { "kind": kind, "plural": plural },
            "versions": [{ "name": version, "served": true, "storage": true, "schema": { "openAPIV3Schema": schema } }],
        },
    })
}

/// A kubelet would find all volumes and variables of the pod, and the program knows its arguments.
async fn check_pod(plane: &ControlPlane, pod: &Value) -> Result<()> {
    let container = &pod["containers"][0];
    let mut sources = Vec::new();
    for volume in list(&pod["volumes"])? {
        let names = [
            ("configmap", &volume["configMap"]["name"]),
            ("secret", &volume["secret"]["secretName"]),
            ("pvc", &volume["persistentVolumeClaim"]["claimName"]),
            ("issuer", &volume["csi"]["volumeAttributes"]["csi.cert-manager.io/issuer-name"]),
        ];
        let source =
            names.iter().find_map(|(kind, name)| Some(format!("{kind}/{}", name.as_str()?)));
        sources.push(source.with_context(|| format!("{volume} has no source"))?);
    }
    let variables = container["envFrom"][0]["secretRef"]["name"].as_str();
    sources.extend(variables.map(|name| format!("secret/{name}")));
    plane.get(&sources.join(" ")).await?;
    ensure!(container["securityContext"]["readOnlyRootFilesystem"] == true);
    let arguments = list(&container["args"])?.iter().filter_map(Value::as_str).chain(["--help"]);
    program::succeeds(&arguments.collect::<Vec<_>>()).await.map(drop)
}

/// The nodes have the labels and names that [`super::pods`] assumes, different zones, enough
/// memory, and a CA.
async fn check_nodes(plane: &ControlPlane) -> Result<()> {
    let config = plane.get("configmap/oncekey").await?;
    let mut config = string(&config["data"]["node.toml"])?.lines();
    let cache = config.find_map(|line| line.strip_prefix("cache_bytes = "));
    let needed = cache.context("the cache has no size")?.parse::<u64>()? + BESIDES_CACHE_BYTES;

    let mut zones = Vec::new();
    for id in ["101", "102"] {
        let pod = plane.get(&format!("pod/node-{id}")).await?;
        ensure!(pod["metadata"]["labels"]["apps.kubernetes.io/pod-index"] == id);
        ensure!(pod["spec"]["subdomain"] == "oncekey-peers");
        let machine = plane.get(&format!("node/{}", string(&pod["spec"]["nodeName"])?)).await?;
        zones.push(string(&machine["metadata"]["labels"][ZONE]).context("no zone")?.to_owned());
        let limit = string(&pod["spec"]["containers"][0]["resources"]["limits"]["memory"])?;
        let limit_bytes = limit.trim_end_matches("Gi").parse::<u64>()? << 30;
        ensure!(limit_bytes >= needed, "{limit} are too little");
    }
    zones.sort();
    ensure!(zones == ["a", "b"], "the nodes are in the zones {zones:?}");

    let issuer = plane.get("issuer/oncekey").await?;
    plane.get(&format!("secret/{}", string(&issuer["spec"]["ca"]["secretName"])?)).await.map(drop)
}

async fn check_selectors(plane: &ControlPlane) -> Result<()> {
    for (object, selector, expected) in [
        ("service/oncekey", "/selector", "node node"),
        ("service/oncekey-peers", "/selector", "node node witness"),
        ("service/node-102", "/selector", "node"),
        ("service/witness-0", "/selector", "witness"),
        ("pdb/oncekey", "/selector/matchLabels", "node node"),
        ("networkpolicy/oncekey", "/podSelector/matchLabels", "backup node node witness"),
        ("networkpolicy/oncekey", "/ingress/1/from/0/podSelector/matchLabels", "node node"),
        ("networkpolicy/oncekey", "/ingress/2/from/0/podSelector/matchLabels", "backup"),
    ] {
        let spec = plane.get(object).await?["spec"].take();
        let labels = strings(spec.pointer(selector).context(selector)?)?;
        let labels: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let pods = plane.get(&format!("pods --selector={}", labels.join(","))).await?;
        let components = list(&pods["items"])?
            .iter()
            .map(|pod| string(&pod["metadata"]["labels"]["app.kubernetes.io/component"]));
        let components = components.collect::<Result<Vec<_>>>()?.join(" ");
        ensure!(components == expected, "{selector} of {object} selects {components}");
    }
    Ok(())
}

/// The alerts and the dashboard arrive unchanged, although they contain templates of their own.
async fn check_monitoring(plane: &ControlPlane) -> Result<()> {
    let alerts: Value = serde_norway::from_slice(&fs::read(file("deploy/prometheus/alerts.yml"))?)?;
    ensure!(plane.get("prometheusrule/oncekey").await?["spec"] == alerts, "the alerts differ");
    let dashboard: Value = serde_json::from_slice(&fs::read(file("deploy/grafana/oncekey.json"))?)?;
    let installed = plane.get("configmap/oncekey-dashboard").await?;
    let installed: Value = serde_json::from_str(string(&installed["data"]["oncekey.json"])?)?;
    ensure!(installed == dashboard, "the dashboard differs");
    Ok(())
}
