"""
The loops: one table of all Ingresses, handed to the proxy when it differs, and the status of each Ingress.

What is wrong with one Ingress or its Secret is told by an event of it, and the others are served.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Protocol

from edgekube.api.errors import AlreadyExists
from edgekube.api.helpers.endpoint_slices import service_keys
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.kinds import networking_v1 as networking
from edgekube.api.resource import Key, key_of
from edgekube.api.types import meta_v1, networking_v1
from edgekube.client.typed import Client
from edgekube.control.events import EventBroadcaster
from edgekube.control.index import Index
from edgekube.control.informer import Informer, Informers
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.ingress.certificates import CertificateProblem, check_certificate
from edgekube.ingress.external_names import ExternalNames, Resolve
from edgekube.ingress.plan import (
    CONTROLLER,
    DEFAULT_CLASS,
    IngressInputs,
    IngressProblem,
    RoutingTable,
    certificate_parts,
    ingresses_to_serve,
    is_for_this_controller,
)
from edgekube.ingress.refusals import RefusedIngresses
from edgekube.lib.clock import Clock
from edgekube.lib.errors import EdgekubeError

CLASS = "edgekube"
STATUS_WORKERS = 2
GATHER = 0.5
"""Seconds between two configurations: a reload costs the proxy a process."""
CERTIFICATE_CHECK_SECONDS = 12 * 3600.0
"""How often certificates are looked at again that did not change: they end."""
RESOLVE_SECONDS = 30.0
RETRY_SECONDS = 10.0
"""Between two lookups of externalNames; until a proxy that failed is tried again."""
_KEY = "everything"

Addresses = Callable[[], Sequence[str]]


class IngressFailed(EdgekubeError):
    """HAProxy is not installed, cannot listen or rejects its configuration; the message says which."""


async def ensure_class(client: Client) -> None:
    """Make the IngressClass if it is not there: as the default, unless there is another."""
    classes = (await client.list(networking.INGRESS_CLASSES)).items
    if any(each.metadata.name == CLASS for each in classes):
        return
    taken = any(each.metadata.annotations.get(DEFAULT_CLASS) == "true" for each in classes)
    made = networking_v1.IngressClass(
        metadata=meta_v1.ObjectMeta(name=CLASS, annotations={} if taken else {DEFAULT_CLASS: "true"}),
        spec=networking_v1.IngressClassSpec(controller=CONTROLLER),
    )
    with contextlib.suppress(AlreadyExists):
        await client.create(networking.INGRESS_CLASSES, made)


class Proxy(Protocol):
    """What serves a table."""

    async def check(self, table: RoutingTable) -> str:
        """Return why the proxy would refuse a table, "" if it takes it."""
        ...

    async def serve(self, table: RoutingTable) -> None:
        """Take up a table, without dropping connections."""
        ...


class IngressController:
    """Follow the cluster; `addresses` are published in the Ingresses' status."""

    def __init__(
        self,
        client: Client,
        informers: Informers,
        proxy: Proxy,
        *,
        addresses: Addresses,
        clock: Clock,
        resolve: Resolve | None = None,
        default_certificate: bytes = b"",
        cluster_cidrs: Iterable[str] = (),
    ) -> None:
        self._default_certificate = default_certificate
        self._external_names = ExternalNames(client, resolve, cluster_cidrs=cluster_cidrs)
        self.ingresses = informers.of(networking.INGRESSES)
        self.classes = informers.of(networking.INGRESS_CLASSES)
        self.services = informers.of(core.SERVICES)
        self.slices = informers.of(discovery.ENDPOINT_SLICES)
        self.secrets = informers.of(core.SECRETS, fields="type=kubernetes.io/tls")
        self._slices_of = Index(self.slices, service_keys)
        self._client = client
        self._proxy = proxy
        self._sink = EventBroadcaster(client, clock)
        self._events = self._sink.recorder("edgekube-ingress")
        self._table: RoutingTable | None = None
        self._told: frozenset[IngressProblem] = frozenset()
        self._refusals = RefusedIngresses(proxy.check)
        self._certificates = _CheckedCertificates(clock)
        self._status: Controller[Key] = Controller(
            "ingress-status",
            IngressStatus(client, self.ingresses, self.classes, addresses),
            workers=STATUS_WORKERS,
        )

    async def run(self) -> None:
        """Make the class if it is not there, then follow until cancelled."""
        await ensure_class(self._client)
        controller: Controller[str] = Controller("ingress", self)
        for reader in (self.ingresses, self.classes, self.services, self.slices, self.secrets):
            controller.watch(reader, lambda _: [_KEY])
        controller.queue.add(_KEY)
        self._status.watch(self.ingresses, lambda found: [key_of(found)])
        self._status.watch(self.classes, lambda _: [key_of(found) for found in self.ingresses])
        async with asyncio.TaskGroup() as group:
            group.create_task(self._sink.run(), name="events")
            group.create_task(controller.run(), name="ingress")
            group.create_task(self._status.run(), name="ingress-status")

    async def reconcile(self, key: str) -> float:
        """Bring the proxy up to date."""
        del key
        await asyncio.sleep(GATHER)
        world = self._world()
        world = replace(world, certificate_problems=await self._certificates.problems(world))
        names = _external_names(world)
        addresses = await self._external_names.look_up(names, world.services.values())
        world = replace(world, external_names=addresses, default_certificate=self._default_certificate)
        try:
            table = await self._refusals.table(world)
            if table != self._table:
                self._table = None
                await self._proxy.serve(table)
                self._table = table
        except IngressFailed as error:
            self._complain(
                IngressProblem(key_of(each), "NotServed", str(error)) for each in ingresses_to_serve(world)
            )
            return RETRY_SECONDS
        self._complain(table.problems)
        # When this machine's address changes, so do the endpoints of the Service `kubernetes`.
        for each in world.ingresses:
            self._status.queue.add(key_of(each))
        return RESOLVE_SECONDS if names else CERTIFICATE_CHECK_SECONDS

    def _world(self) -> IngressInputs:
        services = {key_of(item): item for item in self.services}
        return IngressInputs(
            ingresses=tuple(self.ingresses),
            classes=tuple(self.classes),
            services=services,
            slices={key: self._slices_of.of(key) for key in services},
            secrets={key_of(item): item for item in self.secrets},
        )

    def _complain(self, complaints: Iterable[IngressProblem]) -> None:
        now = frozenset(complaints)
        for complaint in sorted(now - self._told, key=lambda item: (item.ingress, item.message)):
            ingress = self.ingresses.get(complaint.ingress)
            if ingress is not None:
                self._events.warning(ingress, complaint.reason, complaint.message)
        self._told = now


