"""What a server brings besides the control plane, as k3s does: an ingress, its folder of manifests, its node's role."""

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from edgekube.api.edge.boards import KEY_ANNOTATION
from edgekube.api.kinds import networking_v1 as networking
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key, key_of
from edgekube.api.scheme import Scheme
from edgekube.api.types import core_v1
from edgekube.client.typed import Client
from edgekube.config.options import ServerOptions
from edgekube.config.paths import AgentPaths
from edgekube.control.events import EventBroadcaster
from edgekube.control.informer import Informers
from edgekube.control.reconcile import Controller
from edgekube.controllers.manifests import ManifestDeployer
from edgekube.ingress.controller import ensure_class
from edgekube.ingress.haproxy import ProxyOptions
from edgekube.ingress.plan import is_for_this_controller
from edgekube.lib import pki
from edgekube.lib.aio import keep_running
from edgekube.network.pods.interfaces import GATEWAY_INTERFACE
from edgekube.network.sysctl import has_ipv6

ROLES = {"node-role.kubernetes.io/control-plane": "true", "node-role.kubernetes.io/master": "true"}
INGRESS_RUN = Path("/run/edgekube-ingress")
NO_NODE = "the server's machine is no node, and cannot reach pods: run an agent on it, or `edgekube ingress` on a node"
LOOK_SECONDS = 5.0


class Addons:
    """The add-ons of one server. Make it before `informers` run."""

    def __init__(
        self, options: ServerOptions, client: Client, *, informers: Informers, scheme: Scheme
    ) -> None:
        self._options = options
        self._client = client
        self._events = EventBroadcaster(client, time.time)
        self._manifests = ManifestDeployer(
            options.data_dir / "manifests", client, scheme=scheme, events=self._events
        )
        self._nodes = informers.of(NODES)
        self._ingresses = informers.of(networking.INGRESSES)
        self._classes = informers.of(networking.INGRESS_CLASSES)
        self._ingresses_changed = asyncio.Event()
        for cache in (self._ingresses, self._classes):
            cache.subscribe(lambda _old, _new: self._ingresses_changed.set())
        self._roles: Controller[Key] = Controller("node-role", self)
        self._nodes.subscribe(self._node_changed)

    async def run(self, address: Callable[[], str]) -> None:
        """Run until cancelled; `address()` is where this server is reached."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._events.run(), name="addon-events")
            group.create_task(self._roles.run(), name="node-role")
            group.create_task(keep_running(self._manifests.run, "manifests"), name="manifests")
            if self._options.ingress:
                group.create_task(
                    keep_running(partial(self._serve_ingresses, address), "ingress"), name="ingress"
                )

    async def reconcile(self, key: Key) -> None:
        """Give the roles to the Node whose key lies beside this server's files: a name or an address anybody may claim."""
        node = self._nodes.get(key)
        file = AgentPaths(self._options.data_dir.parent / "agent").key
        if node is None or ROLES.keys() & node.metadata.labels.keys():
            return
        with contextlib.suppress(OSError, ValueError):
            if node.metadata.annotations.get(KEY_ANNOTATION) == pki.digest_of_key(file.read_bytes()):
                await self._client.patch(
                    NODES, key, {"metadata": {"uid": node.metadata.uid, "labels": ROLES}}
                )

    def _node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        if new is not None and (old is None or old.metadata.annotations != new.metadata.annotations):
            self._roles.queue.add(key_of(new))

    async def _serve_ingresses(self, address: Callable[[], str]) -> None:
        """Serve from the first Ingress on: until then HAProxy costs nothing, and port 80 is free."""
        await ensure_class(self._client)
        await self._classes.synced.wait()
        told: set[str] = set()
        while True:
            self._ingresses_changed.clear()
            ours = [each for each in self._ingresses if is_for_this_controller(each, tuple(self._classes))]
            if not ours:
                await self._ingresses_changed.wait()
                continue
            if any(name == GATEWAY_INTERFACE for _, name in socket.if_nameindex()):
                break
            for each in ours:
                if each.metadata.uid not in told and not (
                    each.status.load_balancer and each.status.load_balancer.ingress
                ):
                    self._events.recorder("edgekube-ingress").warning(each, "NotServed", NO_NODE)
            told = {each.metadata.uid for each in ours}
            await asyncio.sleep(LOOK_SECONDS)
        from edgekube.app.agent.ingress import serve_ingresses  # noqa: PLC0415 - many clusters have no Ingress

        proxy = ProxyOptions(directory=INGRESS_RUN / "server", ipv6=has_ipv6())
        ranges = f"{self._options.cluster_cidr},{self._options.service_cidr}".split(",")
        await serve_ingresses(self._client, proxy, addresses=lambda: (address(),), cluster_cidrs=ranges)
