"""Run the ingress controller and its HAProxy process on a node."""

import asyncio
import contextlib
import shutil
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from edgekube.apiserver.dialer.allowed_address import resolve_allowed
from edgekube.client.control.informer import Informers
from edgekube.client.https import HttpsTransport
from edgekube.client.kubeconfig import ClientConfig
from edgekube.client.typed import Client
from edgekube.host.service.health_socket import run_companion
from edgekube.lib import pki
from edgekube.lib.supervisor import Component, LoopGroup, Restart, supervise
from edgekube.server.ingress.controller import IngressController, IngressFailed, Proxy
from edgekube.server.ingress.haproxy import ProxyOptions
from edgekube.server.ingress.haproxy_process import NOT_INSTALLED, PROGRAM, HaProxy


@dataclass(frozen=True, slots=True, kw_only=True)
class IngressOptions:
    """The options of `edgekube ingress`."""

    load_access: Callable[[], ClientConfig]
    """Reads the kubeconfig, which a CA rotation can replace."""
    addresses: tuple[str, ...]
    """The addresses to publish in the status of each Ingress."""
    proxy: ProxyOptions
    cluster_cidrs: tuple[str, ...] = ()
    """The CIDRs that an ExternalName Service must not resolve to."""


def run(options: IngressOptions) -> int:
    """Run the ingress controller until SIGTERM or SIGINT, and return the exit code."""
    if shutil.which(PROGRAM) is None:
        raise IngressFailed(NOT_INSTALLED)
    with contextlib.suppress(asyncio.CancelledError):
        run_companion("ingress", serve(options))
    return 0


async def serve(options: IngressOptions) -> None:
    """Connect to the API server and run the ingress controller until canceled."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    proxy = HaProxy(options.proxy)
    async with (
        HttpsTransport(options.load_access(), reload=options.load_access) as transport,
        LoopGroup() as group,
    ):
        group.start(Component("haproxy", proxy.run))
        await control_proxy(
            Client(transport),
            proxy,
            addresses=lambda: options.addresses,
            cluster_cidrs=options.cluster_cidrs,
        )


async def control_proxy(
    client: Client,
    proxy: Proxy,
    *,
    addresses: Callable[[], Sequence[str]],
    cluster_cidrs: Sequence[str],
) -> None:
    """Run the ingress controller until canceled.

    Args:
        client: The API client.
        proxy: The proxy to configure.
        addresses: A function that returns the addresses to publish in the status of each Ingress.
        cluster_cidrs: The CIDRs that an ExternalName Service must not resolve to.
    """
    informers = Informers(client)
    now = datetime.now(UTC)
    name = "edgekube default certificate"
    pair = pki.issue(
        pki.new_authority("edgekube ingress", now), pki.Subject(name=name, hosts=("ingress.invalid",)), now
    )
    controller = IngressController(
        client,
        informers,
        proxy,
        addresses=addresses,
        clock=time.time,
        resolve=resolve_allowed,
        cluster_cidrs=cluster_cidrs,
        default_certificate=pair.certificate + pair.key,
    )
    await supervise(informers, Component("controller", controller.run, restart=Restart.WITH_PARENT))
