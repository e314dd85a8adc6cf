"""
Registration of APIServices for the group versions that this server serves itself (kube-aggregator's autoregister).

Built-in ones are made at the start; those of custom resources come and go with their definitions.
What somebody made by hand, or pointed at a Service, stays as it is.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from edgekube.api.errors import AlreadyExists, Conflict, NotFound, StatusError
from edgekube.api.kinds.apiregistration_v1 import API_SERVICES
from edgekube.api.resource import AnyResource
from edgekube.api.scheme import Scheme
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import User
from edgekube.apiserver.endpoints import reviews
from edgekube.apiserver.registry.deletion import DeleteOptions
from edgekube.apiserver.registry.registry import Registry
from edgekube.apiserver.registry.write_request import WriteRequest
from edgekube.lib.json_types import JsonObject
from edgekube.store.base import StoreUnavailable

log = logging.getLogger(__name__)

SERVER_USER = User("system:apiserver", ("system:masters",))
AUTOMANAGED_LABEL = "kube-aggregator.kubernetes.io/automanaged"
RETRY_SECONDS = 5.0
Priority = tuple[int, int]
"""groupPriorityMinimum and versionPriority."""
PRIORITIES: Mapping[str, Priority] = {
    "v1.": (18000, 1),
    "v1.apps": (17800, 15),
    "v1.events.k8s.io": (17750, 5),
    "v1.authentication.k8s.io": (17700, 15),
    "v1.authorization.k8s.io": (17600, 15),
    "v1.autoscaling": (17500, 15),
    "v2.autoscaling": (17500, 30),
    "v1.batch": (17400, 15),
    "v1.certificates.k8s.io": (17300, 15),
    "v1.networking.k8s.io": (17200, 15),
    "v1.policy": (17100, 15),
    "v1.rbac.authorization.k8s.io": (17000, 15),
    "v1.storage.k8s.io": (16800, 15),
    "v1.apiextensions.k8s.io": (16700, 15),
    "v1.admissionregistration.k8s.io": (16700, 15),
    "v1.scheduling.k8s.io": (16600, 15),
    "v1.coordination.k8s.io": (16500, 15),
    "v1.node.k8s.io": (16300, 15),
    "v1.resource.k8s.io": (16200, 21),
    "v1.discovery.k8s.io": (16200, 15),
    "v1.flowcontrol.apiserver.k8s.io": (16100, 21),
    "v1beta1.metrics.k8s.io": (100, 100),
}
BUILT_IN = (15000, 15)
CUSTOM = (1000, 100)


def name_of(group: str, version: str) -> str:
    """Return the name of a group version's APIService."""
    return f"{version}.{group}"


def desired_api_services(rows: Iterable[AnyResource]) -> dict[str, JsonObject]:
    """Return the APIServices of everything served, by name."""
    found: dict[str, JsonObject] = {}
    for row in rows:
        name = name_of(row.group, row.version)
        if name in found:
            continue
        usual = BUILT_IN if row.custom is None else CUSTOM
        group, version = PRIORITIES.get(name, usual)
        spec: JsonObject = {"version": row.version, "groupPriorityMinimum": group, "versionPriority": version}
        if row.group:
            spec["group"] = row.group
        labels = {AUTOMANAGED_LABEL: "onstart" if row.custom is None else "true"}
        found[name] = {"metadata": {"name": name, "labels": labels}, "spec": spec}
    return found


@dataclass(frozen=True, slots=True)
class RegistrationPlan:
    """APIServices to create, replace and delete."""

    create: Sequence[JsonObject]
    replace: Sequence[JsonObject]
    delete: Sequence[str]


def plan(desired: Mapping[str, JsonObject], stored: Iterable[JsonObject]) -> RegistrationPlan:
    """Compare what should be there with what is."""
    there = {tree["metadata"]["name"]: tree for tree in stored}
    ours = {
        name: tree
        for name, tree in there.items()
        if AUTOMANAGED_LABEL in (tree["metadata"].get("labels") or {}) and "service" not in tree["spec"]
    }
    return RegistrationPlan(
        [tree for name, tree in desired.items() if name not in there],
        [tree for name, tree in desired.items() if name in ours and ours[name]["spec"] != tree["spec"]],
        [name for name in ours if name not in desired],
    )


class AutoRegistrationController:
    """Keeps one local APIService for each group version of the scheme."""

    def __init__(self, scheme: Scheme, registry: Registry) -> None:
        self._scheme = scheme
        self._registry = registry
        self._changed = asyncio.Event()

    def look(self) -> None:
        """Reconcile soon: an APIService was deleted."""
        self._changed.set()

    async def run(self) -> None:
        """Follow changes of the scheme until cancelled."""
        self._scheme.listen(self.look)
        while True:
            self._changed.clear()
            try:
                await self._settle()
            except (StatusError, StoreUnavailable) as error:
                log.warning("APIServices: %s; retrying in %g s", error, RETRY_SECONDS)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            await self._changed.wait()

    async def _settle(self) -> None:
        rows = (*self._scheme, *(entry.row for entry in reviews.NOT_STORED))
        found = plan(desired_api_services(rows), await self._registry.storage.all(API_SERVICES))
        for tree in found.create:
            with suppress(AlreadyExists):
                await self._registry.create(_action(tree["metadata"]["name"]), tree)
        for tree in found.replace:
            with suppress(Conflict, NotFound):
                await self._registry.guaranteed_update(
                    _action(tree["metadata"]["name"]), partial(_with_spec, tree["spec"])
                )
        for name in found.delete:
            with suppress(NotFound):
                await self._registry.delete(_action(name), DeleteOptions())


def _action(name: str) -> WriteRequest:
    return WriteRequest(target=RequestTarget(API_SERVICES, "", name), user=SERVER_USER)


def _with_spec(spec: JsonObject, stored: JsonObject) -> JsonObject:
    return {**stored, "spec": spec}
