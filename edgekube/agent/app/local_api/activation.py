"""Start the process that serves the node's local Kubernetes API on demand.

The agent listens on the API's port, and starts the process when a client connects.
"""

import asyncio
import json
import socket
from pathlib import Path

from edgekube.lib.aio import race, wait_until_readable
from edgekube.lib.filesystem.checked import DamagedFile, read_checked
from edgekube.lib.filesystem.files import write_unsynced
from edgekube.lib.process.children import (
    python_module,
    running,
)
from edgekube.lib.process.restarts import ProgramSupervisor
from edgekube.protocol.base import StreamHandler
from edgekube.protocol.pipe import PipeTransport
from edgekube.protocol.streams import StreamServer
from edgekube.protocol.topics import Topics

SERVER_MODULE = "edgekube.agent.app.local_api.server"
CREDENTIALS_MODULE = "edgekube.config.local_api_credentials"
KUBECONFIG = "kubeconfig"
"""The name of the local API's kubeconfig file in the agent's run directory."""


def kubeconfig(port: int, credentials: Path) -> bytes:
    """Return a kubeconfig for the node's local Kubernetes API, which listens on `port`.

    `credentials` is the PEM file with the client key, the client certificate and the CA certificate.
    """
    file = str(credentials.absolute())
    return json.dumps(
        {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "board",
            "clusters": [
                {
                    "name": "board",
                    "cluster": {"server": f"https://127.0.0.1:{port}", "certificate-authority": file},
                }
            ],
            "users": [{"name": "root", "user": {"client-certificate": file, "client-key": file}}],
            "contexts": [{"name": "board", "context": {"cluster": "board", "user": "root"}}],
        }
    ).encode()


async def serve_on_demand(node: str, handler: StreamHandler, *, credentials: Path, run_dir: Path) -> None:
    """Start the process that serves the node's local Kubernetes API when a client connects.

    At most one such process runs at a time. This function runs until canceled.

    Args:
        node: The name of the node.
        handler: Serves the streams that the process opens to the agent, such as logs and exec.
        credentials: The PEM file with the local API's key and certificates. A missing or damaged file is
            replaced.
        run_dir: The directory to which the local API's kubeconfig is written.
    """
    supervisor = ProgramSupervisor("local-api")

    async def run_process(listener: socket.socket) -> None:
        agent_socket, child_socket = socket.socketpair()
        with agent_socket, child_socket:
            files = (listener.fileno(), child_socket.fileno())
            async with running(python_module(SERVER_MODULE, node, credentials, *files, files=files)) as child:
                child_socket.close()
                supervisor.mark_ready()
                pipe = PipeTransport(*await asyncio.open_connection(sock=agent_socket))
                await race(StreamServer(pipe, Topics(node), node, handler).run(), pipe.run())
                await child.wait_for_success()

    async def run_until_failure() -> None:
        if not await asyncio.to_thread(_is_intact, credentials):
            async with running(python_module(CREDENTIALS_MODULE, credentials)) as child:
                await child.wait_for_success()
        # A failure closes the socket. Otherwise, one waiting connection would start the process forever.
        with socket.create_server(("127.0.0.1", 0)) as listener:
            write_unsynced(run_dir / KUBECONFIG, kubeconfig(listener.getsockname()[1], credentials))
            while True:
                await wait_until_readable(listener)
                await run_process(listener)

    await supervisor.run(run_until_failure)


def _is_intact(credentials: Path) -> bool:
    try:
        read_checked(credentials)
    except (OSError, DamagedFile):
        return False
    return True
