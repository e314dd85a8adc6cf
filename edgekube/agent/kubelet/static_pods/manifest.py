"""Converts a static pod manifest in YAML or JSON to a pod with the API server's defaults."""

import hashlib
from typing import Any

import msgspec

from edgekube.api.helpers.annotations import CONFIG_HASH_ANNOTATION, CONFIG_SOURCE_ANNOTATION
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.helpers.pod_references import (
    has_volume_claims,
    pod_config_map_names,
    pod_secret_names,
    projected_sources,
)
from edgekube.api.types import core_v1
from edgekube.lib.clock import format_time
from edgekube.lib.errors import EdgekubeError

CONFIG_SEEN_ANNOTATION = "kubernetes.io/config.seen"
PRIORITIES = {"system-node-critical": 2_000_001_000, "system-cluster-critical": 2_000_000_000}
MAX_MANIFEST_BYTES = 1 << 20
"""The maximum size of a manifest file."""


class InvalidManifest(EdgekubeError):
    """A manifest does not describe a valid pod that can run without a control plane."""


def pod_from_api(pod: core_v1.Pod | None) -> core_v1.Pod | None:
    """Prepare a pod from the API server for running on this node. Return None for a mirror pod.

    If the pod claims to be a static pod, its config source annotation is reset to "api".
    """
    if pod is None or is_mirror_pod(pod):
        return None
    if CONFIG_SOURCE_ANNOTATION not in pod.metadata.annotations:
        return pod
    annotations = {**pod.metadata.annotations, CONFIG_SOURCE_ANNOTATION: "api"}
    return msgspec.structs.replace(
        pod, metadata=msgspec.structs.replace(pod.metadata, annotations=annotations)
    )


def read_manifest(data: bytes, *, path: str, node: str, now: float) -> core_v1.Pod:
    """Parse, default and validate a static pod manifest.

    The pod's UID is derived from the node name, the path and the content, so it is stable across restarts.

    Args:
        data: The content of the manifest file.
        path: The path of the manifest file.
        node: The name of this node.
        now: The pod's creation time, in seconds since the epoch.

    Raises:
        InvalidManifest: The file does not contain a valid static pod.
    """
    from edgekube.api import defaults  # noqa: PLC0415 - only needed for static pods
    from edgekube.api.kinds.core_v1 import PODS  # noqa: PLC0415

    tree = _normalized(_parse(data))
    meta = tree.setdefault("metadata", {})
    spec = tree.setdefault("spec", {})
    if not meta.get("name"):
        raise InvalidManifest("metadata.name: Required value")
    digest = hashlib.blake2b(b"\0".join((node.encode(), path.encode(), data)), digest_size=16).hexdigest()
    tree["metadata"] = {
        "name": f"{meta['name']}-{node.lower()}",
        "namespace": meta.get("namespace") or "default",
        "uid": digest,
        "labels": meta.get("labels") or {},
        "annotations": {
            **(meta.get("annotations") or {}),
            CONFIG_HASH_ANNOTATION: digest,
            CONFIG_SEEN_ANNOTATION: format_time(now),
            CONFIG_SOURCE_ANNOTATION: "file",
        },
        "creationTimestamp": format_time(now),
    }
    spec["nodeName"] = node
    # A static pod cannot move to another node, so it tolerates all NoExecute taints.
    spec["tolerations"] = [*(spec.get("tolerations") or ()), {"operator": "Exists", "effect": "NoExecute"}]
    if "priority" not in spec and spec.get("priorityClassName") in PRIORITIES:
        spec["priority"] = PRIORITIES[spec["priorityClassName"]]
    tree.pop("status", None)
    defaults.apply(PODS, tree)
    _validate(tree)
    try:
        pod = msgspec.convert(tree, core_v1.Pod)
    except msgspec.ValidationError as error:
        raise InvalidManifest(str(error)) from error
    if references := _api_references(pod):
        raise InvalidManifest(
            f"a static pod cannot refer to {', '.join(references)}, because it must run without the server"
        )
    return pod


def _parse(data: bytes) -> dict[str, Any]:
    from edgekube.lib.formats import yaml  # noqa: PLC0415 - few nodes have static pods

    if len(data) > MAX_MANIFEST_BYTES:
        raise InvalidManifest(f"the file is larger than {MAX_MANIFEST_BYTES} bytes")
    try:
        documents = [item for item in yaml.load_all(data) if item is not None]
    except yaml.YamlError as error:
        raise InvalidManifest(f"invalid YAML: {' '.join(str(error).split())}") from error
    if len(documents) != 1 or not isinstance(documents[0], dict):
        raise InvalidManifest(f"the file must contain exactly one Pod, but it has {len(documents)} documents")
    tree: dict[str, Any] = documents[0]
    if (tree.get("apiVersion"), tree.get("kind")) != ("v1", "Pod"):
        raise InvalidManifest(f"expected a v1 Pod, got {tree.get('apiVersion')} {tree.get('kind')}")
    return tree


def _normalized(tree: dict[str, Any]) -> dict[str, Any]:
    from edgekube.api.schema.schemas import Schemas  # noqa: PLC0415

    found = Schemas.load().normalize("io.k8s.api.core.v1.Pod", tree)
    problems = [f"unknown field {name}" for name in found.unknown]
    problems += [f"{cause.field}: {cause.message}" for cause in found.causes]
    if problems:
        raise InvalidManifest("; ".join(problems))
    return found.tree


def _validate(tree: dict[str, Any]) -> None:
    from edgekube.api.field_errors import FieldErrors  # noqa: PLC0415
    from edgekube.api.kinds.core_v1 import PODS  # noqa: PLC0415
    from edgekube.api.validation.common import metadata  # noqa: PLC0415
    from edgekube.api.validation.pods import pod  # noqa: PLC0415

    problems = FieldErrors()
    metadata.create(PODS, tree["metadata"], problems)
    pod.pod(tree, problems)
    if problems.causes:
        raise InvalidManifest("; ".join(f"{cause.field}: {cause.message}" for cause in problems.causes))


def _api_references(pod: core_v1.Pod) -> list[str]:
    """Return the kinds of API resources that a pod refers to, such as "secrets".

    Only the server can provide these resources.
    """
    sources = projected_sources(pod)
    needs = {
        "serviceaccounts": pod.spec.service_account_name or any(s.service_account_token for s in sources),
        "configmaps": pod_config_map_names(pod),
        "secrets": pod_secret_names(pod) or pod.spec.image_pull_secrets,
        "persistentvolumeclaims": has_volume_claims(pod),
    }
    return sorted(kind for kind, needed in needs.items() if needed)
