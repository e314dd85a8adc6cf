"""The process that makes the ports of a sandboxed cluster reachable on the host.

A sandbox is the set of Linux namespaces in which `edgekube up` runs the cluster. This process listens in the
host's network namespace, and opens its outgoing connections inside the sandbox. See
`edgekube.agent.network.relays.published_ports`.

Usage: python -m edgekube.install.local.port_publisher KUBECONFIG PUBLISH_ADDRESS SERVER_ADDRESS
"""

import logging
import socket
import sys
import time
from functools import partial
from pathlib import Path

from edgekube.agent.network.relays.published_ports import HostPort, PortPublisher, PortTarget
from edgekube.api.edge.reserved_ports import DASHBOARD, DASHBOARD_BROKER
from edgekube.api.kinds.core_v1 import NODES, SERVICES
from edgekube.api.kinds.networking_v1 import INGRESSES
from edgekube.client import kubeconfig
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.client.errors import KubeconfigError
from edgekube.client.https import HttpsTransport
from edgekube.client.typed import Client
from edgekube.host.network import netns
from edgekube.host.service.health_socket import run_companion
from edgekube.install.local.host_network import SANDBOX_NAMESPACE
from edgekube.install.local.up import Api, wait_for
from edgekube.lib.process import open_files
from edgekube.lib.supervisor import Component, LoopGroup, Restart


def _sandbox_socket(family: int, kind: int) -> socket.socket:
    return netns.run_inside(Path(SANDBOX_NAMESPACE), lambda: socket.socket(family, kind))


async def _serve(file: Path, address: str, *, server_address: str) -> None:
    load = partial(kubeconfig.load, (file,))
    async with HttpsTransport(load(), reload=load) as transport, LoopGroup() as group:
        client = Client(transport)
        informers = Informers(client)
        events = EventBroadcaster(client, time.time)
        publisher = PortPublisher(
            address,
            _sandbox_socket,
            services=informers.of(SERVICES),
            ingresses=informers.of(INGRESSES),
            nodes=informers.of(NODES),
            events=events.recorder("port-publisher"),
            fixed_ports={
                HostPort("TCP", port): PortTarget(((server_address, port),))
                for port in (DASHBOARD, DASHBOARD_BROKER)
            },
        )
        group.start(Component("informers", informers.run, restart=Restart.WITH_PARENT))
        group.start(Component("events", events.run, restart=Restart.WITH_PARENT))
        group.start(Component("publisher", publisher.run, restart=Restart.WITH_PARENT))


def _is_ready(file: Path) -> bool:
    # Until the server is ready, the kubeconfig may be missing, damaged or name the port of an earlier start.
    try:
        return Api(kubeconfig.load((file,))).ready()
    except (KubeconfigError, ValueError):
        return False


def main() -> None:
    """Wait for the API server, then publish ports until the process is terminated."""
    kubeconfig_name, address, server_address = sys.argv[1:]
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname).1s %(name)s: %(message)s")
    open_files.raise_limit()
    file = Path(kubeconfig_name)
    wait_for(lambda: _is_ready(file), "the API server is ready")
    run_companion("port-publisher", _serve(file, address, server_address=server_address))


if __name__ == "__main__":
    main()
