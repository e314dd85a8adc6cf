"""Admission of new Pods: ServiceAccount with its token volume, default tolerations."""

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
"""One hour and seven seconds: recognisable as the default (serviceaccount admission in Kubernetes)."""
ACCOUNT_ATTEMPTS = 50
ACCOUNT_RETRY_SECONDS = 0.1
"""How often, and after how many seconds, the default account of a new namespace is looked for."""
TOLERATION_SECONDS = 300
TAINTS = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")


class ServiceAccount:
    """Sets the ServiceAccount of a Pod, and mounts its token unless automounting is off."""

    verbs = CREATE
    resources = PODS

    def __init__(self, objects: ObjectReader) -> None:
        self._storage = objects

    async def admit(self, attributes: Attributes) -> None:
        """Set account and token; raises Forbidden when the account does not exist, or restricts mountable Secrets."""
        spec = attributes.obj["spec"]
        if MIRROR_ANNOTATION in (attributes.obj["metadata"].get("annotations") or {}):
            _check_mirror(attributes)
            return
        name = spec.get("serviceAccountName") or spec.get("serviceAccount") or "default"
        spec["serviceAccountName"] = spec["serviceAccount"] = name
        account = await self._account(attributes.target.namespace, name)
        if account is None:
            raise attributes.forbid(
                f"error looking up service account {attributes.target.namespace}/{name}: "
                f'serviceaccount "{name}" not found'
            )
        if spec.get("automountServiceAccountToken", account.get("automountServiceAccountToken", True)):
            mount_token(spec, account["metadata"]["uid"])
        if not spec.get("imagePullSecrets") and account.get("imagePullSecrets"):
            spec["imagePullSecrets"] = [dict(reference) for reference in account["imagePullSecrets"]]
        if ((account["metadata"].get("annotations") or {}).get(MOUNTABLE_SECRETS_ANNOTATION)) == "true":
            _check_secrets(attributes, account)

    readmit = admit

    async def _account(self, namespace: str, name: str) -> Mapping[str, Any] | None:
        """Find it; a new namespace's default account is given a moment to appear."""
        for attempt in range(ACCOUNT_ATTEMPTS if name == "default" else 1):
            if attempt:
                await asyncio.sleep(ACCOUNT_RETRY_SECONDS)
            account = await self._storage.find_shared(SERVICE_ACCOUNTS, Key(namespace, name))
            if account is not None:
                return account
        return None


def _mountable_secrets(spec: JsonObject) -> Iterator[tuple[str, str]]:
    """
    Yield the location and name of each Secret that `enforce-mountable-secrets` restricts.

    As in Kubernetes, these are only the Secrets that a container can read. For all Secrets of a pod, use
    `pod_secret_names`.
    """
    for volume in spec.get("volumes") or ():
        projected = [
            source.get("secret") or {} for source in (volume.get("projected") or {}).get("sources") or ()
        ]
        for name in ((volume.get("secret") or {}).get("secretName"), *(one.get("name") for one in projected)):
            if name:
                yield "volume with secret.secretName", name
    for field, called in (("initContainers", "init container"), ("containers", "container")):
        for container in spec.get(field) or ():
            for where, name in _variables(container):
                yield f"{called} {container['name']} with {where} referencing secret.secretName", name


def _variables(container: JsonObject) -> Iterator[tuple[str, str]]:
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
    """Enforce `kubernetes.io/enforce-mountable-secrets`: pods may only use the Secrets the account lists."""
    spec = attributes.obj["spec"]
    name = account["metadata"]["name"]
    mountable = {reference.get("name") for reference in account.get("secrets") or ()}
    for where, secret in _mountable_secrets(spec):
        if secret not in mountable:
            why = f"is not allowed because service account {name} does not reference that secret"
            raise attributes.forbid(f'{where}="{secret}" {why}')
    pullable = {reference.get("name") for reference in account.get("imagePullSecrets") or ()}
    for number, reference in enumerate(spec.get("imagePullSecrets") or ()):
        if reference.get("name") not in pullable:
            why = f"is not allowed because service account {name} does not reference that imagePullSecret"
            raise attributes.forbid(f'imagePullSecrets[{number}].name="{reference.get("name")}" {why}')


def mount_token(spec: JsonObject, account: str) -> None:
    """Add the projected volume `kube-api-access-…` and mount it wherever its path is free; `account` is a UID."""
    containers = [*spec.get("initContainers", ()), *spec.get("containers", ())]
    bare = [
        c for c in containers if all(m.get("mountPath") != TOKEN_PATH for m in c.get("volumeMounts") or ())
    ]
    if not bare:
        return
    volume = next((v for v in spec.get("volumes") or () if v["name"].startswith("kube-api-access-")), None)
    if volume is None:
        # Pods of one template and account stay the same: what is found out of one is known of all.
        volume = token_volume(derived_name("kube-api-access-", account))
        spec["volumes"] = [*(spec.get("volumes") or ()), volume]
    for container in bare:
        mount = {"name": volume["name"], "readOnly": True, "mountPath": TOKEN_PATH}
        container["volumeMounts"] = [*(container.get("volumeMounts") or ()), mount]


def token_volume(name: str) -> JsonObject:
    """Return the volume in-cluster clients expect: token, ca.crt, namespace."""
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
    """Lets Pods tolerate five minutes on a node that is not ready or unreachable."""

    verbs = CREATE | {"update"}
    resources = PODS

    async def admit(self, attributes: Attributes) -> None:
        """Add a toleration for each taint that none of the pod's own covers."""
        spec = attributes.obj["spec"]
        own = spec.get("tolerations") or []
        added = [
            {
                "key": taint,
                "operator": "Exists",
                "effect": "NoExecute",
                "tolerationSeconds": TOLERATION_SECONDS,
            }
            for taint in TAINTS
            if not own
            or not any(
                item.get("key", "") in {"", taint} and item.get("effect", "") in {"", "NoExecute"}
                for item in own
            )
        ]
        if added:
            spec["tolerations"] = [*own, *added]
