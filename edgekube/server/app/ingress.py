"""Decide when the server runs its ingress controller, which occupies ports 80 and 443 of the machine.

The controller runs only while an Ingress of the built-in class exists, and only if no other ingress
controller, such as Traefik, needs the same ports. An ordinary Service or pod cannot displace the built-in
controller, because its owner could then receive the requests for all hosts.
"""

import asyncio
import socket
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol, TypeVar

from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import networking_v1 as networking
from edgekube.api.resource import Object, key_of
from edgekube.api.types import authorization_v1, core_v1
from edgekube.client.control.access_review import is_allowed
from edgekube.client.control.events import EventBroadcaster, InvolvedObject
from edgekube.client.control.informer import Informer, Informers
from edgekube.client.typed import Client
from edgekube.config.options import ServerOptions
from edgekube.host.network.config import GATEWAY_INTERFACE
from edgekube.lib.aio import race, wait_for_event
from edgekube.server.ingress.controller import Proxy, ensure_class, withdraw_address
from edgekube.server.ingress.plan import CONTROLLER, is_for_this_controller
from edgekube.server.ingress.port_users import pod_needs_ports, service_needs_ports, service_needs_ports_at

NOT_A_NODE_MESSAGE = (
    "this Ingress is not served because the server's machine is not a node and cannot reach "
    "pods. Run an agent on that machine, or run `edgekube ingress` on a node"
)
PORT_TAKEN_MESSAGE = (
    "the built-in ingress controller uses ports 80 and 443 of the server's machine, so connections to these "
    "ports there do not arrive here. Use other ports or an address pool, or run this on the server: "
    "sudo edgekube config set disable=traefik"
)
POLL_SECONDS = 5.0
"""The interval at which a conflict or a missing agent is checked again, because no watch reports its end."""
DEBOUNCE_SECONDS = 0.2

T = TypeVar("T", bound=Object)
PortUser = core_v1.Service | core_v1.Pod


class ProxyOwner(Protocol):
    """Starts and stops the proxy."""

    def require(self, options: ServerOptions) -> Proxy:
        """Return the proxy, and start it if necessary."""
        ...

    def release(self) -> None:
        """Stop the proxy if it runs."""
        ...


def is_node() -> bool:
    """Return whether an agent has set up the pod network on this machine."""
    return any(name == GATEWAY_INTERFACE for _, name in socket.if_nameindex())


