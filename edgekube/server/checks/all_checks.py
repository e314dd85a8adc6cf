"""Lists the checks of API objects, and runs the few that must send requests to the API server."""

import asyncio
import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from edgekube.api.kinds.apps_v1 import DAEMON_SETS, DEPLOYMENTS, STATEFUL_SETS
from edgekube.api.kinds.autoscaling_v2 import HORIZONTAL_POD_AUTOSCALERS
from edgekube.api.kinds.batch_v1 import CRON_JOBS, JOBS
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.core_v1 import (
    CONFIG_MAPS,
    NAMESPACES,
    NODES,
    PERSISTENT_VOLUME_CLAIMS,
    PERSISTENT_VOLUMES,
    PODS,
    SECRETS,
    SERVICE_ACCOUNTS,
    SERVICES,
)
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES
from edgekube.api.kinds.edgekube_rollouts_v1 import ROLLOUT_POLICIES, STAGED_ROLLOUTS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.kinds.networking_v1 import INGRESS_CLASSES, INGRESSES, NETWORK_POLICIES, SERVICE_CIDRS
from edgekube.api.kinds.policy_v1 import POD_DISRUPTION_BUDGETS
from edgekube.api.kinds.rbac_v1 import CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ROLE_BINDINGS, ROLES
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import AnyResource, Key, Object, Resource, key_of
from edgekube.api.types import authorization_v1, core_v1
from edgekube.client.control.access_review import is_allowed
from edgekube.client.control.informer import Informers
from edgekube.client.control.object_cache import ObjectCache
from edgekube.client.typed import Client
from edgekube.config.components import LOAD_BALANCER
from edgekube.lib.clock import Clock
from edgekube.lib.problems import Problem, Subject
from edgekube.server.checks import (
    addresses,
    jobs,
    network_policies,
    overrides,
    pod_inputs,
    references,
    role_bindings,
    services,
    states,
)
from edgekube.server.checks.any_kind import ADD_ONS, ObjectInspector
from edgekube.server.checks.cluster import POD_INPUTS, WORKLOADS, Cluster
from edgekube.server.checks.ingresses import check_ingresses
from edgekube.server.health.check import Check
from edgekube.server.ingress.controller import CheckedCertificates
from edgekube.server.ingress.plan import IngressInputs, is_for_this_controller

T = TypeVar("T", bound=Object)

INTERVAL_SECONDS = 10.0
"""The interval of the checks that depend on the time, or on something other than a cache."""
GRACE_SECONDS = 30.0
"""The time in which an owner can apply related objects one after another without causing a problem."""
SETTLE_SECONDS = 1.0
"""The time that the controllers get to report their problems after a start."""
SLOW_GRACE_SECONDS = 80.0
"""The grace time of the states that a controller normally ends by itself."""
CONTROLLER_NAMES = {"networking.k8s.io": "ingress|traefik", "gateway.networking.k8s.io": "gateway|traefik"}
"""The pattern in the name of a controller's pod, by API group. The default is the group's first word."""


