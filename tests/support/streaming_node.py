"""A fake node that serves log, exec, attach and port-forward streams for one running pod.

The log has two lines. The command `cat` echoes its input, and `fail` exits with code 3. Forwarded ports echo
what they receive.
"""

import asyncio
import contextlib
import json

import yaml

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.protocol.base import ERROR, STDERR, STDIN, STDOUT, Message
from edgekube.protocol.streams import NodeStreamGateway, StreamServer
from edgekube.protocol.topics import Topics
from edgekube.testing.transport import MemoryBroker, MemoryTransport
from tests.support.served_api import tasks_of

TOPICS = Topics("c")
POD = """
apiVersion: v1
kind: Pod
metadata: {name: p, namespace: default}
spec: {nodeName: pi-1, containers: [{name: main, image: localhost/x, stdin: true}]}
"""


async def serve_stream(request, stream):
    """Serve one stream as a container runtime would."""
    await {"log": _log, "portforward": _echo}.get(request.kind, _run)(request, stream)


async def _log(request, stream):
    await stream.send(STDOUT, b"one\ntwo\n")


async def _echo(request, stream):
    while (frame := await stream.receive()) is not None and frame[1]:
        await stream.send(STDOUT, frame[1])


async def _run(request, stream):
    program, *arguments = request.command or ("attached",)
    code = 0
    if program == "cat":
        while (frame := await stream.receive()) is not None and (frame[0] != STDIN or frame[1]):
            if frame[0] == STDIN:
                await stream.send(STDOUT, frame[1])
    elif program == "fail":
        await stream.send(STDERR, b"sorry\n")
        code = 3
    else:
        await stream.send(STDOUT, " ".join((program, *arguments)).encode() + b"\n")
    await stream.send(ERROR, json.dumps(_exit_status(code)).encode())


def _exit_status(code):
    if not code:
        return {"metadata": {}, "status": "Success"}
    causes = [{"reason": "ExitCode", "message": str(code)}]
    message = f"command terminated with exit code {code}"
    return {
        "metadata": {},
        "status": "Failure",
        "reason": "NonZeroExitCode",
        "details": {"causes": causes},
        "message": message,
    }


@contextlib.asynccontextmanager
async def connected(handler=serve_stream):
    """Yield an API server stream gateway that is connected to the fake node `pi-1`."""
    broker = MemoryBroker()
    hub = MemoryTransport(broker, client_id="hub")
    node = MemoryTransport(broker, client_id="pi-1", will=Message(TOPICS.node_will("pi-1"), b""))
    gateway = NodeStreamGateway(hub, TOPICS)
    async with tasks_of(
        hub.run(), node.run(), gateway.run(), StreamServer(node, TOPICS, "pi-1", handler).run()
    ):
        yield gateway


async def start_pod(cluster):
    """Create the pod and set its status to Running."""
    await cluster.client.create(
        core.SERVICE_ACCOUNTS, {"metadata": {"name": "default", "namespace": "default"}}
    )
    await cluster.client.create(core.PODS, yaml.safe_load(POD))
    status = {
        "phase": "Running",
        "conditions": [{"type": kind, "status": "True"} for kind in ("Ready", "ContainersReady")],
        "containerStatuses": [
            {
                "name": "main",
                "ready": True,
                "restartCount": 0,
                "image": "x",
                "imageID": "",
                "state": {"running": {"startedAt": "2026-01-01T00:00:00Z"}},
            }
        ],
    }
    await cluster.client.patch(core.PODS, Key("default", "p"), {"status": status}, subresource="status")
    await asyncio.sleep(0)
