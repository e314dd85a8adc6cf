"""Checks what objects of any kind have in common: annotations, finalizers and standard conditions.

The garbage collector already watches the metadata of all objects, and passes each change to this module. An
object of a kind without a full cache is read once after it has changed, and only its problem is kept.
"""

import logging
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import islice
from typing import Any

import msgspec

from edgekube.api.errors import NotFound, StatusError
from edgekube.api.helpers.persistent_volumes import LOCAL_PATH
from edgekube.api.kinds.core_v1 import PODS, SERVICES
from edgekube.api.resource import AnyResource, Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.base import Unreachable
from edgekube.client.typed import Client
from edgekube.lib.clock import parse_time
from edgekube.lib.json_types import JsonObject
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.tasks import time_limit
from edgekube.server.checks import helm
from edgekube.server.checks.annotations import find_mistake
from edgekube.server.checks.cluster import Cluster
from edgekube.server.checks.conversions import ConversionChecks
from edgekube.server.checks.states import unapplied_update
from edgekube.server.controllers.garbage_collector.graph import FOREGROUND
from edgekube.server.health.pod_failures import service_selects, workload_of

log = logging.getLogger(__name__)

FAILING_CONDITIONS: Mapping[str, Mapping[str, str]] = {
    "APIService": {"Available": "False"},
    "CustomResourceDefinition": {"NamesAccepted": "False", "Established": "False"},
    "MutatingWebhookConfiguration": {},
    "StorageVersionMigration": {"Failed": "True"},
    "ValidatingWebhookConfiguration": {},
}
"""The built-in kinds that are read, with the status of each condition that means a failure."""
CUSTOM_CONDITIONS = {"Ready": "False", "Accepted": "False", "Programmed": "False", "Synced": "False"}
ADD_ONS = {
    "cert-manager.io": "cert-manager",
    "gateway.networking.k8s.io": "a Gateway controller",
    "helm.cattle.io": "the Helm controller of k3s",
    "longhorn.io": "Longhorn",
    "metallb.io": "MetalLB",
    "snapshot.storage.k8s.io": "a CSI snapshot controller",
    "traefik.containo.us": "Traefik",
    "traefik.io": "Traefik",
    "upgrade.cattle.io": "the upgrade controller of k3s",
    "velero.io": "Velero",
}
"""The API groups whose objects do nothing without a controller, and that owners bring along from k3s."""
PROTECTIONS = frozenset({"kubernetes.io/pvc-protection", "kubernetes.io/pv-protection"})
"""The finalizers that protect data in use, and that the remedy must therefore not remove."""
READS_PER_ROUND = 200
READ_SECONDS = 5.0
Identity = tuple[str, Subject]
"""The name of a resource, such as `certificates.cert-manager.io`, and one of its objects."""


class _Condition(msgspec.Struct):
    type: str = ""
    status: str = ""
    reason: str = ""
    message: str = ""


class _Status(msgspec.Struct):
    conditions: tuple[_Condition, ...] = ()


