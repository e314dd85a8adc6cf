"""Fixtures that serve the streams of one fake pod through `serve_stream`.

The HTTP server and the stream gateway are real. The broker is in memory, and the node is a fake.
"""

import asyncio
import io
import json
import sys
import tarfile
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest
from aiohttp import web

from edgekube.api.errors import BadRequest, NotFound, StatusError
from edgekube.api.types import core_v1
from edgekube.apiserver.streams.handler import serve_stream
from edgekube.lib.net.metered_server import MeteredServer
from edgekube.protocol.base import ERROR, RESIZE, STDERR, STDIN, STDOUT, Message
from edgekube.protocol.streams import NodeStreamGateway, StreamServer
from edgekube.protocol.topics import Topics
from edgekube.testing.transport import MemoryBroker, MemoryTransport

TIMEOUT_SECONDS = 30
TOPICS = Topics("c")
KUBECTL = Path(sys.executable).with_name("kubectl")
PODS = "/api/v1/namespaces/default/pods/"
POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "p", "namespace": "default", "uid": "u-1"},
    "spec": {"nodeName": "n1", "containers": [{"name": "main", "image": "x", "stdin": True, "tty": True}]},
    "status": {
        "phase": "Running",
        "containerStatuses": [
            {
                "name": "main",
                "ready": True,
                "restartCount": 0,
                "image": "x",
                "imageID": "",
                "state": {"running": {}},
            }
        ],
    },
}
VERBS = ["create", "get", "list"]
DISCOVERY = {
    "/api": {"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []},
    "/apis": {"kind": "APIGroupList", "apiVersion": "v1", "groups": []},
    "/api/v1": {
        "kind": "APIResourceList",
        "groupVersion": "v1",
        "resources": [
            {"name": "pods", "singularName": "pod", "namespaced": True, "kind": "Pod", "verbs": VERBS},
        ],
    },
}


class FakeNode:
    """A fake node that handles log, exec, attach and port-forward streams like a container runtime."""

    def __init__(self):
        self.requests = []
        self.files = {}
        self.sizes = asyncio.Queue()
        self.connections = 0
        self.max_connections = 0
        self.continue_log = asyncio.Event()

    async def __call__(self, request, stream):
        self.requests.append(request)
        await {"log": self.log, "portforward": self.forward}.get(request.kind, self.run)(request, stream)

    async def log(self, request, stream):
        if request.previous:
            await self.refuse(stream, BadRequest('previous terminated container "main" in pod "p" not found'))
            return
        await stream.send(STDOUT, b"one\ntwo\n")
        if request.follow:
            await self.continue_log.wait()
            await stream.send(STDOUT, b"three\n")

    async def forward(self, request, stream):
        if request.port == 81:
            await self.refuse(stream, StatusError("connection refused"))
            return
        self.connections += 1
        self.max_connections = max(self.max_connections, self.connections)
        try:
            while (frame := await stream.receive()) is not None and frame[1]:
                await stream.send(STDOUT, frame[1])
        finally:
            self.connections -= 1

    @staticmethod
    async def refuse(stream, error):
        """Send an error and close the stream, as the agent does in edgekube.agent.kubelet.streams."""
        await stream.send(ERROR, msgspec.json.encode(error.tree()))
        await stream.close()

    async def run(self, request, stream):
        program, *arguments = request.command or ("attached",)
        await getattr(self, f"do_{program.replace('-', '_')}")(arguments, stream)

    async def do_cat(self, _arguments, stream):
        while (frame := await stream.receive()) is not None:
            if frame[0] == STDIN:
                if not frame[1]:
                    break
                await stream.send(STDOUT, frame[1])
        await self.exit(stream, 0)

    async def do_fail(self, arguments, stream):
        await stream.send(STDERR, b"sorry\n")
        await self.exit(stream, int(arguments[0]))

    async def do_terminal(self, _arguments, stream):
        while (frame := await stream.receive()) is not None:
            if frame[0] == RESIZE:
                size = json.loads(frame[1])
                self.sizes.put_nowait((size["Width"], size["Height"]))
            elif b"\x04" in frame[1] or b"q" in frame[1]:
                break
        await self.exit(stream, 0)

    async def do_attached(self, _arguments, stream):
        await stream.send(STDOUT, b"attached\n")
        await self.exit(stream, 0)

    async def do_tar(self, arguments, stream):
        if "x" in arguments[0]:
            data = b""
            while (frame := await stream.receive()) is not None and frame[1]:
                data += frame[1]
            with tarfile.open(fileobj=io.BytesIO(data)) as archive:
                self.files = {m.name: archive.extractfile(m).read() for m in archive if m.isfile()}
        else:
            buffer = io.BytesIO()
            with tarfile.open(fileobj=buffer, mode="w") as archive:
                info = tarfile.TarInfo("data/file")
                info.size = 3 << 20
                archive.addfile(info, io.BytesIO(b"z" * info.size))
            await stream.send(STDOUT, buffer.getvalue())
        await self.exit(stream, 0)

    async def do_test(self, _arguments, stream):
        await self.exit(stream, 1)

    @staticmethod
    async def exit(stream, code):
        status = {"metadata": {}, "status": "Success"}
        if code:
            causes = [{"reason": "ExitCode", "message": str(code)}]
            status |= {
                "status": "Failure",
                "reason": "NonZeroExitCode",
                "details": {"causes": causes},
                "message": f"command terminated with exit code {code}",
            }
        await stream.send(ERROR, json.dumps(status).encode())


class Cluster:
    def __init__(self, tmp_path):
        self.fake_node = FakeNode()
        self.tmp_path = tmp_path
        self.pod = POD
        self.environment = {}
        """Additional environment variables for kubectl."""
        self.upgrades = []
        """The Upgrade header of each request that had one."""

    async def serve(self, request):
        if request.path in DISCOVERY:
            return web.json_response(DISCOVERY[request.path])
        if "Upgrade" in request.headers:
            self.upgrades.append(request.headers["Upgrade"])
        name, _, kind = request.path.removeprefix(PODS).partition("/")
        try:
            if name != "p":
                raise NotFound("no such page")
            if not kind:
                return web.json_response(self.pod)
            pod = msgspec.convert(self.pod, core_v1.Pod)
            return await serve_stream(request, kind=kind, pod=pod, gateway=self.gateway)
        except StatusError as error:
            return web.json_response(error.tree(), status=error.code)

    @asynccontextmanager
    async def running(self):
        broker = MemoryBroker()
        hub = MemoryTransport(broker, client_id="hub")
        node = MemoryTransport(broker, client_id="n1", will=Message(TOPICS.node_will("n1"), b""))
        self.broker = broker
        self.gateway = NodeStreamGateway(hub, TOPICS)
        self.acceptor = StreamServer(node, TOPICS, "n1", self.fake_node)
        parts = (hub, node, self.gateway, self.acceptor)
        tasks = [asyncio.create_task(part.run()) for part in parts]
        runner = web.ServerRunner(MeteredServer(self.serve, backpressure=True))
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        self.port = site._server.sockets[0].getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"
        try:
            yield self
        finally:
            await runner.cleanup()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def start(self, *arguments, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE):
        environment = {"HOME": str(self.tmp_path), "PATH": "/usr/bin:/bin", **self.environment}
        return await asyncio.create_subprocess_exec(
            KUBECTL,
            f"--server={self.url}",
            *arguments,
            stdin=stdin,
            stdout=stdout,
            stderr=asyncio.subprocess.PIPE,
            env=environment,
            cwd=self.tmp_path,
        )

    async def kubectl(self, *arguments, stdin=b""):
        process = await self.start(*arguments, stdin=asyncio.subprocess.PIPE)
        out, err = await asyncio.wait_for(process.communicate(stdin), TIMEOUT_SECONDS)
        return process.returncode, out, err.decode()


@pytest.fixture
async def cluster(tmp_path):
    async with Cluster(tmp_path).running() as running_cluster:
        yield running_cluster
