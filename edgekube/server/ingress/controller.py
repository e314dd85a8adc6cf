"""The control loops that configure the ingress proxy and update the status of Ingresses.

One loop builds a routing table from all Ingresses and passes it to the proxy when it changes. The other loop
publishes this node's addresses in the status of each Ingress.

A problem with an Ingress or its Secret is reported as an event on that Ingress. The other Ingresses are still
served.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Protocol

import msgspec

from edgekube.api.errors import AlreadyExists, NotFound, StatusError
from edgekube.api.helpers.default_classes import DEFAULT_INGRESS_CLASS, newest_default
from edgekube.api.helpers.endpoint_slices import service_keys
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.kinds import networking_v1 as networking
from edgekube.api.resource import Key, key_of
from edgekube.api.types import meta_v1, networking_v1
from edgekube.client.control.events import EventBroadcaster, EventRecorder, subject_of
from edgekube.client.control.index import Index
from edgekube.client.control.informer import Informer, Informers
from edgekube.client.control.overwrites import CONFLICT_REASON, OverwriteBackoff
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client
from edgekube.lib.clock import Clock
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.problems import Problem
from edgekube.lib.supervisor import Component, supervise
from edgekube.server.ingress.backend_health import BACKEND_FAILING, BackendHealth, Counters, Server
from edgekube.server.ingress.certificates import check_certificate
from edgekube.server.ingress.external_names import ExternalNames, Resolve
from edgekube.server.ingress.plan import (
    CONTROLLER,
    DEFAULT_CLASS,
    IngressInputs,
    RoutingTable,
    allows_external_names,
    backends_of,
    certificate_parts,
    ingresses_to_serve,
    is_for_this_controller,
    plan,
    published_entries,
)
from edgekube.server.ingress.rejected import RefusedIngresses

log = logging.getLogger(__name__)

CLASS = "edgekube"
STATUS_WORKERS = 2
DEBOUNCE_SECONDS = 0.5
"""The delay that batches changes into one configuration, because each reload starts a new proxy process."""
CERTIFICATE_CHECK_SECONDS = 12 * 3600.0
"""The interval at which unchanged certificates are checked again, because they expire."""
RESOLVE_SECONDS = 30.0
"""The interval between DNS lookups of ExternalName Services."""
RETRY_SECONDS = 10.0
"""The delay before the proxy is configured again after a failure."""
COUNTER_SECONDS = 10.0
"""The interval at which the proxy's counters are read."""
PORT_ERRORS = (BACKEND_FAILING, "NotServed")
"""The problems that only this controller knows. It writes them to the status of an Ingress for the leader."""
_KEY = "everything"

Addresses = Callable[[], Sequence[str]]


class IngressFailed(EdgekubeError):
    """HAProxy is not installed, cannot listen on its ports, or rejects its configuration."""


async def ensure_class(client: Client) -> None:
    """Create the IngressClass `edgekube` if it is missing.

    It becomes the default class unless another class is already the default.
    """
    classes = (await client.list(networking.INGRESS_CLASSES)).items
    if any(each.metadata.name == CLASS for each in classes):
        return
    has_default = newest_default(classes, DEFAULT_INGRESS_CLASS) is not None
    ingress_class = networking_v1.IngressClass(
        metadata=meta_v1.ObjectMeta(name=CLASS, annotations={} if has_default else {DEFAULT_CLASS: "true"}),
        spec=networking_v1.IngressClassSpec(controller=CONTROLLER),
    )
    with contextlib.suppress(AlreadyExists):
        await client.create(networking.INGRESS_CLASSES, ingress_class)


async def remove_class(client: Client, address: str) -> None:
    """Remove `address` from the status of this controller's Ingresses, and delete the class `edgekube`."""
    await withdraw_address(client, address)
    with contextlib.suppress(NotFound):
        found = await client.get(networking.INGRESS_CLASSES, Key("", CLASS))
        if found.spec.controller == CONTROLLER:
            await client.delete(networking.INGRESS_CLASSES, key_of(found), uid=found.metadata.uid)


async def withdraw_address(client: Client, address: str) -> None:
    """Remove an address that is no longer served from the status of this controller's Ingresses."""
    classes = (await client.list(networking.INGRESS_CLASSES)).items
    for ingress in (await client.list(networking.INGRESSES)).items:
        published = published_entries(ingress)
        remaining = [item for item in published if item.ip != address]
        if len(remaining) != len(published) and is_for_this_controller(ingress, classes):
            patch = {"status": {"loadBalancer": {"ingress": msgspec.to_builtins(remaining) or None}}}
            try:
                await client.patch(networking.INGRESSES, key_of(ingress), patch, subresource="status")
            except StatusError as error:
                log.warning("cannot update the status of Ingress %s: %s", key_of(ingress), error)


