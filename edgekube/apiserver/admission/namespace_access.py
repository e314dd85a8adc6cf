"""Keeps a role in one namespace from giving a person control of the nodes or of other namespaces.

A person who runs pods in a namespace gets every privilege that its pods, ServiceAccounts and volumes can
have. This plugin reports those privileges as warnings, and `edgekube user add` stops at any of them. It
rejects only one combination, which is an edgekube user in a namespace for which no Pod Security level was
chosen. Other role bindings stay valid, as in Kubernetes. The warning about nodes with an external container
runtime does not stop `edgekube user add`, because another namespace would not avoid that risk.
"""

from collections.abc import AsyncIterator, Iterator, Sequence

import msgspec

from edgekube.api.edge import users
from edgekube.api.edge.board_annotations import EXTERNAL_RUNTIME_LABEL
from edgekube.api.helpers.persistent_volumes import PROVISIONED_BY
from edgekube.api.kinds.admissionregistration_v1 import MUTATING_WEBHOOKS, VALIDATING_WEBHOOKS
from edgekube.api.kinds.core_v1 import NAMESPACES, NODES, PERSISTENT_VOLUMES, PODS
from edgekube.api.kinds.rbac_v1 import CLUSTER_ROLE_BINDINGS, ROLE_BINDINGS
from edgekube.api.podsecurity.policy import PREFIX, Standard, violations
from edgekube.api.resource import Key
from edgekube.api.types.rbac_v1 import RoleRef
from edgekube.apiserver.admission.console_devices import allowed_kinds
from edgekube.apiserver.admission.podsecurity.plugin import TEMPLATE_PATHS, PodSecurity
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.user import SERVICE_ACCOUNT_PREFIX, SERVICE_ACCOUNTS
from edgekube.apiserver.rbac.authorizer import RbacAuthorizer
from edgekube.apiserver.rbac.rules import allows
from edgekube.lib.json_types import JsonObject

ENFORCE = f"{PREFIX}enforce"
RUNS_PODS = tuple(
    AccessRequest(verb=verb, plural=name.partition(".")[0], group=name.partition(".")[2])
    for name in ("pods", *TEMPLATE_PATHS)
    for verb in ("create", "update", "patch")
)


