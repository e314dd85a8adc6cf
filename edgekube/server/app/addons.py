"""Run the server's add-ons, which are modeled on those of k3s.

The add-ons serve Ingresses, apply the files in the `manifests` directory, and set the control plane role
labels on the server's own Node.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.errors import StatusError
from edgekube.api.helpers.node_labels import CONTROL_PLANE_LABELS
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key, key_of
from edgekube.api.scheme import Scheme
from edgekube.api.types import core_v1
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.client.typed import Client
from edgekube.config import components
from edgekube.config.options import ServerOptions
from edgekube.config.paths import AgentPaths
from edgekube.host.network.sysctl import has_ipv6
from edgekube.lib import pki
from edgekube.lib.aio import Signal, race
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Component, Restart, supervise
from edgekube.server.app.ingress import IngressSupervisor
from edgekube.server.controllers.manifests import ManifestDeployer
from edgekube.server.ingress.controller import Proxy, remove_class
from edgekube.server.ingress.haproxy import ProxyOptions

if TYPE_CHECKING:
    from edgekube.server.ingress.haproxy_process import HaProxy

log = logging.getLogger(__name__)

RETRY_SECONDS = 5.0
ROLE_LABELS = dict.fromkeys(CONTROL_PLANE_LABELS, "true")
INGRESS_RUN = Path("/run/edgekube-ingress")


class IngressProxy:
    """The server's HAProxy, which keeps serving requests while the other components restart."""

    def __init__(self) -> None:
        self._proxy: HaProxy | None = None
        self._changed = Signal()

    def require(self, options: ServerOptions) -> Proxy:
        """Return the proxy, and create it if it does not run."""
        if self._proxy is None:
            from edgekube.server.ingress.haproxy_process import HaProxy  # noqa: PLC0415 - needed only for Ingresses

            trusted = tuple(filter(None, options.ingress_trusted_proxies.split(",")))
            self._proxy = HaProxy(
                ProxyOptions(directory=INGRESS_RUN / "server", ipv6=has_ipv6(), trusted_proxies=trusted)
            )
            self._changed.notify()
        return self._proxy

    def release(self) -> None:
        """Stop HAProxy, which frees its ports."""
        self._proxy = None
        self._changed.notify()

    async def run(self) -> None:
        """Run HAProxy between the calls of `require` and `release`, until canceled."""
        while True:
            await self._changed.until(lambda: self._proxy is not None)
            await self._run_until_released()

    async def _run_until_released(self) -> None:
        proxy = self._proxy
        assert proxy is not None
        await race(proxy.run(), self._changed.until(lambda: self._proxy is not proxy))


class Addons:
    """Runs one server's add-ons: Ingress, the `manifests` directory and Node role labels.

    Create this object before the informers are started.
    """

    def __init__(
        self,
        options: ServerOptions,
        client: Client,
        *,
        informers: Informers,
        scheme: Scheme,
        problems: Problems,
        proxy: IngressProxy,
    ) -> None:
        self._options = options
        self._client = client
        self._events = EventBroadcaster(client, time.time)
        self._manifests = ManifestDeployer(
            options.data_dir / "manifests", client, scheme=scheme, events=self._events, problems=problems
        )
        self._nodes = informers.of(NODES)
        self._ingress = IngressSupervisor(
            client,
            informers,
            proxy=proxy,
            events=self._events,
            own_node=lambda: self._own_node_among(self._nodes),
            options=options,
        )
        self._roles: Controller[Key] = Controller("node-role", self)
        self._nodes.subscribe(self._node_changed)

    async def run(self, address: Callable[[], str]) -> None:
        """Run the server's add-ons, such as the ingress controller, until canceled.

        `address` is a function that returns this server's current IP address.
        """
        await supervise(
            Component("events", self._events.run),
            self._roles,
            Component("manifests", self._manifests.run),
            Component("ingress", partial(self._run_ingress, address), restart=Restart.ON_FAILURE),
        )

    async def _run_ingress(self, address: Callable[[], str]) -> None:
        while True:
            try:
                if components.INGRESS in self._options.disable:
                    return await remove_class(self._client, address())
                await self._ingress.run(address)
            except* StatusError as errors:
                log.warning("cannot set up the ingress controller, retrying: %s", errors.exceptions[0])
            await asyncio.sleep(RETRY_SECONDS)

    async def reconcile(self, key: Key) -> None:
        """Add the control plane role labels to the Node that runs on this server's machine."""
        node = self._nodes.get(key)
        if node is None or ROLE_LABELS.keys() & node.metadata.labels.keys():
            return
        if self._own_node_among((node,)):
            patch = {"metadata": {"uid": node.metadata.uid, "labels": ROLE_LABELS}}
            await self._client.patch(NODES, key, patch)

    def _own_node_among(self, nodes: Iterable[core_v1.Node]) -> core_v1.Node | None:
        """Return the Node that runs on this server's machine, or None if it is not among `nodes`.

        The Node is identified by the cryptographic key of the agent on this machine. A name or an address is
        not enough, because any node could claim it.
        """
        try:
            own = pki.key_fingerprint(AgentPaths(self._options.data_dir.parent / "agent").key.read_bytes())
        except (OSError, ValueError):
            return None
        return next((node for node in nodes if node.metadata.annotations.get(KEY_ANNOTATION) == own), None)

    def _node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        if new is not None and (old is None or old.metadata.annotations != new.metadata.annotations):
            self._roles.queue.add(key_of(new))