class ObjectChecks:
    """The checks of all kinds of objects.

    Attributes:
        reported: The problems that controllers report. Pass it as `ControllerOptions.problems`.
        inspector: Pass its `observe` method as `ControllerOptions.on_object_change`.
    """

    name = "object-checks"

    def __init__(
        self,
        client: Client,
        informers: Informers,
        *,
        external_cloud: bool = False,
        disable: Collection[str] = (),
        clock: Clock = time.time,
    ) -> None:
        self._external_cloud = external_cloud
        self._disabled_components = disable
        self._client = client
        self._informers = informers
        self._cluster = Cluster(informers, clock)
        self.reported: dict[Subject, Problem] = {}
        self.inspector = ObjectInspector(client, self._cluster)
        self._certificates = CheckedCertificates(clock)
        self._polled: list[Problem] = []
        self._first_poll = ObjectCache[Object]()
        """An empty input, which keeps the list of problems incomplete until `poll` has run."""
        self._controller_pods: dict[str, Key] = {}
        """The pod that was last found to be the controller of each API group."""

    def checks(self) -> Iterator[Check]:
        """Yield the checks for the server's list of problems."""
        each = self._check_each
        yield each(SERVICES, services.check_service, PODS, NODES, ENDPOINT_SLICES, INGRESSES, *WORKLOADS)
        yield each(
            SERVICES, network_policies.check_exposure, PODS, NETWORK_POLICIES, INGRESSES, INGRESS_CLASSES
        )
        yield each(SERVICES, references.check_external_name)
        yield each(PODS, services.check_accepting)
        yield each(PODS, services.check_host_ports)
        yield each(
            PODS,
            addresses.check_pod_addresses,
            CONFIG_MAPS,
            SERVICES,
            SERVICE_CIDRS,
            NETWORK_POLICIES,
            NAMESPACES,
        )
        yield each(NETWORK_POLICIES, references.check_policy_selectors, PODS, NAMESPACES, *WORKLOADS)
        yield each(POD_DISRUPTION_BUDGETS, references.check_budget_selector, PODS, NAMESPACES, *WORKLOADS)
        yield each(NETWORK_POLICIES, network_policies.check_dns, PODS, NAMESPACES)
        yield each(PERSISTENT_VOLUMES, states.check_volume, PERSISTENT_VOLUME_CLAIMS)
        yield each(PODS, pod_inputs.check_pod, *POD_INPUTS)
        yield each(CRON_JOBS, pod_inputs.check_next_job, *POD_INPUTS)
        yield each(ROLE_BINDINGS, role_bindings.check_binding, ROLES, CLUSTER_ROLES, SERVICE_ACCOUNTS)
        yield each(CLUSTER_ROLE_BINDINGS, role_bindings.check_binding, CLUSTER_ROLES, SERVICE_ACCOUNTS)
        yield each(CONFIG_MAPS, overrides.check_override, DAEMON_SETS, NODES)
        yield each(SECRETS, overrides.check_override, DAEMON_SETS, NODES)
        yield each(STAGED_ROLLOUTS, states.check_rollout_config)
        yield each(STORAGE_CLASSES, states.check_storage_class)
        yield each(PERSISTENT_VOLUME_CLAIMS, states.check_claim_copies, LOCAL_VOLUMES)
        yield each(NODES, states.check_node)
        yield each(POD_DISRUPTION_BUDGETS, states.check_budget, PODS, NODES)
        yield each(ROLLOUT_POLICIES, states.check_rollout_policy, NODES)
        yield each(CERTIFICATE_SIGNING_REQUESTS, states.check_join_request)
        yield replace(each(CRON_JOBS, jobs.check_cron_job, JOBS), interval_seconds=INTERVAL_SECONDS)
        yield replace(each(JOBS, jobs.check_job), interval_seconds=GRACE_SECONDS)
        yield replace(
            each(HORIZONTAL_POD_AUTOSCALERS, states.check_autoscaler_range), interval_seconds=GRACE_SECONDS
        )
        polled = partial(Check, inputs=(self._first_poll,), interval_seconds=INTERVAL_SECONDS)
        yield polled(name="objects", find=self._findings, grace_seconds=GRACE_SECONDS)
        for slow in (
            each(PERSISTENT_VOLUME_CLAIMS, states.check_claim, PODS, PERSISTENT_VOLUMES, STORAGE_CLASSES),
            each(HORIZONTAL_POD_AUTOSCALERS, states.check_autoscaler),
            each(
                NODES, states.check_cloud_node if self._external_cloud else states.check_unexpected_instance
            ),
            each(NAMESPACES, states.check_namespace),
            each(DEPLOYMENTS, states.check_deployment),
            each(STATEFUL_SETS, states.check_update_strategy),
            each(DAEMON_SETS, states.check_update_strategy),
            each(STAGED_ROLLOUTS, states.check_rollout),
            polled(name="stalled-objects", find=self.inspector.stalls),
        ):
            yield replace(slow, grace_seconds=SLOW_GRACE_SECONDS)

    def _check_each(
        self, resource: Resource[T], check: Callable[[T, Cluster], Iterable[Problem]], *inputs: Resource[Any]
    ) -> Check:
        return Check(
            name=f"{resource.plural}/{check.__name__}",
            find=partial(self._cluster.check_each, resource, check),
            inputs=tuple(map(self._cluster.of, (resource, *inputs))),
            grace_seconds=GRACE_SECONDS,
        )

    def _findings(self) -> list[Problem]:
        check = partial(
            services.check_load_balancer,
            is_disabled=LOAD_BALANCER in self._disabled_components,
            external_cloud=self._external_cloud,
        )
        pending = self._cluster.check_each(SERVICES, check)
        unexplained = (each for each in pending if each.subject not in self.reported)
        return [*self.reported.values(), *unexplained, *self.inspector.mistakes(), *self._polled]

    async def run(self) -> None:
        """Repeat the checks that need requests, until canceled. An idle cluster needs almost none."""
        for informer in self._informers:
            await informer.synced.wait()
        await asyncio.sleep(SETTLE_SECONDS)
        while True:
            await self.poll()
            self._first_poll.synced.set()
            await asyncio.sleep(INTERVAL_SECONDS)

    async def poll(self) -> None:
        """Run the checks that need requests once."""
        await self.inspector.read_changed()
        await self.inspector.conversions.poll()
        self._polled = [*await self._ingress_problems(), *await self._add_on_problems()]

    async def _ingress_problems(self) -> Iterable[Problem]:
        cluster = self._cluster
        if not (ingresses := tuple(cluster.of(INGRESSES))):
            return ()
        secrets = cluster.of(SECRETS, fields="type=kubernetes.io/tls")
        await secrets.synced.wait()
        inputs = IngressInputs(
            ingresses=ingresses,
            classes=tuple(cluster.of(INGRESS_CLASSES)),
            services={key_of(each): each for each in cluster.of(SERVICES)},
            secrets={key_of(each): each for each in secrets},
            # Only the controller resolves these names. It records a failure in the status of the Ingress.
            external_names={each.spec.external_name: "" for each in cluster.of(SERVICES)},
        )
        inputs = replace(inputs, certificate_problems=await self._certificates.problems(inputs))
        foreign = [each for each in ingresses if not is_for_this_controller(each, inputs.classes)]
        is_served = bool(foreign) and await self._has_controller(INGRESSES, foreign[0].metadata.namespace)
        return check_ingresses(inputs, cluster, has_other_controller=is_served)

    async def _add_on_problems(self) -> Iterable[Problem]:
        """Return one problem for each add-on that has objects, but no pod that may read any of them."""
        samples = {
            name: (resource, subject) for (name, subject), resource in self.inspector.add_on_objects.items()
        }
        served = {
            resource.group
            for resource, subject in samples.values()
            if await self._has_controller(resource, subject.namespace)
        }
        return {
            resource.group: Problem(
                reason="AddOnMissing",
                subject=subject,
                message=f"The object needs {ADD_ONS[resource.group]}, which does not run in this cluster.",
                values={"resource": resource.group_resource},
            )
            for resource, subject in samples.values()
            if resource.group not in served
        }.values()

    async def _has_controller(self, resource: AnyResource, namespace: str) -> bool:
        """Return whether any pod has the permission that a controller of a resource needs.

        That proves nothing if the pod may do everything, so it must then also be named like the controller.
        """
        pods = self._cluster.of(PODS)
        if (known := self._controller_pods.get(resource.group)) and pods.get(known):
            return True
        # Monitoring programs watch Ingresses too.
        verb, subresource = ("update", "status") if resource is INGRESSES else ("watch", "")
        attributes = authorization_v1.ResourceAttributes(
            verb=verb,
            group=resource.group,
            resource=resource.plural,
            subresource=subresource,
            namespace=namespace,
        )
        everything = authorization_v1.ResourceAttributes(
            verb=verb, group="*", resource="*", namespace=namespace
        )
        names = CONTROLLER_NAMES.get(resource.group, resource.group.partition(".")[0])
        accounts = {
            (
                pod.metadata.namespace,
                pod.spec.service_account_name,
                bool(re.search(names, pod.metadata.name)),
            ): pod
            for pod in pods
        }
        for (_, _, is_named), pod in accounts.items():
            if await self._may(pod, attributes) and (is_named or not await self._may(pod, everything)):
                self._controller_pods[resource.group] = key_of(pod)
                return True
        return False

    async def _may(self, pod: core_v1.Pod, attributes: authorization_v1.ResourceAttributes) -> bool:
        user = f"system:serviceaccount:{pod.metadata.namespace}:{pod.spec.service_account_name}"
        spec = authorization_v1.SubjectAccessReviewSpec(user=user, resource_attributes=attributes)
        return await is_allowed(self._client, spec)
