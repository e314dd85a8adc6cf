"""Assembles the API objects of the suite from examples/ and the manifests folder, and applies them."""

import json
from pathlib import Path

from edgekube.lib.formats import yaml
from tests.support.paths import REPO_ROOT
from tests.support.registry import REGISTRY
from tests.support.schemaless_crds import schemaless_crd

PULL_TIMEOUT_SECONDS = 600
EXAMPLES = ("home-assistant", "monitoring", "mosquitto", "node-red")
TRAEFIK_KINDS = (
    *("IngressRoute", "IngressRouteTCP", "IngressRouteUDP", "Middleware", "MiddlewareTCP"),
    *("ServersTransport", "ServersTransportTCP", "TLSOption", "TLSStore", "TraefikService"),
)
GATEWAY_KINDS = (
    ("BackendTLSPolicy", "backendtlspolicies", "v1"),
    ("Gateway", "gateways", "v1"),
    ("GatewayClass", "gatewayclasses", "v1"),
    ("GRPCRoute", "grpcroutes", "v1"),
    ("HTTPRoute", "httproutes", "v1"),
    ("ReferenceGrant", "referencegrants", "v1beta1"),
    ("TLSRoute", "tlsroutes", "v1"),
)
SERVICE_ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
# The example scrapes nodes through the API server. The Helm charts connect to them directly, like this job.
KUBELET_JOB = {
    "job_name": "kubelet",
    "scheme": "https",
    "tls_config": {"insecure_skip_verify": True},
    "authorization": {"credentials_file": f"{SERVICE_ACCOUNT}/token"},
    "kubernetes_sd_configs": [{"role": "node"}],
}


def apply(cluster, items):
    cluster.kubectl(
        "apply",
        "--server-side",
        "-f",
        "-",
        stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}),
    )


def wait_for_workloads(cluster, namespaces):
    wait = ("rollout", "status", "deployment,statefulset,daemonset", f"--timeout={PULL_TIMEOUT_SECONDS}s")
    for namespace in namespaces:
        cluster.kubectl("-n", namespace, *wait, timeout=2 * PULL_TIMEOUT_SECONDS)


def definitions():
    """Return the CRDs that Traefik watches. No package has the published ones, so these have no schemas."""
    traefik = [schemaless_crd(kind, "traefik.io/v1alpha1") for kind in TRAEFIK_KINDS]
    return traefik + [
        schemaless_crd(
            kind,
            f"gateway.networking.k8s.io/{version}",
            plural=plural,
            scope="Cluster" if kind == "GatewayClass" else "Namespaced",
        )
        for kind, plural, version in GATEWAY_KINDS
    ]


def applications():
    """Return the objects of all applications. The examples run on node2, and Traefik runs on node1."""
    examples = _load(REPO_ROOT / f"examples/{name}.yaml" for name in EXAMPLES)
    # No package provides Grafana.
    examples = [each for each in examples if not each["metadata"]["name"].startswith("grafana")]
    for each in examples:
        if each["kind"] == "Deployment":
            _adapt_pod(each["spec"]["template"]["spec"])
        elif (each["kind"], each["metadata"]["name"]) == ("ConfigMap", "prometheus"):
            (settings,) = yaml.load_all(each["data"]["prometheus.yml"].encode())
            settings["global"]["scrape_interval"] = "10s"
            settings["scrape_configs"].append(KUBELET_JOB)
            each["data"]["prometheus.yml"] = json.dumps(settings)
    return examples + _load(sorted(Path(__file__).with_name("manifests").iterdir()))


def _adapt_pod(pod):
    (container,) = pod["containers"]
    container["image"] = f"{REGISTRY}/{container['name']}:1"
    pod["nodeSelector"] = {"kubernetes.io/hostname": "node2"}
    if container["name"] == "home-assistant":
        pod["volumes"].append({"name": "settings", "configMap": {"name": "home-assistant"}})
        container["volumeMounts"].append(
            {"name": "settings", "mountPath": "/config/configuration.yaml", "subPath": "configuration.yaml"}
        )


def _load(files):
    return [each for file in files for each in yaml.load_all(file.read_bytes())]