class IngressSupervisor:
    """Starts the ingress controller when it is needed, and stops it to free the ports.

    Args:
        own_node: Returns the Node of the agent on this machine, or None if there is none.
    """

    def __init__(
        self,
        client: Client,
        informers: Informers,
        *,
        proxy: ProxyOwner,
        events: EventBroadcaster,
        own_node: Callable[[], core_v1.Node | None],
        options: ServerOptions,
    ) -> None:
        self._client = client
        self._informers = informers
        self._proxy = proxy
        self._events = events.recorder("edgekube-ingress")
        self._own_node = own_node
        self._options = options
        self._ingresses = informers.of(networking.INGRESSES)
        self._classes = informers.of(networking.INGRESS_CLASSES)
        self._changed = asyncio.Event()
        for cache in (self._ingresses, self._classes):
            cache.subscribe(lambda _old, _new: self._changed.set())
        self._watched: set[int] = set()
        self._warnings: set[tuple[str, str]] = set()
        """The UID of the object and the message of each current warning."""

    async def run(self, address: Callable[[], str]) -> None:
        """Run until canceled. `address` returns the server's current IP address."""
        await ensure_class(self._client)
        await self._classes.synced.wait()
        await self._ingresses.synced.wait()
        while True:
            if not await self._should_serve(address()):
                self._proxy.release()
                await withdraw_address(self._client, address())
                await self._wait_until(address, should_serve=True)
            from edgekube.server.ingress.main import control_proxy  # noqa: PLC0415 - only for Ingresses

            await race(
                control_proxy(
                    self._client,
                    self._proxy.require(self._options),
                    addresses=lambda: (address(),),
                    cluster_cidrs=f"{self._options.cluster_cidr},{self._options.service_cidr}".split(","),
                ),
                self._wait_until(address, should_serve=False),
            )

    async def _wait_until(self, address: Callable[[], str], *, should_serve: bool) -> None:
        while True:
            await wait_for_event(self._changed, POLL_SECONDS if self._warnings else None)
            await asyncio.sleep(DEBOUNCE_SECONDS)
            if await self._should_serve(address()) == should_serve:
                return

    async def _should_serve(self, address: str) -> bool:
        """Return whether the controller must run, and warn about each object that is not served."""
        self._changed.clear()
        classes = tuple(self._classes)
        ingresses = [each for each in self._ingresses if is_for_this_controller(each, classes)]
        if not ingresses:
            self._warn((), "", "")
            return False
        if not is_node():
            unserved = (
                e for e in ingresses if not (e.status.load_balancer and e.status.load_balancer.ingress)
            )
            self._warn(unserved, "NotServed", NOT_A_NODE_MESSAGE)
            self._warnings.add(("", NOT_A_NODE_MESSAGE))  # Keep polling if another node serves all Ingresses.
            return False
        users = await self._port_users(address)
        has_other_class = any(each.spec.controller != CONTROLLER for each in classes)
        for user in users if has_other_class else ():
            if await self._is_ingress_controller(user):
                kind = "Service" if isinstance(user, core_v1.Service) else "pod"
                message = (
                    f"this Ingress is not served because the {kind} {key_of(user)} of another ingress "
                    "controller uses ports 80 and 443. Set spec.ingressClassName to that controller's class"
                )
                self._warn(ingresses, "NotServed", message)
                return False
        self._warn(users, "PortTaken", PORT_TAKEN_MESSAGE)
        return True

    def _warn(self, objects: Iterable[InvolvedObject], reason: str, message: str) -> None:
        """Replace the current warnings, and record an event for each new one."""
        current = {(each.metadata.uid, message): each for each in objects}
        for warning in current.keys() - self._warnings:
            self._events.warning(current[warning], reason, message)
        self._warnings = set(current)

    async def _port_users(self, address: str) -> list[PortUser]:
        """Return the Services and pods that need port 80 or 443 of this machine."""
        node = self._own_node()
        addresses = {address, *(each.address for each in (node.status.addresses if node else ()))}
        services = await self._watch(self._informers.of(core.SERVICES), service_needs_ports)
        users: list[PortUser] = [each for each in services if service_needs_ports_at(each, addresses)]
        if node is not None:
            pods = self._informers.of(core.PODS, fields=f"spec.nodeName={node.metadata.name}")
            users += [each for each in await self._watch(pods, pod_needs_ports) if pod_needs_ports(each)]
        return users

    async def _watch(self, cache: Informer[T], is_relevant: Callable[[T], bool]) -> Informer[T]:
        """Subscribe to a cache at its first use, so that clusters without Ingresses do not pay for it."""

        def notify(old: T | None, new: T | None) -> None:
            if any(version is not None and is_relevant(version) for version in (old, new)):
                self._changed.set()

        if id(cache) not in self._watched:
            self._watched.add(id(cache))
            cache.subscribe(notify)
        await cache.synced.wait()
        return cache

    async def _is_ingress_controller(self, user: PortUser) -> bool:
        """Return whether a pod, or a pod of a Service, may update the status of Ingresses in all namespaces.

        Only an administrator can grant this permission, and every ingress controller needs it.
        """
        namespace = user.metadata.namespace
        pods: Sequence[core_v1.Pod] = ()
        if isinstance(user, core_v1.Pod):
            pods = (user,)
        elif labels := ",".join(f"{name}={value}" for name, value in user.spec.selector.items()):
            pods = (await self._client.list(core.PODS, namespace=namespace, labels=labels, limit=1)).items
        if not pods:
            return False
        attributes = authorization_v1.ResourceAttributes(
            verb="update", group=networking.INGRESSES.group, resource="ingresses", subresource="status"
        )
        account = f"system:serviceaccount:{namespace}:{pods[0].spec.service_account_name}"
        spec = authorization_v1.SubjectAccessReviewSpec(user=account, resource_attributes=attributes)
        return await is_allowed(self._client, spec)
