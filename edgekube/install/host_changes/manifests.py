"""Builds the carrier's objects and its image. This module must work on every operating system."""

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edgekube.api.edge.host_changes import ANNOTATION, NAME, Request
from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION
from edgekube.host.runtime.image_archive import ArchiveEntry, write_archive

SCRIPT = "/usr/lib/edgekube/lib/site-packages/edgekube/install/host_changes/carrier.sh"
LABEL = "app.kubernetes.io/name"
EXCLUSION_LABEL = "node-restriction.kubernetes.io/no-host-changes"
"""The label of a node that gets no carrier. A node cannot change labels with this prefix."""
ARCHITECTURES = {"amd64": "amd64", "arm64": "arm64", "armhf": "arm"}
"""The name of each Debian architecture in Kubernetes."""
PACKAGE_FOLDER = "package"
PROFILE_FOLDER = "profiles"


def policy() -> dict[str, Any]:
    """Return the default RolloutPolicy. The machine enforces its own time limits, so this one is generous."""
    waves = [{"name": "canary", "nodes": 1}, {"name": "early", "nodes": "10%"}]
    return {
        "apiVersion": "edgekube.io/v1",
        "kind": "RolloutPolicy",
        "metadata": {"name": NAME},
        "spec": {"waves": waves, "readyTimeoutSeconds": 7200},
    }


def priority_class() -> dict[str, Any]:
    """Return the PriorityClass with which the carrier never preempts an app on a full node."""
    return {"metadata": {"name": NAME}, "value": -1, "preemptionPolicy": "Never"}


def daemon_set(request: Request, image: str) -> dict[str, Any]:
    """Return the carrier."""
    fields = {"REQUEST": f"metadata.annotations['{ANNOTATION}']", "POD_UID": "metadata.uid"}
    container = {
        "name": "host",
        "image": image,
        "command": ["/usr/bin/sh", SCRIPT],
        "env": [
            {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}} for name, path in fields.items()
        ],
        "securityContext": {"privileged": True},
        # Unlike a readiness probe, this one stops after its first success, so an idle node writes nothing.
        "startupProbe": {
            "exec": {"command": ["/usr/bin/test", "-e", "/dev/shm/ready"]},  # noqa: S108 - the pod's own
            "periodSeconds": 5,
            "timeoutSeconds": 30,
            "failureThreshold": 100_000,
        },
        "volumeMounts": [
            {"name": "usr", "mountPath": "/usr", "readOnly": True},
            {"name": "profiles", "mountPath": f"/{PROFILE_FOLDER}", "readOnly": True},
        ],
    }
    included = {"matchExpressions": [{"key": EXCLUSION_LABEL, "operator": "DoesNotExist"}]}
    affinity = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [included]}}
    pod = {
        "containers": [container],
        "volumes": [
            {"name": "usr", "hostPath": {"path": "/usr"}},
            {"name": "profiles", "secret": {"secretName": NAME, "optional": True, "defaultMode": 0o600}},
        ],
        "hostPID": True,
        "hostNetwork": True,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "priorityClassName": NAME,
        "tolerations": [{"operator": "Exists"}],
        "affinity": {"nodeAffinity": affinity},
    }
    metadata = {"labels": {LABEL: NAME}, "annotations": {ANNOTATION: request.encode()}}
    return {
        "metadata": {"name": NAME, "annotations": {POLICY_ANNOTATION: NAME}},
        "spec": {
            "selector": {"matchLabels": {LABEL: NAME}},
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": "10%"}},
            "template": {"metadata": metadata, "spec": pod},
        },
    }


def profile_secret(node: str) -> dict[str, Any]:
    """Return the empty Secret for one node's network profiles. Its keys are the IDs of the changes."""
    return {
        "metadata": {
            "name": f"{NAME}-{hashlib.sha256(node.encode()).hexdigest()[:16]}",
            "labels": {LABEL: NAME},
            "annotations": {"edgekube.io/overrides": NAME, "edgekube.io/for-node": node},
        }
    }


def write_images(folder: Path, image: str, *, packages: Mapping[str, Path]) -> list[Path]:
    """Write an image archive for each architecture, and return their paths.

    An image contains no program. It has links into the machine's /usr, and a signed package as data.

    Args:
        packages: The package for each Kubernetes architecture that has one.
    """
    archives = []
    for architecture in ARCHITECTURES.values():
        files = {name: ArchiveEntry(link=f"usr/{name}", mode=0o777) for name in ("bin", "lib", "lib64")}
        if package := packages.get(architecture):
            for file in (package, package.with_name("SHA256SUMS"), package.with_name("SHA256SUMS.sig")):
                files[f"{PACKAGE_FOLDER}/{file.name}"] = ArchiveEntry(file.read_bytes())
        archives.append(folder / f"{architecture}.tar")
        write_archive(archives[-1], image, files=files, architecture=architecture)
    return archives
