#!/usr/bin/env python3
"""Checks the deployment files against the schemas of Kubernetes, and against each other.

    cargo xtask setup deploy
"""

import pathlib
import tomllib

import kubernetes_validate
import yaml

DEPLOY = pathlib.Path(__file__).resolve().parent
KUBERNETES = DEPLOY / "kubernetes"
GIB = 1024**3
# What connections and requests can take besides the cache: docs/threat-model.md.
CONNECTIONS_MAX_BYTES = 2 * GIB


def documents(path):
    """The documents of a YAML file. A duplicate key is an error."""

    class Strict(yaml.SafeLoader):
        pass

    def mapping(loader, node):
        keys = [key.value for key, _ in node.value]
        assert len(keys) == len(set(keys)), f"{path}: duplicate key in {keys}"
        return loader.construct_mapping(node, deep=True)

    Strict.add_constructor(yaml.resolver.BaseResolver.DEFAULT_MAPPING_TAG, mapping)
    return list(yaml.load_all(path.read_text(), Strict))


def resources(kustomization):
    listed = kustomization["resources"]
    files = {path.name for path in KUBERNETES.glob("*.yaml")} - {"kustomization.yaml"}
    assert set(listed) == files, f"kustomization.yaml lists {listed}, the files are {files}"
    found = {}
    for name in listed:
        for document in documents(KUBERNETES / name):
            # The schemas do not include those of cert-manager.
            if not document["apiVersion"].startswith("cert-manager.io/"):
                kubernetes_validate.validate(document, "1.34", strict=True)
            found[document["kind"], document["metadata"]["name"]] = document
    return found


def paths(value):
    """All absolute paths in a configuration."""
    if isinstance(value, dict):
        return [path for nested in value.values() for path in paths(nested)]
    return [value] if isinstance(value, str) and value.startswith("/") else []


def check_container(container):
    security = container["securityContext"]
    assert security["readOnlyRootFilesystem"] and not security["allowPrivilegeEscalation"]
    assert security["capabilities"]["drop"] == ["ALL"]
    ports = {port["name"] for port in container["ports"]}
    for probe in ["startupProbe", "livenessProbe", "readinessProbe"]:
        assert container[probe]["httpGet"]["port"] in ports
    writable = [mount["name"] for mount in container["volumeMounts"] if not mount.get("readOnly")]
    assert writable == ["data"], f"the container can write to {writable}"


def check_files(config, pod, kustomization):
    """Every file in the configuration is in a volume of the pod."""
    generated = {}
    for kind in ["configMap", "secret"]:
        for generator in kustomization[f"{kind}Generator"]:
            generated[generator["name"]] = {pathlib.PurePath(file).name for file in generator["files"]}
            # Only a new name restarts the nodes, which they need for settings, but not for secrets.
            has_hash = not generator.get("options", {}).get("disableNameSuffixHash")
            assert has_hash == (kind == "configMap"), generator
    files = {"peer": {"tls.crt", "tls.key", "ca.crt"}}
    for volume in pod["volumes"]:
        if "csi" not in volume:
            name = volume.get("configMap", {}).get("name") or volume["secret"]["secretName"]
            files[volume["name"]] = generated[name]
    [container] = pod["containers"]
    folders = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
    used = paths(config) + [env.get("value", "") for env in container["env"]]
    for path in map(pathlib.PurePath, used):
        if path.is_absolute() and str(path) not in folders:
            assert path.name in files[folders[str(path.parent)]], f"no volume contains {path}"


def check_kubernetes():
    kustomization = documents(KUBERNETES / "kustomization.yaml")[0]
    found = resources(kustomization)
    nodes = found["StatefulSet", "node"]["spec"]
    labels, pod = nodes["template"]["metadata"]["labels"], nodes["template"]["spec"]
    assert found["PodDisruptionBudget", "oncekey"]["spec"]["selector"]["matchLabels"] == labels
    assert found["NetworkPolicy", "oncekey"]["spec"]["podSelector"]["matchLabels"] == labels
    for name in ["oncekey", nodes["serviceName"]]:
        assert found["Service", name]["spec"]["selector"] == labels

    config = tomllib.loads((KUBERNETES / "node.toml").read_text())
    [container] = pod["containers"]
    check_container(container)
    check_files(config, pod, kustomization)
    memory = container["resources"]["limits"]["memory"]
    needed = config["storage"]["cache_bytes"] + CONNECTIONS_MAX_BYTES
    assert memory.endswith("Gi") and int(memory[:-2]) * GIB >= needed, f"{memory} are too little"

    pods = [f"node-{nodes['ordinals']['start'] + number}" for number in range(nodes["replicas"])]
    environment = {env["name"]: env.get("value") for env in container["env"]}
    addresses = [environment["ONCEKEY_ADVERTISE_PEER"].replace("$(POD_NAME)", pod) for pod in pods]
    assert len(config["cluster"]["join"]) >= 3 and set(config["cluster"]["join"]) <= set(addresses)
    [asked] = [volume["csi"]["volumeAttributes"] for volume in pod["volumes"] if "csi" in volume]
    # The name that the other nodes expect: node-<id>.<cluster>.oncekey.
    name = "${POD_NAME}." + config["cluster"]["name"] + ".oncekey"
    assert asked["csi.cert-manager.io/dns-names"] == name
    issuer = found["Issuer", asked["csi.cert-manager.io/issuer-name"]]
    authority = found["Certificate", "oncekey-peer-ca"]["spec"]
    assert issuer["spec"]["ca"]["secretName"] == authority["secretName"] and authority["isCA"]
    assert ("Issuer", authority["issuerRef"]["name"]) in found
    return len(found)


def check_compose():
    services = documents(DEPLOY / "compose" / "compose.yaml")[0]["services"]
    for name, service in services.items():
        assert service["read_only"] and service["cap_drop"] == ["ALL"], name
        assert "no-new-privileges:true" in service["security_opt"], name
    return len(services)


print(f"{check_kubernetes()} Kubernetes resources and {check_compose()} compose services are valid")
