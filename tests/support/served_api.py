"""Serves the API over HTTPS in the test process, optionally with the controllers.

A fake kubelet reports pods as running, but starts no containers.
"""

import asyncio
import base64
import contextlib
import socket
import ssl
import sys
import time
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

import yaml

from edgekube.api.errors import Conflict, NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig
from edgekube.apiserver.base.user import User
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.client.control.informer import Informers
from edgekube.client.typed import STRATEGIC_MERGE_PATCH, Client
from edgekube.lib import pki
from edgekube.lib.aio import abort
from edgekube.lib.clock import format_time
from edgekube.server.controllers.all_controllers import build_controllers
from edgekube.server.controllers.context import ControllerOptions
from edgekube.server.scheduler.scheduler import Scheduler
from tests.support import waiting
from tests.support.apiserver.bootstrapped_store import bootstrapped_store
from tests.support.downloads import finish_download

ADMIN = User("admin", ("system:masters", "system:authenticated"))
JOE = User("joe", ("system:authenticated",))
CIDR = "10.43.0.0/24"
KUBECTL = Path(sys.executable).parent / "kubectl"


class Cluster:
    """A running API server with its URL, its credentials, and helpers that run commands against it."""

    def __init__(self, server, url, ca, folder):
        self.server = server
        self.url = url
        self.ca = ca
        self.folder = folder
        self.client = Client(server.local(ADMIN))
        self.config = folder / "config"
        self.config.write_text(yaml.safe_dump(self.kubeconfig("admin-token")))

    def kubeconfig(self, token):
        authority = base64.b64encode(self.ca.certificate).decode()
        return {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [
                {"name": "test", "cluster": {"server": self.url, "certificate-authority-data": authority}}
            ],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [
                {"name": "test", "context": {"cluster": "test", "user": "admin", "namespace": "default"}}
            ],
        }

    async def call(self, *command, stdin="", seconds=50, env=None):
        """Run a command until it exits, and return its exit code and combined output."""
        process = await asyncio.create_subprocess_exec(
            *command, stdin=-1, stdout=-1, stderr=asyncio.subprocess.STDOUT, env=env
        )
        try:
            async with asyncio.timeout(seconds):
                out, _ = await process.communicate(stdin.encode())
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.communicate()
        return process.returncode, out.decode()

    async def run(self, *command, code=0, **more):
        """Run a command, assert that it exits with `code`, and return its output."""
        returncode, text = await self.call(*command, **more)
        assert returncode == code, f"{command} exited with code {returncode}: {text}"
        return text

    def kubectl_command(self, *arguments):
        return (KUBECTL, "--kubeconfig", self.config, "--cache-dir", self.folder / "cache", *arguments)

    async def kubectl(self, *arguments, **more):
        return await self.run(*self.kubectl_command(*arguments), **more)

    async def eventually(self, check, seconds=30):
        """Wait until the async function `check` returns a true value, and return that value."""
        return await waiting.until(check, seconds=seconds, interval=0.02)


