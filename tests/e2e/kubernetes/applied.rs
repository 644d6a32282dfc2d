//! A real API server accepts the manifests, and its controllers create the pods.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{
    control_plane::ControlPlane,
    pods::{list, string},
};
use crate::support::{file, program};

const APPLY: &str = "apply --validate=strict --kustomize .";
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
/// What connections and requests can take besides the cache, as `docs/threat-model.md` computes it.
const CONNECTIONS_MAX_BYTES: u64 = 2 << 30;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Kubernetes and etcd"]
async fn kubernetes_accepts_the_manifests_and_creates_their_pods() -> Result<()> {
    let plane = ControlPlane::start().await?;
    copy_manifests(&plane)?;
    define_kinds_of_cert_manager(&plane).await?;
    plane.until(APPLY).await?;
    plane.until("wait pdb/oncekey --for=jsonpath={.status.expectedPods}=3").await?;
    plane.until("get pod/node-1 pod/node-2 pod/node-3 pvc/data-node-3").await?;
    plane.kubectl("create secret generic oncekey-operator").await?;
    plane.kubectl("create job now --from=cronjob/backup").await?;
    plane.until("wait job/now --for=jsonpath={.status.active}=1").await?;

    let pods = plane.get("pods").await?;
    for pod in list(&pods["items"])? {
        check_pod(&plane, &pod["spec"]).await.with_context(|| pod["metadata"]["name"].clone())?;
    }
    check_selectors(&plane).await?;
    check_node(&plane, &plane.get("pod/node-2").await?).await?;

    let refused = plane.kubectl("run as-root --image=oncekey").await.err();
    let refused = refused.context("the namespace admits a pod of root")?.to_string();
    ensure!(refused.contains(r#"violates PodSecurity "restricted"#), "{refused}");

    // Nodes reload their secrets, but they must restart for a setting.
    for (changed, generation) in [("secrets/jwks.json", 1), ("secrets/ca.pem", 1), ("node.toml", 2)]
    {
        fs::write(plane.dir().join(changed), "changed")?;
        plane.kubectl(APPLY).await?;
        let found = &plane.get("statefulset/node").await?["metadata"]["generation"];
        ensure!(*found == generation, "after a new {changed}, the nodes have generation {found}");
    }
    Ok(())
}

fn copy_manifests(plane: &ControlPlane) -> Result<()> {
    let kustomization = fs::read_to_string(file("deploy/kubernetes/kustomization.yaml"))?;
    for entry in fs::read_dir(file("deploy/kubernetes"))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.ends_with(".yaml") || name.ends_with(".toml") {
            let is_used = name == "kustomization.yaml" || kustomization.contains(&name);
            ensure!(is_used, "kustomization.yaml does not list {name}");
            fs::copy(file("deploy/kubernetes").join(&name), plane.dir().join(name))?;
        }
    }
    fs::create_dir(plane.dir().join("secrets"))?;
    for name in
        ["ca.pem", "server.pem", "server-key.pem", "admin.pem", "admin-key.pem", "jwks.json"]
    {
        fs::write(plane.dir().join("secrets").join(name), name)?;
    }
    Ok(())
}

/// Neither Debian nor conda-forge has cert-manager. These definitions take any field, so only references are checked.
async fn define_kinds_of_cert_manager(plane: &ControlPlane) -> Result<()> {
    for (kind, plural) in [("Issuer", "issuers"), ("Certificate", "certificates")] {
        let schema = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": { "name": format!("{plural}.cert-manager.io") },
            "spec": {
                "group": "cert-manager.io",
                "scope": "Namespaced",
                "names": { "kind": kind, "plural": plural },
                "versions": [{ "name": "v1", "served": true, "storage": true, "schema": { "openAPIV3Schema": schema } }],
            },
        });
        fs::write(plane.dir().join("definition.json"), definition.to_string())?;
        plane.kubectl("create --filename definition.json").await?;
    }
    plane.until("get issuers,certificates").await
}

/// A kubelet would find all volumes of the pod, and the program knows its arguments.
async fn check_pod(plane: &ControlPlane, pod: &Value) -> Result<()> {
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
    plane.get(&sources.join(" ")).await?;
    let container = &pod["containers"][0];
    ensure!(container["securityContext"]["readOnlyRootFilesystem"] == true);
    let arguments = list(&container["args"])?.iter().filter_map(Value::as_str).chain(["--help"]);
    program::succeeds(&arguments.collect::<Vec<_>>()).await.map(drop)
}

/// Services and policies apply to all nodes, and not to the pod of the backup.
async fn check_selectors(plane: &ControlPlane) -> Result<()> {
    for item in list(&plane.get("services,networkpolicies,pdb").await?["items"])? {
        let selector = item["spec"].get("podSelector").unwrap_or(&item["spec"]["selector"]);
        let labels = selector.get("matchLabels").unwrap_or(selector).as_object();
        let labels = labels
            .into_iter()
            .flatten()
            .map(|(key, value)| Ok(format!("{key}={}", string(value)?)));
        let labels = labels.collect::<Result<Vec<_>>>()?.join(",");
        let pods = plane.get(&format!("pods --selector={labels}")).await?;
        let names: Vec<_> =
            list(&pods["items"])?.iter().map(|pod| &pod["metadata"]["name"]).collect();
        ensure!(names == NODES, "{} selects {names:?}", item["metadata"]["name"]);
    }
    Ok(())
}

/// The second node has the id and the host name that [`super::pods`] assumes, enough memory, and an authority.
async fn check_node(plane: &ControlPlane, pod: &Value) -> Result<()> {
    ensure!(pod["metadata"]["labels"]["apps.kubernetes.io/pod-index"] == "2");
    let (host, service) = (string(&pod["spec"]["hostname"])?, string(&pod["spec"]["subdomain"])?);
    let config = fs::read_to_string(plane.dir().join("node.toml"))?;
    ensure!(config.contains(&format!("\"{host}.{service}:")), "no node joins {host}.{service}");
    ensure!(plane.get(&format!("service/{service}")).await?["spec"]["clusterIP"] == "None");

    let cache = config.lines().find_map(|line| line.strip_prefix("cache_bytes = "));
    let needed = cache.context("the cache has no size")?.parse::<u64>()? + CONNECTIONS_MAX_BYTES;
    let limit = string(&pod["spec"]["containers"][0]["resources"]["limits"]["memory"])?;
    ensure!(limit.trim_end_matches("Gi").parse::<u64>()? << 30 >= needed, "{limit} are too little");

    let authority = &plane.get("certificate/oncekey-peer-ca").await?["spec"];
    let issuer = &plane.get("issuer/oncekey-peers").await?["spec"];
    ensure!(authority["isCA"] == true && issuer["ca"]["secretName"] == authority["secretName"]);
    plane.get(&format!("issuer/{}", string(&authority["issuerRef"]["name"])?)).await.map(drop)
}