class Proxy(Protocol):
    """A reverse proxy that serves a routing table."""

    async def check(self, table: RoutingTable) -> str:
        """Return the reason why the proxy would reject a routing table, or "" if the table is valid."""
        ...

    async def serve(self, table: RoutingTable) -> None:
        """Switch to a new routing table without dropping connections."""
        ...

    async def counters(self) -> Mapping[Server, Counters]:
        """Return the numbers of successful and failed requests of each backend server."""
        ...


class IngressController:
    """Watches Ingresses and related objects, and keeps the proxy's configuration up to date.

    `addresses` returns the IP addresses to publish in the status of each Ingress.
    """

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
        self._broadcaster = EventBroadcaster(client, clock)
        self._events = self._broadcaster.recorder("edgekube-ingress")
        self._table: RoutingTable | None = None
        self._reported_problems: set[tuple[Key, str, str]] = set()
        self._port_errors: dict[Key, str] = {}
        self._backends = BackendHealth()
        self._refusals = RefusedIngresses(proxy.check)
        self._certificates = CheckedCertificates(clock)
        self._status: Controller[Key] = Controller(
            "ingress-status",
            IngressStatus(
                client,
                self.ingresses,
                self.classes,
                addresses=addresses,
                events=self._events,
                port_error=lambda key: self._port_errors.get(key, ""),
            ),
            workers=STATUS_WORKERS,
        )
        controller: Controller[str] = Controller("ingress", self)
        for reader in (self.ingresses, self.classes, self.services, self.slices, self.secrets):
            controller.watch(reader, lambda _: [_KEY])
        controller.queue.add(_KEY)
        self._status.watch(self.ingresses, lambda found: [key_of(found)])
        self._status.watch(self.classes, lambda _: [key_of(found) for found in self.ingresses])
        self._controller = controller

    async def run(self) -> None:
        """Create the IngressClass if needed, and then run the control loops until canceled."""
        await ensure_class(self._client)
        backends = Component("ingress-backends", self._watch_backends)
        await supervise(self._broadcaster, self._controller, self._status, backends)

    async def _watch_backends(self) -> None:
        while True:
            await asyncio.sleep(COUNTER_SECONDS)
            if table := self._table:
                before = list(self._backends.problems(table))
                self._backends.observe(await self._proxy.counters())
                await self._backends.probe(table)
                if list(self._backends.problems(table)) != before:
                    self._controller.queue.add(_KEY)

    async def reconcile(self, key: str) -> float:
        """Update the proxy's routing table, and return the delay in seconds until the next run."""
        del key
        await asyncio.sleep(DEBOUNCE_SECONDS)
        if all(each.spec.controller != CONTROLLER for each in self.classes):
            # A server with `--disable traefik` deletes the class, but `edgekube ingress` needs it.
            await ensure_class(self._client)
            return RETRY_SECONDS
        inputs = self._inputs()
        inputs = replace(inputs, certificate_problems=await self._certificates.problems(inputs))
        names = _external_names(inputs)
        addresses = await self._external_names.look_up(names, inputs.services.values())
        inputs = replace(inputs, external_names=addresses, default_certificate=self._default_certificate)
        try:
            table = await self._table_for(inputs)
            if table != self._table:
                self._table = None
                self._backends.observe(await self._proxy.counters())  # A reload resets them.
                await self._proxy.serve(table)
            self._table = table
        except IngressFailed as error:
            self._report_problems(
                Problem(subject=subject_of(each), reason="NotServed", message=str(error))
                for each in ingresses_to_serve(inputs)
            )
            return RETRY_SECONDS
        self._report_problems((*table.problems, *self._backends.problems(table)))
        return RESOLVE_SECONDS if names else CERTIFICATE_CHECK_SECONDS

    async def _table_for(self, inputs: IngressInputs) -> RoutingTable:
        """Return the routing table, without the Ingresses that cause an exception."""
        try:
            return await self._refusals.table(inputs)
        except IngressFailed:
            raise
        except Exception:  # noqa: BLE001 - the loop reports it, or the second attempt raises it again
            usable = []
            for ingress in inputs.ingresses:
                with self.ingresses.errors.isolate(ingress, component="ingress"):
                    plan(replace(inputs, ingresses=(ingress,)))
                    usable.append(ingress)
        return await self._refusals.table(replace(inputs, ingresses=usable))

    def _inputs(self) -> IngressInputs:
        services = {key_of(item): item for item in self.services}
        return IngressInputs(
            ingresses=tuple(self.ingresses),
            classes=tuple(self.classes),
            services=services,
            slices={key: self._slices_of.of(key) for key in services},
            secrets={key_of(item): item for item in self.secrets},
        )

    def _report_problems(self, problems: Iterable[Problem]) -> None:
        """Record an event for each new problem, and update the status of all Ingresses."""
        current = {
            (Key(each.subject.namespace, each.subject.name), each.reason, each.message) for each in problems
        }
        for key, reason, message in sorted(current - self._reported_problems):
            if ingress := self.ingresses.get(key):
                self._events.warning(ingress, reason, message)
        self._reported_problems = current
        self._port_errors = {key: reason for key, reason, _ in sorted(current) if reason in PORT_ERRORS}
        # This also covers a new address of this machine, which changes the endpoints of the Service
        # `kubernetes`.
        for each in self.ingresses:
            self._status.queue.add(key_of(each))


