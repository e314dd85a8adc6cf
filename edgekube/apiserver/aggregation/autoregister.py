"""Registers an APIService for each group version that this server serves itself.

It follows kube-aggregator's autoregister controller. APIServices for built-in groups are created at startup.
Those for custom resources are created and deleted with their CustomResourceDefinitions. An APIService that a
user created, or that points to a Service, is left unchanged.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from edgekube.api.errors import AlreadyExists, Conflict, NotFound, StatusError
from edgekube.api.kinds.apiregistration_v1 import API_SERVICES
from edgekube.api.resource import AnyResource
from edgekube.api.scheme import Scheme
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import SERVER_USER
from edgekube.apiserver.cache.loop_errors import LoopErrors
from edgekube.apiserver.discovery.priorities import default_priority, name_of
from edgekube.apiserver.endpoints import virtual_resources
from edgekube.apiserver.registry.deletion import DeleteOptions
from edgekube.apiserver.registry.registry import Registry
from edgekube.apiserver.registry.write_request import WriteRequest
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.lib.json_types import JsonObject

log = logging.getLogger(__name__)

AUTOMANAGED_LABEL = "kube-aggregator.kubernetes.io/automanaged"
RETRY_SECONDS = 5.0


def desired_api_services(resources: Iterable[AnyResource]) -> dict[str, JsonObject]:
    """Return the APIService objects for the given resources, by name."""
    found: dict[str, JsonObject] = {}
    for resource in resources:
        name = name_of(resource.group, resource.version)
        if name in found:
            continue
        group, version = default_priority(resource)
        spec: JsonObject = {
            "version": resource.version,
            "groupPriorityMinimum": group,
            "versionPriority": version,
        }
        if resource.group:
            spec["group"] = resource.group
        labels = {AUTOMANAGED_LABEL: "onstart" if resource.custom is None else "true"}
        found[name] = {"metadata": {"name": name, "labels": labels}, "spec": spec}
    return found


@dataclass(frozen=True, slots=True)
class RegistrationPlan:
    """The APIServices to create, replace and delete."""

    create: Sequence[JsonObject]
    replace: Sequence[JsonObject]
    delete: Sequence[str]


def plan(desired: Mapping[str, JsonObject], stored: Iterable[JsonObject]) -> RegistrationPlan:
    """Compare the desired APIServices with the stored ones, and return the required changes."""
    existing = {tree["metadata"]["name"]: tree for tree in stored}
    managed = {
        name: tree
        for name, tree in existing.items()
        if AUTOMANAGED_LABEL in (tree["metadata"].get("labels") or {}) and "service" not in tree["spec"]
    }
    return RegistrationPlan(
        [tree for name, tree in desired.items() if name not in existing],
        [tree for name, tree in desired.items() if name in managed and managed[name]["spec"] != tree["spec"]],
        [name for name in managed if name not in desired],
    )


class AutoRegistrationController:
    """Maintains one local APIService for each group version that this server serves itself.

    Args:
        unregistered: The names of the APIServices that are left to add-ons. Helm refuses to install a chart
            if one of its objects already exists.
    """

    def __init__(
        self, scheme: Scheme, registry: Registry, *, errors: ObjectErrors, unregistered: Collection[str] = ()
    ) -> None:
        self._unregistered = unregistered
        self._errors = LoopErrors(errors, registry.storage.caches, resource=API_SERVICES)
        self._scheme = scheme
        self._registry = registry
        self._changed = asyncio.Event()

    def request_reconcile(self) -> None:
        """Schedule a reconciliation, for example because an APIService was deleted."""
        self._changed.set()

    async def run(self) -> None:
        """Reconcile the APIServices whenever the set of served resources changes, until cancelled."""
        with self._scheme.listening(self.request_reconcile):
            await self._reconcile_on_changes()

    async def _reconcile_on_changes(self) -> None:
        while True:
            self._changed.clear()
            try:
                await self._reconcile()
            except (StatusError, StoreUnavailable) as error:
                log.warning(
                    "cannot register the local APIServices: %s; retrying in %g s", error, RETRY_SECONDS
                )
                await asyncio.sleep(RETRY_SECONDS)
                continue
            await self._changed.wait()

    async def _reconcile(self) -> None:
        resources = (*self._scheme, *(entry.resource for entry in virtual_resources.NOT_STORED))
        served = desired_api_services(resources)
        desired = {name: tree for name, tree in served.items() if name not in self._unregistered}
        changes = plan(desired, await self._registry.storage.all(API_SERVICES))
        for tree in changes.create:
            with self._errors.isolate(tree["metadata"]["name"]), suppress(AlreadyExists):
                await self._registry.create(_write_request(tree["metadata"]["name"]), tree)
        for tree in changes.replace:
            with self._errors.isolate(tree["metadata"]["name"]), suppress(Conflict, NotFound):
                await self._registry.guaranteed_update(
                    _write_request(tree["metadata"]["name"]), partial(_with_spec, tree["spec"])
                )
        for name in changes.delete:
            with self._errors.isolate(name), suppress(NotFound):
                await self._registry.delete(_write_request(name), DeleteOptions())


def _write_request(name: str) -> WriteRequest:
    return WriteRequest(target=RequestTarget(API_SERVICES, "", name), user=SERVER_USER)


def _with_spec(spec: JsonObject, stored: JsonObject) -> JsonObject:
    return {**stored, "spec": spec}
