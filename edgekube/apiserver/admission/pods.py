"""Admission plugins that give Pods a service account, a token volume and default tolerations."""

import asyncio
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from edgekube.api.helpers.annotations import MIRROR_ANNOTATION, MOUNTABLE_SECRETS_ANNOTATION
from edgekube.api.helpers.pod_references import pod_secret_names, projected_sources
from edgekube.api.kinds.core_v1 import SERVICE_ACCOUNTS
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.apiserver.registry.metadata import derived_name
from edgekube.lib.json_types import JsonObject

CREATE = frozenset({"create"})
PODS = frozenset({"pods"})
TOKEN_PATH = "/var/run/secrets/kubernetes.io/serviceaccount"  # noqa: S105 - a mount path
TOKEN_SECONDS = 3607
"""The token lifetime. As in Kubernetes, the extra seven seconds make it recognizable as the default."""
ACCOUNT_ATTEMPTS = 50
"""The number of times to look up the default service account of a new namespace."""
ACCOUNT_RETRY_SECONDS = 0.1
"""The delay between two lookups of the default service account."""
TRUE_VALUES = frozenset({"1", "t", "T", "true", "True", "TRUE"})
"""The annotation values that Kubernetes reads as true (strconv.ParseBool in Go)."""
CONTAINER_TYPES = {
    "initContainers": "init container",
    "containers": "container",
    "ephemeralContainers": "ephemeral container",
}
TOLERATION_SECONDS = 300
TAINTS = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")


class ServiceAccount:
    """Sets the ServiceAccount of a Pod, and mounts its token unless automounting is off."""

    verbs = CREATE | {"update"}
    resources = PODS

    def __init__(self, objects: ObjectReader) -> None:
        self._storage = objects

    async def admit(self, attributes: Attributes) -> None:
        """Set the pod's service account and mount its token.

        Raises:
            Forbidden: The service account does not exist, or it does not allow a Secret that the pod uses.
        """
        # Only an ephemeral container can add a Secret to an existing pod.
        if attributes.verb == "update" and attributes.subresource != "ephemeralcontainers":
            return
        spec = attributes.obj["spec"]
        if MIRROR_ANNOTATION in (attributes.obj["metadata"].get("annotations") or {}):
            _check_mirror(attributes)
            return
        name = spec.get("serviceAccountName") or spec.get("serviceAccount") or "default"
        spec["serviceAccountName"] = spec["serviceAccount"] = name
        account = await self._find_account(attributes.target.namespace, name)
        if account is None:
            raise attributes.forbid(
                f"error looking up service account {attributes.target.namespace}/{name}: "
                f'serviceaccount "{name}" not found',
                cause="ServiceAccountMissing",
            )
        if attributes.verb == "create":
            _inherit(spec, account)
        if (account["metadata"].get("annotations") or {}).get(MOUNTABLE_SECRETS_ANNOTATION) in TRUE_VALUES:
            _check_secrets(attributes, account)

    readmit = admit

    async def _find_account(self, namespace: str, name: str) -> Mapping[str, Any] | None:
        """Return the service account, or None if it does not exist.

        The lookup of `default` is retried, because a new namespace may not have that account yet.
        """
        for attempt in range(ACCOUNT_ATTEMPTS if name == "default" else 1):
            if attempt:
                await asyncio.sleep(ACCOUNT_RETRY_SECONDS)
            account = await self._storage.find(SERVICE_ACCOUNTS, Key(namespace, name))
            if account is not None:
                return account
        return None


def _inherit(spec: JsonObject, account: Mapping[str, Any]) -> None:
    """Give a new pod the token and the image pull Secrets of its service account."""
    if spec.get("automountServiceAccountToken", account.get("automountServiceAccountToken", True)):
        mount_token(spec, account["metadata"]["uid"])
    if not spec.get("imagePullSecrets") and account.get("imagePullSecrets"):
        spec["imagePullSecrets"] = [dict(reference) for reference in account["imagePullSecrets"]]


def _mountable_secrets(spec: JsonObject) -> Iterator[tuple[str, str]]:
    """Yield the Secrets that a pod uses in volumes and environment variables.

    If the pod's ServiceAccount has the annotation `enforce-mountable-secrets`, it must list these Secrets.
    Each result is a pair of the reference's location, for error messages, and the Secret's name.
    """
    with_volumes = msgspec.convert({"spec": {"volumes": spec.get("volumes") or []}}, core_v1.Pod)
    for name in sorted(pod_secret_names(with_volumes)):
        yield "volume with secret.secretName", name
    for field, container_type in CONTAINER_TYPES.items():
        for container in spec.get(field) or ():
            for location, name in _env_secrets(container):
                yield (
                    f"{container_type} {container['name']} with {location} referencing secret.secretName",
                    name,
                )