@contextlib.asynccontextmanager
async def tasks_of(*coroutines):
    """Run the coroutines as tasks during the block, and fail if any of them finishes early."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    try:
        yield
        failed = [task.exception() for task in tasks if task.done()]
        assert failed == []
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@contextlib.asynccontextmanager
async def serving(schemas, folder, *, gateway=None, summaries=lambda _node: None):
    """Serve the API on 127.0.0.1, and yield a `Cluster`.

    Args:
        folder: The directory in which to write the certificates and the kubeconfig.
        gateway: The gateway for log, exec and port-forward streams to nodes.
        summaries: A function that returns the stats summary of a node, or None.
    """
    now = datetime.now(UTC)
    ca = pki.new_authority("ca", now)
    pair = pki.issue(ca, pki.Subject(name="kube-apiserver", hosts=("127.0.0.1",)), now)
    ca.save(folder / "ca.crt", folder / "ca.key")
    pair.save(folder / "server.crt", folder / "server.key")
    names = (str(folder / name) for name in ("server.crt", "server.key"))
    context = listen_context(*names, authority=str(folder / "ca.crt"))
    accounts = ServiceAccountTokenConfig(
        key=pki.new_key(), issuer="https://kubernetes.default.svc", audiences=("api",)
    )
    config = ApiServerConfig(
        tokens={"admin-token": ADMIN, "joe-token": JOE}, account_tokens=accounts, service_cidr=CIDR
    )
    store = bootstrapped_store(schemas, CIDR, address="127.0.0.1")
    server = ApiServer(store, schemas, config, gateway=gateway, summaries=summaries)
    sock = socket.create_server(("127.0.0.1", 0))
    url = f"https://127.0.0.1:{sock.getsockname()[1]}"
    with contextlib.closing(sock):
        async with _run_server(server, sock, context):
            yield Cluster(server, url, ca, folder)


@contextlib.asynccontextmanager
async def _run_server(server, sock, context):
    async with tasks_of(server.run(), server.serve([sock], context)):
        async with asyncio.timeout(10):
            await server.ready.wait()
        yield
        open_transports = [connection.transport for connection in server.http.protocols.connections]
    # If a client disconnected without a TLS shutdown, its connection would stay half closed after the event
    # loop ends.
    for transport in filter(None, open_transports):
        abort(transport)
    await asyncio.sleep(0)
    await asyncio.sleep(0)


@contextlib.asynccontextmanager
async def controlled(cluster):
    """Run every controller, the scheduler, and one fake node whose pods run once they are bound."""
    client = cluster.client
    informers = Informers(client)
    messages = count()
    scheduler = Scheduler(client, informers)
    # The fake kubelet renews no Lease. The long grace period keeps its node Ready, however long the test
    # takes.
    options = ControllerOptions(
        message_count=lambda _node: next(messages),
        placement=scheduler.placement,
        root_ca=cluster.ca.certificate.decode(),
        cluster_cidr="10.42.0.0/16",
        node_monitor_grace_seconds=86400,
    )
    parts = (*build_controllers(client, informers, options), scheduler, informers)
    async with tasks_of(*(part.run() for part in parts), kubelet(client, informers)):
        await add_node(client, "pi-1")
        yield cluster


async def add_node(client, name):
    amounts = {"cpu": "4", "memory": "8Gi", "pods": "110"}
    conditions = (core_v1.NodeCondition(type="Ready", status="True"),)
    status = core_v1.NodeStatus(allocatable=amounts, capacity=amounts, conditions=conditions)
    meta = meta_v1.ObjectMeta(name=name, labels={"kubernetes.io/hostname": name})
    await client.create(core.NODES, core_v1.Node(metadata=meta, spec=core_v1.NodeSpec(), status=status))


async def kubelet(client, informers):
    """Act as a kubelet for all bound pods, without running containers.

    Pending pods become Running, or Succeeded if their restart policy is Never. Terminating pods are deleted.
    """
    addresses = count(1)
    pods = informers.of(core.PODS)
    changed = asyncio.Event()
    pods.subscribe(lambda _old, _new: changed.set())
    while True:
        changed.clear()
        for pod in pods:
            if pod.spec.node_name:
                with contextlib.suppress(Conflict, NotFound):
                    await _sync_pod(client, pod, addresses)
                    await finish_download(client, pod)
        await changed.wait()
        await asyncio.sleep(0.01)


async def _sync_pod(client, pod, addresses):
    if pod.metadata.deletion_timestamp:
        await client.delete(core.PODS, key_of(pod), grace=0, uid=pod.metadata.uid)
    elif pod.status.phase == "Pending":
        once = pod.spec.restart_policy == "Never"
        ready = {
            "type": "Ready",
            "status": "False" if once else "True",
            "lastTransitionTime": format_time(time.time()),
        }
        ip = f"10.42.0.{next(addresses)}"
        status = {"phase": "Succeeded" if once else "Running", "conditions": [ready]}
        status |= {"podIP": ip, "podIPs": [{"ip": ip}]}
        await client.patch(
            core.PODS, key_of(pod), {"status": status}, kind=STRATEGIC_MERGE_PATCH, subresource="status"
        )


def listen_context(certificate: str, key: str, *, authority: str = "") -> ssl.SSLContext:
    """Return the TLS context of a server.

    Args:
        certificate: The path of the server's certificate chain in PEM format.
        key: The path of its private key.
        authority: The path of the CA that verifies optional client certificates. If it is empty, the
            server does not request a client certificate.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(certificate, key)
    if authority:
        context.load_verify_locations(authority)
        context.verify_mode = ssl.CERT_OPTIONAL
    return context
