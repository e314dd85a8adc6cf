"""Gives the checks read access to the caches that the controllers keep anyway."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import tzinfo
from functools import partial
from itertools import islice
from typing import Any, TypeVar

from edgekube.api.edge.pod_config import PodConfig, merged
from edgekube.api.edge.problems import CLUSTER
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.selectors import has_labels
from edgekube.api.kinds.apps_v1 import DAEMON_SETS, DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS
from edgekube.api.kinds.batch_v1 import CRON_JOBS, JOBS
from edgekube.api.kinds.core_v1 import (
    CONFIG_MAPS,
    EVENTS,
    NODES,
    PERSISTENT_VOLUME_CLAIMS,
    PODS,
    REPLICATION_CONTROLLERS,
    SECRETS,
    SERVICE_ACCOUNTS,
    SERVICES,
)
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES
from edgekube.api.kinds.networking_v1 import INGRESSES, NETWORK_POLICIES
from edgekube.api.resource import Key, Object, Resource
from edgekube.api.types import core_v1
from edgekube.client.control.events import objects_of_event, subject_of
from edgekube.client.control.index import Index, namespace_of, node_of
from edgekube.client.control.informer import Informers
from edgekube.lib.clock import Clock
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.process.cpu_limit import call_with_cpu_limit
from edgekube.lib.time_zone import local_time_zone
from edgekube.lib.work_budget import BudgetExceeded
from edgekube.server.controllers.endpoints.selected_pods import indexed_labels
from edgekube.server.controllers.rollouts.contents.originals import Originals, scopes_of
from edgekube.server.health.pod_failures import workload_of

T = TypeVar("T", bound=Object)
WORKLOADS: tuple[Resource[Any], ...] = (
    DEPLOYMENTS,
    STATEFUL_SETS,
    DAEMON_SETS,
    CRON_JOBS,
    JOBS,
    REPLICA_SETS,
    REPLICATION_CONTROLLERS,
)
POD_INPUTS: tuple[Resource[Any], ...] = (CONFIG_MAPS, SECRETS, PERSISTENT_VOLUME_CLAIMS, SERVICE_ACCOUNTS)
NAMESPACE_CPU_SECONDS = 2.0
OBJECT_CPU_SECONDS = 0.001
"""One check of a namespace may take NAMESPACE_CPU_SECONDS, plus this time for each object."""
MAX_PER_OBJECT = 16
"""The number of problems that one check keeps of one object."""


def _name_of(service: core_v1.Service) -> list[str]:
    return [service.metadata.name]


class Cluster:
    """The cached objects of the cluster, and the lookups that several checks need."""

    def __init__(self, informers: Informers, clock: Clock) -> None:
        self.of = informers.of
        self.now = clock
        self._informers = informers
        # An index subscribes to its cache, which a running loop must not do.
        self._warnings = Index(informers.of(EVENTS, fields="type=Warning"), objects_of_event)
        self._pods_with = informers.index(PODS, indexed_labels)
        self.pods_on = informers.index(PODS, node_of).of
        self.services_named = informers.index(SERVICES, _name_of).of
        self.nodes_in = informers.index(NODES, scopes_of).count
        self.originals = Originals(informers)
        indexed: tuple[Resource[Any], ...] = (
            *WORKLOADS,
            PODS,
            SERVICES,
            ENDPOINT_SLICES,
            INGRESSES,
            NETWORK_POLICIES,
            *POD_INPUTS,
        )
        for resource in indexed:
            informers.index(resource, namespace_of)

    @property
    def time_zone(self) -> tzinfo:
        """The server's current time zone, which applies to CronJobs that set none."""
        return local_time_zone()

    def check_each(
        self, resource: Resource[T], check: Callable[[T, "Cluster"], Iterable[Problem]]
    ) -> list[Problem]:
        """Return the problems of all objects of a resource, except for those that are being deleted.

        A problem without a subject belongs to the object that was checked. Many checks compare each part of
        one object with each part of others, which a user could make last for hours. Each namespace therefore
        has a limit on its CPU time, and gets a problem if it reaches that limit.
        """
        by_namespace: dict[str, list[T]] = {}
        for obj in self.of(resource):
            if not obj.metadata.deletion_timestamp:
                by_namespace.setdefault(obj.metadata.namespace, []).append(obj)
        found: list[Problem] = []
        failures: list[tuple[T, Exception]] = []

        def check_all(objects: Iterable[T]) -> list[Problem]:
            problems: list[Problem] = []
            for obj in objects:
                subject = Subject(resource.kind, obj.metadata.namespace, obj.metadata.name)
                try:
                    problems += (each.about(subject) for each in islice(check(obj, self), MAX_PER_OBJECT))
                except Exception as error:  # noqa: BLE001 - it is reported where no interruption can occur
                    failures.append((obj, error))
            return problems

        for namespace, objects in by_namespace.items():
            seconds = NAMESPACE_CPU_SECONDS + OBJECT_CPU_SECONDS * len(objects)
            try:
                found += call_with_cpu_limit(partial(check_all, objects), seconds=seconds)
            except BudgetExceeded:
                subject = Subject(kind="Namespace", namespace=namespace) if namespace else CLUSTER
                message = f"A check of its {resource.plural} was stopped."
                found.append(Problem(reason="CheckTooExpensive", subject=subject, message=message))
        for obj, failure in failures:
            self._informers.errors.report(obj, failure, component="checks")
        return found

    def within(self, resource: Resource[T], namespace: str) -> tuple[T, ...]:
        """Return the objects of a resource in one namespace."""
        return self._informers.index(resource, namespace_of).of(namespace)

    def input_of(self, resource: Resource[Any], key: Key, *, config: PodConfig) -> Any:
        """Return an object as a pod with a configuration reads it, or None if it does not exist."""
        names = config.names(f"{resource.kind}/{key.name}")
        layers: list[Any] = [self.of(resource).get(Key(key.namespace, name)) for name in names]
        return None if None in layers else merged(layers)

    def pods_of(self, service: core_v1.Service) -> Iterator[core_v1.Pod]:
        """Yield the pods that a Service selects, and that have an address and have not ended."""
        index = self._pods_with
        labels = [(service.metadata.namespace, *pair) for pair in service.spec.selector.items()]
        for pod in index.of(min(labels, key=index.count)) if labels else ():
            has_ended = pod.metadata.deletion_timestamp or pod.status.phase in TERMINAL_PHASES
            if not has_ended and has_labels(service.spec.selector, pod.metadata.labels):
                yield pod

    def pod_labels(self, namespace: str) -> Iterator[tuple[Subject, Mapping[str, str]]]:
        """Yield each workload of a namespace with the labels that its pods have or would have."""
        for resource in WORKLOADS:
            for owner in self.within(resource, namespace):
                spec = owner.spec.job_template.spec if resource is CRON_JOBS else owner.spec
                is_revision = resource is REPLICA_SETS and owner.metadata.owner_references
                if not is_revision and spec.template.metadata:
                    yield subject_of(owner), spec.template.metadata.labels
        for pod in self.within(PODS, namespace):
            yield workload_of(pod), pod.metadata.labels

    def last_warning(self, obj: Object, *reasons: str) -> str:
        """Return the message of a namespaced object's newest Warning event with one of the reasons, or ""."""
        found = (
            (each.last_timestamp, each.message)
            for each in self._warnings.of((obj.metadata.namespace, obj.metadata.uid))
            if each.reason in reasons
        )
        return max(found, default=("", ""))[1]
