"""Start the process that serves the node's local Kubernetes API on demand.

The agent listens on the API's port, and starts the process when a client connects.
"""

import asyncio
import json
import socket
from pathlib import Path

from edgekube.agent.app.stream_process import run_with_streams
from edgekube.lib.aio import wait_until_readable
from edgekube.lib.filesystem.checked import DamagedFile, read_checked
from edgekube.lib.filesystem.files import write_unsynced
from edgekube.lib.process.children import python_module, running
from edgekube.lib.process.restarts import ProgramSupervisor
from edgekube.protocol.base import StreamHandler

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

    async def run_until_failure() -> None:
        if not await asyncio.to_thread(_is_intact, credentials):
            async with running(python_module(CREDENTIALS_MODULE, credentials)) as child:
                await child.wait_for_success()
        # A failure closes the socket. Otherwise, one waiting connection would start the process forever.
        with socket.create_server(("127.0.0.1", 0)) as listener:
            write_unsynced(run_dir / KUBECONFIG, kubeconfig(listener.getsockname()[1], credentials))
            while True:
                await wait_until_readable(listener)
                supervisor.mark_ready()
                await run_with_streams(
                    SERVER_MODULE, node, credentials, clients=listener, node=node, handler=handler
                )

    await supervisor.run(run_until_failure)


def _is_intact(credentials: Path) -> bool:
    try:
        read_checked(credentials)
    except (OSError, DamagedFile):
        return False
    return True
