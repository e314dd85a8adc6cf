"""Connects a stream from the API server to the node's SSH server.

The agent takes no part in the login. It only carries bytes to a loopback port that its own configuration
allows. The first frame of the stream holds the node's public host keys. A client can therefore verify the SSH
server without any state in the cluster, and an idle node sends nothing.
"""

import asyncio
import contextlib
import logging
import os
from pathlib import Path

from edgekube.agent.kubelet.common.socket_relay import connect_to_localhost, relay_socket
from edgekube.api.edge.node_ssh import MAX_HOST_KEYS, host_keys
from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.config.kubelet import KubeletConfig
from edgekube.protocol.base import STDERR, Stream, StreamClosed, StreamRequest

log = logging.getLogger(__name__)


async def serve_ssh(request: StreamRequest, stream: Stream, *, config: KubeletConfig) -> None:
    """Send the host keys on STDERR, and then relay the stream to the requested port until either side closes.

    Raises:
        Forbidden: The node's configuration does not allow the port.
        ServiceUnavailable: No program accepts connections on the port.
    """
    port = request.port
    if port not in config.ssh_ports:
        allowed = ",".join(map(str, config.ssh_ports)) or "none"
        log.info("refused an SSH stream of user %r to port %d", request.user, port)
        raise Forbidden(
            f"the agent does not allow SSH streams to port {port}. Its setting ssh-ports is "
            f"{allowed}. To change that, run on the node: sudo edgekube config set ssh-ports={port}"
        )
    keys = await asyncio.to_thread(_read_host_keys, config.ssh_host_key_dir)
    try:
        reader, writer = await connect_to_localhost("", port)
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else str(error)
        raise ServiceUnavailable(
            f"the agent cannot connect to the local port {port}: {reason}. "
            "Check that the SSH server is running and listens on 127.0.0.1"
        ) from error
    # The SSH server logs only the loopback address. The source port links its entries to this one.
    source_port = writer.get_extra_info("sockname")[1]
    log.info("opened an SSH stream of user %r to port %d from port %d", request.user, port, source_port)
    try:
        await stream.send(STDERR, "\n".join(keys).encode() + b"\n")
        await relay_socket(stream, reader=reader, writer=writer)
    except* (OSError, StreamClosed) as errors:
        log.debug("the SSH stream from port %d was interrupted: %s", source_port, errors.exceptions[0])
    finally:
        writer.close()


def _read_host_keys(folder: Path) -> list[str]:
    """Return the public keys of OpenSSH (ssh_host_rsa_key.pub) or Dropbear (dropbear_rsa_host_key.pub)."""
    keys = []
    for file in sorted(folder.glob("*host*key.pub")):
        with contextlib.suppress(OSError):
            keys += host_keys(file.read_bytes())
    return keys[:MAX_HOST_KEYS]
