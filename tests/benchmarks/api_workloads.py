"""The objects that the benchmark `api_server` sends."""

import hashlib
from datetime import UTC, datetime, timedelta

from tests.support import argo_cd

REPLICAS = 10
NODES = 100
CONDITIONS = ("PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled")
RESOURCES = {"requests": {"cpu": "10m", "memory": "10Mi"}}


def config_map(index):
    metadata = {"name": f"c{index}"}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"a": "x" * 200}}


def pod_spec(variant):
    container = {
        "name": "app",
        "image": f"example.com/app:{variant % 50}",
        "env": [{"name": f"SETTING_{number}", "value": f"{variant}-{number}"} for number in range(5)],
        "ports": [{"containerPort": 8080}],
        "resources": RESOURCES,
        "readinessProbe": {"httpGet": {"path": "/ready", "port": 8080}},
    }
    # No scheduler has this name, so edgekube's scheduler does not add work that kube-apiserver lacks.
    return {"schedulerName": "none", "automountServiceAccountToken": False, "containers": [container]}


def pending_pod(index):
    """Return a small pod whose environment differs from that of every other pod."""
    metadata = {"name": f"p{index}", "labels": {"app": f"a{index % 50}"}}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod_spec(index)}


def deployment(index):
    labels = {"app": f"d{index}"}
    template = {"metadata": {"labels": labels}, "spec": pod_spec(index)}
    spec = {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": f"d{index}"}, "spec": spec}


def replica(index):
    """Return a pod that is bound to a node, has a token volume, and shares its spec with nine other pods."""
    app = index // REPLICAS
    revision = _digest(f"revision {app}")[:10]
    metadata = {
        "name": f"r{index:05}",
        "generateName": f"app{app}-{revision}-",
        "labels": {"app": f"app{app}", "pod-template-hash": revision},
        "annotations": {"prometheus.io/scrape": "true", "checksum/config": _digest(f"config {app}")},
    }
    spec = pod_spec(app) | {"nodeName": f"node{index % NODES}", "automountServiceAccountToken": True}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def running_status(index):
    """Return the status that a kubelet reports for `replica(index)`. No two pods have the same times."""
    created, started, ready = (
        f"{datetime(2025, 1, 1, tzinfo=UTC) + timedelta(minutes=index, seconds=delay):%Y-%m-%dT%H:%M:%SZ}"
        for delay in (0, 2, 5)
    )
    variant = index // REPLICAS % 50
    host_ip = f"192.168.0.{index % NODES + 1}"
    pod_ip = f"10.42.{index % NODES}.{index // NODES + 2}"
    token_path = "/var/run/secrets/kubernetes.io/serviceaccount"
    container = {
        "name": "app",
        "state": {"running": {"startedAt": started}},
        "ready": True,
        "started": True,
        "restartCount": 0,
        "image": f"example.com/app:{variant}",
        "imageID": f"example.com/app@sha256:{_digest(f'image {variant}')}",
        "containerID": f"containerd://{_digest(f'container {index}')}",
        "allocatedResources": RESOURCES["requests"],
        "resources": RESOURCES,
        "volumeMounts": [
            {"name": "token", "mountPath": token_path, "readOnly": True, "recursiveReadOnly": "Disabled"}
        ],
        "user": {"linux": {"uid": 0, "gid": 0, "supplementalGroups": [0]}},
    }
    times = (started, created, ready, ready, created)
    return {
        "phase": "Running",
        "conditions": [
            {"type": kind, "status": "True", "lastTransitionTime": time, "observedGeneration": 1}
            for kind, time in zip(CONDITIONS, times, strict=True)
        ],
        "hostIP": host_ip,
        "hostIPs": [{"ip": host_ip}],
        "podIP": pod_ip,
        "podIPs": [{"ip": pod_ip}],
        "startTime": created,
        "containerStatuses": [container],
    }


def argo_cd_application():
    """Return an Application, without which Argo CD does not watch the cluster."""
    return {
        "apiVersion": argo_cd.API_VERSION,
        "kind": "Application",
        "metadata": {"name": "example", "namespace": argo_cd.NAMESPACE},
        "spec": {
            "project": "default",
            "source": {"repoURL": "http://127.0.0.1/example.git", "path": "."},
            "destination": {"server": "https://kubernetes.default.svc", "namespace": "default"},
        },
    }


def _digest(text):
    return hashlib.sha256(text.encode()).hexdigest()