class IngressStatus:
    """Publishes this node's addresses in the status of each Ingress that this controller serves."""

    def __init__(
        self,
        client: Client,
        ingresses: Informer[networking_v1.Ingress],
        classes: Informer[networking_v1.IngressClass],
        *,
        addresses: Addresses,
        events: EventRecorder,
        port_error: Callable[[Key], str],
    ) -> None:
        self._port_error = port_error
        self._events = events
        self._overwrites = OverwriteBackoff(time.monotonic)
        self._ingresses = ingresses
        self._classes = classes
        self._addresses = addresses
        self._client = client
        self._writer = ObjectWriter(client, ingresses)

    async def reconcile(self, key: Key) -> float | None:
        """Add this node's addresses to the status of an Ingress if they are missing."""
        ingress = self._ingresses.get(key)
        if (
            ingress is None
            or ingress.metadata.deletion_timestamp
            or not is_for_this_controller(ingress, tuple(self._classes))
        ):
            self._overwrites.forget(key)
            return None
        published = published_entries(ingress)
        listed = {item.ip for item in published}
        own = set(self._addresses())
        error = self._port_error(key)
        ports = (networking_v1.IngressPortStatus(port=80, protocol="TCP", error=error),) if error else ()
        if own <= {item.ip for item in published if item.ports == ports}:
            return None
        if delay := self._overwrites.delay(key, (ingress.metadata.uid, own, ports)):
            self._events.warning(
                ingress,
                CONFLICT_REASON,
                "Another controller keeps overwriting status.loadBalancer, so the built-in ingress "
                "writes it less and less often. Set spec.ingressClassName to the class of only one "
                "controller, or run this on the server: sudo edgekube config set disable=traefik",
            )
            return delay
        # Keep the addresses of other nodes that serve the Ingress. Otherwise, the nodes would overwrite each
        # other forever.
        nodes = (await self._client.list(core.NODES)).items if listed else ()
        others = listed & {each.address for node in nodes for each in node.status.addresses}
        if listed - others:
            await asyncio.sleep(DEBOUNCE_SECONDS)
        by_address = {item.ip: item for item in published if item.ip in others}
        by_address |= {ip: networking_v1.IngressLoadBalancerIngress(ip=ip, ports=ports) for ip in own}
        entries = msgspec.to_builtins([by_address[ip] for ip in sorted(by_address)])
        await self._writer.patch(
            key, {"status": {"loadBalancer": {"ingress": entries}}}, subresource="status"
        )
        self._overwrites.record(key, (ingress.metadata.uid, own, ports))
        return None


class CheckedCertificates:
    """Checks the certificates that Ingresses refer to, and caches each result for a limited time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._known: dict[tuple[bytes, bytes, int], Problem | None] = {}

    async def problems(self, inputs: IngressInputs) -> dict[Key, Problem]:
        """Return the problem with each invalid TLS certificate, keyed by the Secret that holds it."""
        period = int(self._clock() // CERTIFICATE_CHECK_SECONDS)
        known = self._known
        found = {}
        self._known = {}
        for key in _certificates_of(inputs):
            cache_key = (*certificate_parts(inputs.secrets[key]), period)
            if cache_key not in self._known:
                self._known[cache_key] = (
                    known[cache_key]
                    if cache_key in known
                    else await asyncio.to_thread(check_certificate, *cache_key[:2])
                )
            if problem := self._known[cache_key]:
                found[key] = problem
        return found


def _external_names(inputs: IngressInputs) -> set[str]:
    """Return the externalName of each ExternalName Service that an Ingress uses as a backend."""
    names = set()
    for ingress in ingresses_to_serve(inputs):
        if not allows_external_names(ingress.metadata.namespace, inputs.classes):
            continue
        for backend in backends_of(ingress):
            key = Key(ingress.metadata.namespace, backend.name)
            if (service := inputs.services.get(key)) and service.spec.type == "ExternalName":
                names.add(service.spec.external_name)
    return names


def _certificates_of(inputs: IngressInputs) -> set[Key]:
    named = {
        Key(ingress.metadata.namespace, entry.secret_name)
        for ingress in ingresses_to_serve(inputs)
        for entry in ingress.spec.tls
        if entry.secret_name
    }
    return {key for key in named if key in inputs.secrets}