def _env_secrets(container: JsonObject) -> Iterator[tuple[str, str]]:
    """Yield each Secret that a container's environment refers to.

    Each result is the place of the reference (`envVar <name>` or `envFrom`) and the Secret's name.
    """
    for variable in container.get("env") or ():
        if name := ((variable.get("valueFrom") or {}).get("secretKeyRef") or {}).get("name"):
            yield f"envVar {variable['name']}", name
    for source in container.get("envFrom") or ():
        if name := (source.get("secretRef") or {}).get("name"):
            yield "envFrom", name


def _check_mirror(attributes: Attributes) -> None:
    pod = msgspec.convert(attributes.obj, core_v1.Pod)
    if pod.spec.service_account_name:
        raise attributes.forbid("a mirror pod may not reference service accounts")
    if pod_secret_names(pod):
        raise attributes.forbid("a mirror pod may not reference secrets")
    if any(source.service_account_token for source in projected_sources(pod)):
        raise attributes.forbid("a mirror pod may not use ServiceAccountToken volume projections")


def _check_secrets(attributes: Attributes, account: Mapping[str, Any]) -> None:
    """Enforce `kubernetes.io/enforce-mountable-secrets`.

    A pod may then use only the Secrets that its service account lists.
    """
    spec = attributes.obj["spec"]
    name = account["metadata"]["name"]
    mountable = {reference.get("name") for reference in account.get("secrets") or ()}
    for location, secret in _mountable_secrets(spec):
        if secret not in mountable:
            reason = f"is not allowed because service account {name} does not reference that secret"
            raise attributes.forbid(f'{location}="{secret}" {reason}')
    pullable = {reference.get("name") for reference in account.get("imagePullSecrets") or ()}
    for index, reference in enumerate(spec.get("imagePullSecrets") or ()):
        if reference.get("name") not in pullable:
            reason = f"is not allowed because service account {name} does not reference that imagePullSecret"
            raise attributes.forbid(f'imagePullSecrets[{index}].name="{reference.get("name")}" {reason}')


def mount_token(spec: JsonObject, account_uid: str) -> None:
    """Mount the service account token in each container that has no mount at the token path.

    Args:
        spec: The pod spec. It is modified in place and gains the projected volume `kube-api-access-*`.
        account_uid: The UID of the service account, from which the volume name is derived.
    """
    containers = [*spec.get("initContainers", ()), *spec.get("containers", ())]
    unmounted = [
        c for c in containers if all(m.get("mountPath") != TOKEN_PATH for m in c.get("volumeMounts") or ())
    ]
    if not unmounted:
        return
    volume = next((v for v in spec.get("volumes") or () if v["name"].startswith("kube-api-access-")), None)
    if volume is None:
        # A derived name keeps pods with the same template and service account identical, so that a result
        # computed for one of them can be reused for the others.
        volume = token_volume(derived_name("kube-api-access-", account_uid))
        spec["volumes"] = [*(spec.get("volumes") or ()), volume]
    for container in unmounted:
        mount = {"name": volume["name"], "readOnly": True, "mountPath": TOKEN_PATH}
        container["volumeMounts"] = [*(container.get("volumeMounts") or ()), mount]


def token_volume(name: str) -> JsonObject:
    """Return the projected volume with the `token`, `ca.crt` and `namespace` files.

    In-cluster clients expect these three files.
    """
    downward = {
        "items": [{"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]
    }
    authority = {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}
    sources = [
        {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
        {"configMap": authority},
        {"downwardAPI": downward},
    ]
    return {"name": name, "projected": {"sources": sources, "defaultMode": 420}}


class DefaultTolerationSeconds:
    """Adds tolerations that let a Pod stay on a not-ready or unreachable node for five minutes."""

    verbs = CREATE | {"update"}
    resources = PODS

    async def admit(self, attributes: Attributes) -> None:
        """Add tolerations for the not-ready and unreachable taints, unless the pod has them."""
        spec = attributes.obj["spec"]
        existing = spec.get("tolerations") or []
        added = [
            {
                "key": taint,
                "operator": "Exists",
                "effect": "NoExecute",
                "tolerationSeconds": TOLERATION_SECONDS,
            }
            for taint in TAINTS
            if not existing
            or not any(
                item.get("key", "") in {"", taint} and item.get("effect", "") in {"", "NoExecute"}
                for item in existing
            )
        ]
        if added:
            spec["tolerations"] = [*existing, *added]

    readmit = admit