class NamespaceAccess:
    """Checks the role bindings of people, and the changes that weaken a namespace in which they run pods."""

    verbs = frozenset({"create", "update"})
    resources = frozenset(each.group_resource for each in (NAMESPACES, ROLE_BINDINGS, CLUSTER_ROLE_BINDINGS))

    def __init__(
        self,
        objects: ObjectReader,
        pod_security: PodSecurity,
        *,
        rbac: RbacAuthorizer,
        authorization: AuthorizerChain,
    ) -> None:
        self._objects = objects
        self._pod_security = pod_security
        self._rbac = rbac
        self._authorization = authorization

    async def validate(self, attributes: Attributes) -> None:
        """Add warnings. Raise Forbidden if an edgekube user could run privileged pods by default."""
        obj = attributes.obj
        old = attributes.old or {}
        if attributes.target.resource.plural == "namespaces":
            is_confined = self._pod_security.is_confined
            if old and (is_confined(old) or _has_level(old) != _has_level(obj)):
                self._check_level(attributes, obj, people=await self._people_in(attributes.name))
            return
        if _subjects(obj) <= _subjects(old):
            return
        name = attributes.target.namespace
        people = self._people_of(obj, name) if name else set()
        if people and (namespace := await self._objects.find(NAMESPACES, Key("", name))):
            self._check_level(attributes, namespace, people=people)
        # The other checks read objects in the whole cluster, which is neither cheap nor visible to everyone.
        access = AccessRequest(verb="list", group=ROLE_BINDINGS.group, plural=ROLE_BINDINGS.plural)
        if not self._authorization.allows(attributes.user, access):
            return
        if people:
            if self._changes_namespace(obj, name):
                attributes.warnings.append(_warning(name, "this role can change its Pod Security level"))
            attributes.warnings += [_warning(name, each) async for each in self._privileges(name)][:5]
            await self._check_runtimes(attributes)
        for home in sorted(self._empowered(obj, name) - {users.NAMESPACE}):
            if await self._people_in(home):
                attributes.warnings.append(_warning(home, "its ServiceAccounts get this role"))

    def _check_level(self, attributes: Attributes, namespace: JsonObject, *, people: set[str]) -> None:
        if not people:
            return
        name = namespace["metadata"]["name"]
        if self._pod_security.is_confined(namespace):
            if allowed_kinds(namespace):
                attributes.warnings.append(_warning(name, "its pods may use the console of a node"))
            return
        if users.NAMESPACE in people and not _has_level(namespace) and name != "kube-system":
            raise attributes.forbid(
                f"without a Pod Security level, the users of the namespace {name} could get root access to "
                f"the nodes. To choose a level, run: kubectl label --overwrite namespace {name} "
                f"{ENFORCE}=restricted"
            )
        attributes.warnings.append(_warning(name, "it allows privileged pods"))

    async def _check_runtimes(self, attributes: Attributes) -> None:
        async for node in self._objects.iterate(NODES, ""):
            if EXTERNAL_RUNTIME_LABEL in (node["metadata"].get("labels") or ()):
                attributes.warnings.append(
                    f"the node {node['metadata']['name']} uses Docker or an external podman, so a user's "
                    "image can exhaust its memory or read other namespaces' images. To list such nodes, run: "
                    f"kubectl get nodes -l {EXTERNAL_RUNTIME_LABEL}"
                )
                return

    async def _privileges(self, namespace: str) -> AsyncIterator[str]:
        """Describe the privileges of a namespace that its Pod Security level does not take away."""
        if namespace in {"kube-system", users.NAMESPACE}:
            yield "it holds credentials for the whole cluster"
            return
        async for pod in self._objects.iterate(PODS, namespace):
            if violations(Standard("baseline"), pod["metadata"], pod["spec"]):
                yield f"its pod {pod['metadata']['name']} has access to the node"
        for resource in (CLUSTER_ROLE_BINDINGS, ROLE_BINDINGS):
            async for binding in self._objects.iterate(resource, ""):
                meta = binding["metadata"]
                if namespace in self._empowered(binding, meta.get("namespace", "")):
                    yield f"the {resource.kind} {meta['name']} gives its ServiceAccounts further permissions"
        for webhook in await self._webhooks_in(namespace):
            yield f"it serves the {webhook}"
        async for volume in self._objects.iterate(PERSISTENT_VOLUMES, ""):
            if path := _claimable_host_path(volume, namespace):
                yield f"it can mount the node's {path} with the PersistentVolume {volume['metadata']['name']}"

    async def _webhooks_in(self, namespace: str) -> list[str]:
        return [
            f"{resource.kind} {each['metadata']['name']}"
            for resource in (MUTATING_WEBHOOKS, VALIDATING_WEBHOOKS)
            async for each in self._objects.iterate(resource, "")
            if namespace in _serving_namespaces(each)
        ]

    async def _people_in(self, namespace: str) -> set[str]:
        bindings = self._objects.iterate(ROLE_BINDINGS, namespace)
        return {home async for each in bindings for home in self._people_of(each, namespace)}

    def _people_of(self, binding: JsonObject, namespace: str) -> set[str]:
        """Return the `_homes` of the people whom a RoleBinding allows to run pods."""
        people = {"", users.NAMESPACE}.intersection(_homes(binding, namespace))
        return people if people and self._grants(binding, namespace, any_of=RUNS_PODS) else set()

    def _empowered(self, binding: JsonObject, namespace: str) -> set[str]:
        """Return the namespaces whose ServiceAccounts a binding allows to act outside of their namespace."""
        homes = set(_homes(binding, namespace)) - {""}
        return (
            homes
            if namespace in homes and self._changes_namespace(binding, namespace)
            else homes - {namespace}
        )

    def _changes_namespace(self, binding: JsonObject, namespace: str) -> bool:
        requests = [
            AccessRequest(verb=verb, plural="namespaces", name=namespace) for verb in ("update", "patch")
        ]
        requests += [
            AccessRequest(verb=verb, group=ROLE_BINDINGS.group, plural=plural)
            for verb, plural in (("bind", "clusterroles"), ("escalate", "roles"))
        ]
        return self._grants(binding, namespace, any_of=requests)

    def _grants(self, binding: JsonObject, namespace: str, *, any_of: Sequence[AccessRequest]) -> bool:
        rules = self._rbac.role(msgspec.convert(binding["roleRef"], RoleRef), namespace) or ()
        return any(allows(rule, access) for rule in rules for access in any_of)


def _subjects(binding: JsonObject) -> set[tuple[str, str, str]]:
    return {(each["kind"], each.get("namespace", ""), each["name"]) for each in binding.get("subjects") or ()}


def _homes(binding: JsonObject, namespace: str) -> Iterator[str]:
    """Yield the namespace of each ServiceAccount in a binding, and "" for each other person or group."""
    for kind, home, name in _subjects(binding):
        if kind == "ServiceAccount":
            yield home or namespace
        elif name.startswith((SERVICE_ACCOUNT_PREFIX, f"{SERVICE_ACCOUNTS}:")):
            yield name.split(":")[2]
        else:
            yield ""


def _serving_namespaces(configuration: JsonObject) -> set[str]:
    """Return the namespaces whose users can replace a webhook, and so read or change other users' objects."""
    services = (each["clientConfig"].get("service") for each in configuration.get("webhooks") or ())
    return {each["namespace"] for each in services if each}


def _has_level(namespace: JsonObject) -> bool:
    return ENFORCE in (namespace["metadata"].get("labels") or {})


def _claimable_host_path(volume: JsonObject, namespace: str) -> str:
    """Return the path of a handwritten hostPath or local volume that a namespace has or can claim, or ""."""
    spec = volume["spec"]
    is_provisioned = PROVISIONED_BY in volume["metadata"].get("annotations", {})
    if is_provisioned or spec.get("claimRef", {}).get("namespace", namespace) != namespace:
        return ""
    return str((spec.get("hostPath") or spec.get("local") or {}).get("path", ""))


def _warning(namespace: str, reason: str) -> str:
    return f"the namespace {namespace} {users.NOT_CONFINED}, because {reason}"