class IngressStatus:
    """Publishes the addresses in the status of each Ingress that is for this controller."""

    def __init__(
        self,
        client: Client,
        ingresses: Informer[networking_v1.Ingress],
        classes: Informer[networking_v1.IngressClass],
        addresses: Addresses,
    ) -> None:
        self._ingresses = ingresses
        self._classes = classes
        self._addresses = addresses
        self._client = client
        self._writer = ObjectWriter(client, ingresses)

    async def reconcile(self, key: Key) -> None:
        """Write the status if it differs."""
        ingress = self._ingresses.get(key)
        if (
            ingress is None
            or ingress.metadata.deletion_timestamp
            or not is_for_this_controller(ingress, tuple(self._classes))
        ):
            return
        shown = ingress.status.load_balancer.ingress if ingress.status.load_balancer else ()
        listed = {item.ip for item in shown}
        own = set(self._addresses())
        if own <= listed:
            return
        # Other nodes may serve it, too: to remove their addresses would have them write again, for ever.
        nodes = (await self._client.list(core.NODES)).items if listed else ()
        others = listed & {each.address for node in nodes for each in node.status.addresses}
        if listed - others:
            await asyncio.sleep(GATHER)
        tree = [{"ip": address} for address in sorted(own | others)]
        await self._writer.patch(key, {"status": {"loadBalancer": {"ingress": tree}}}, subresource="status")


class _CheckedCertificates:
    """What is wrong with the certificates that Ingresses name; each is looked at once, and again as time passes."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._known: dict[tuple[bytes, bytes, int], CertificateProblem | None] = {}

    async def problems(self, world: IngressInputs) -> dict[Key, CertificateProblem]:
        """Return the problems by Secret."""
        period = int(self._clock() // CERTIFICATE_CHECK_SECONDS)
        known = self._known
        found = {}
        self._known = {}
        for key in _certificates_of(world):
            mark = (*certificate_parts(world.secrets[key]), period)
            if mark not in self._known:
                self._known[mark] = (
                    known[mark] if mark in known else await asyncio.to_thread(check_certificate, *mark[:2])
                )
            if problem := self._known[mark]:
                found[key] = problem
        return found


def _external_names(world: IngressInputs) -> set[str]:
    """Return the externalNames of the Services that Ingresses lead to."""
    names = set()
    for ingress in ingresses_to_serve(world):
        paths = (path for rule in ingress.spec.rules if rule.http for path in rule.http.paths)
        for backend in (ingress.spec.default_backend, *(path.backend for path in paths)):
            key = Key(ingress.metadata.namespace, backend.service.name if backend and backend.service else "")
            if (service := world.services.get(key)) and service.spec.type == "ExternalName":
                names.add(service.spec.external_name)
    return names


def _certificates_of(world: IngressInputs) -> set[Key]:
    named = {
        Key(ingress.metadata.namespace, entry.secret_name)
        for ingress in ingresses_to_serve(world)
        for entry in ingress.spec.tls
        if entry.secret_name
    }
    return {key for key in named if key in world.secrets}