class ObjectInspector:
    """Keeps the few objects of any kind that have a problem or may get one.

    Attributes:
        add_on_objects: The objects that need an add-on, with their resource.
        conversions: The checks of the CRDs that have a conversion webhook.
    """

    def __init__(self, client: Client, cluster: Cluster) -> None:
        self._client = client
        self._cluster = cluster
        self.add_on_objects: dict[Identity, AnyResource] = {}
        self._unread: dict[Identity, AnyResource] = {}
        self._deleting: dict[Identity, meta_v1.ObjectMeta] = {}
        self._helm_revisions: dict[Identity, meta_v1.ObjectMeta] = {}
        self._mistakes: dict[Identity, Problem] = {}
        self._failing: dict[Identity, Problem] = {}
        self._webhooks: dict[Identity, set[Key]] = {}
        self.conversions = ConversionChecks(client)

    def observe(self, resource: AnyResource, old: Any, new: Any) -> None:
        """Record the change of an object, of which only the metadata may be known."""
        meta = (new or old).metadata
        subject = Subject(kind=resource.kind, namespace=meta.namespace, name=meta.name)
        identity = (resource.group_resource, subject)
        for table in (self.add_on_objects, self._deleting, self._helm_revisions, self._mistakes):
            table.pop(identity, None)
        if resource.custom or resource.kind in FAILING_CONDITIONS:
            self._unread[identity] = resource
        elif isinstance(new, core_v1.Pod) and (problem := unapplied_update(new)):
            self._failing[identity] = problem
        else:
            self._failing.pop(identity, None)
        if new is None:
            return
        if meta.deletion_timestamp:
            self._deleting[identity] = meta
        elif subject == Subject(kind="ConfigMap", namespace="kube-system", name="coredns-custom"):
            message = "The cluster DNS is not CoreDNS, and does not read this ConfigMap."
            self._mistakes[identity] = Problem(reason="DnsSettingsIgnored", subject=subject, message=message)
        elif message := find_mistake(resource.kind, meta):
            owner = workload_of(new) if isinstance(new, core_v1.Pod) else subject
            self._mistakes[identity] = Problem(
                reason="AnnotationIgnored", subject=owner, message=message, variant=_scope(owner)
            )
        if resource.kind == "Secret" and helm.is_revision(meta):
            self._helm_revisions[identity] = meta
        if resource.group in ADD_ONS:
            self.add_on_objects[identity] = resource

    async def read_changed(self) -> None:
        """Read some of the objects that have changed since they were last read."""
        unreadable: set[str] = set()
        for identity, resource in list(islice(self._unread.items(), READS_PER_ROUND)):
            name, subject = identity
            self._unread.pop(identity, None)
            if name in unreadable:
                self._unread[identity] = resource  # It is now last, so that it delays no other resource.
                continue
            try:
                async with time_limit(READ_SECONDS):
                    key = Key(subject.namespace, subject.name)
                    tree = await self._client.get(replace(resource, type=JsonObject), key)
            except NotFound:
                tree = {}
            except (StatusError, Unreachable, TimeoutError) as error:
                log.warning("cannot check an object of %s: %s", resource.group_resource, error)
                self._unread.setdefault(identity, resource)
                unreadable.add(name)
                continue
            if resource.kind == "CustomResourceDefinition" and not resource.custom:
                self.conversions.observe(subject, tree)
            self._failing.pop(identity, None)
            self._webhooks.pop(identity, None)
            if problem := _condition_problem(resource, subject, tree=tree):
                self._failing[identity] = problem
            for hook in () if resource.custom else tree.get("webhooks", ()):
                if (service := hook["clientConfig"].get("service")) and hook["failurePolicy"] == "Fail":
                    self._webhooks.setdefault(identity, set()).add(Key(service["namespace"], service["name"]))

    def mistakes(self) -> Iterator[Problem]:
        """Yield the problems that are certain at once."""
        yield from self._mistakes.values()

    def stalls(self) -> Iterator[Problem]:
        """Yield the states that are normal for a short time."""
        yield from self._failing.values()
        yield from self.conversions.problems.values()
        yield from helm.check_releases(self._helm_revisions.values(), self._cluster)
        yield from _deletion_problems(self._deleting, self._cluster.now())
        for (_, subject), keys in self._webhooks.items():
            for key in sorted(keys):
                service = self._cluster.of(SERVICES).get(key)
                if service is None or (service.spec.selector and not _has_pods(service, self._cluster)):
                    yield Problem(
                        reason="WebhookWithoutService",
                        subject=subject,
                        message=f"Its Service {key} {'has no pods' if service else 'does not exist'}.",
                        caused_by=(Subject(kind="Service", namespace=key.namespace, name=key.name),),
                    )


def _has_pods(service: core_v1.Service, cluster: Cluster) -> bool:
    """Return whether a Service selects any pod. If that is not ready, its workload has the problem."""
    pods = cluster.within(PODS, service.metadata.namespace)
    return any(service_selects(service, pod) for pod in pods)


def _scope(subject: Subject) -> str:
    return "" if subject.namespace else "ClusterScoped"


def _condition_problem(resource: AnyResource, subject: Subject, *, tree: JsonObject) -> Problem | None:
    failing = CUSTOM_CONDITIONS if resource.custom else FAILING_CONDITIONS[resource.kind]
    try:
        conditions = msgspec.convert(tree.get("status", {}), _Status).conditions
    except msgspec.ValidationError:
        return None  # A custom resource can have a status of any shape.
    found = next((each for each in conditions if failing.get(each.type) == each.status), None)
    if found is None:
        return None
    owners = tree["metadata"].get("ownerReferences", ())
    return Problem(
        reason="ObjectNotReady",
        subject=subject,
        message=f"{found.type} is {found.status}: {(found.message or found.reason)[:500]}",
        variant="APIService" if resource.kind == "APIService" else _scope(subject),
        values={"resource": resource.group_resource},
        caused_by=tuple(
            Subject(kind=each["kind"], namespace=subject.namespace, name=each["name"]) for each in owners
        ),
    )


def _deletion_problems(deleting: Mapping[Identity, meta_v1.ObjectMeta], now: float) -> Iterator[Problem]:
    """Yield a problem for each object that a finalizer holds, but not for the objects that wait for it."""
    occupied = {subject.namespace for _, subject in deleting}
    stopping = {meta.namespace for meta in deleting.values() if parse_time(meta.deletion_timestamp) > now}
    for (resource, subject), meta in deleting.items():
        # A local volume waits for its node, and an offline node has its own problem.
        finalizers = [each for each in meta.finalizers if each not in {FOREGROUND, LOCAL_PATH}]
        if finalizers and not meta.deletion_grace_period_seconds:
            message = f"The finalizer {', '.join(finalizers)} has not been removed."
            variant = subject.kind if PROTECTIONS.intersection(finalizers) else _scope(subject)
        elif subject.kind == "Namespace" and subject.name not in occupied:
            message = "Some objects of the namespace cannot be listed or deleted."
            variant = "Namespace"
        else:
            continue
        if variant != "PersistentVolumeClaim" or subject.namespace not in stopping:
            yield Problem(
                reason="DeletionStuck",
                subject=subject,
                message=message,
                variant=variant,
                values={"resource": resource},
            )
