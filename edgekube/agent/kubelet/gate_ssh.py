"""Serves one SSH stream, to prove that the owner can still reach a changed node through its agent.

An echo server and a made-up host key replace the machine's SSH server. That server may be stopped, and it may
block an address that connects without logging in. The agent imports this module only for a change on trial.
"""

import asyncio
import tempfile
from collections import defaultdict
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path

from edgekube.agent.kubelet.common.gate_names import GATE_NAME
from edgekube.agent.kubelet.ssh import serve_ssh
from edgekube.config.kubelet import KubeletConfig
from edgekube.lib.net.servers import start_server
from edgekube.lib.tasks import time_limit
from edgekube.protocol.base import (
    ERROR,
    NODE_SSH,
    STDERR,
    STDIN,
    STDOUT,
    Message,
    StreamHandler,
    StreamRequest,
)
from edgekube.protocol.framed_stream import Frame, FrameType, decode_frame

CONNECT_SECONDS = 5.0
HOST_KEY = b"ssh-ed25519 AAAA\n"
GREETING = b"SSH-2.0-gate\r\n"


async def find_ssh_fault(handler: StreamHandler, config: KubeletConfig) -> str | None:
    """Return or raise the reason why SSH streams do not work, or return "". The caller sets a time limit.

    Return None if the machine does not allow the test at the moment.
    """
    frame = Frame(1, FrameType.DATA, STDIN, GREETING)
    if decode_frame(Message("", frame.encode())) != frame:
        return "it cannot read its own frames"
    # The handler allows only the real ports, so its refusal must prove that requests reach `serve_ssh`.
    stream = _RecordingStream()
    await handler(StreamRequest(kind=NODE_SSH, port=0, user=GATE_NAME), stream)
    if b"Forbidden" not in stream.output[ERROR]:
        return "it does not recognize the request"
    with ExitStack() as stack:
        try:
            stand_in = await _start_stand_in(config, stack)
        except OSError:
            return None  # A full disk or a firewall on the loopback interface is no fault of the agent.
        stream = _RecordingStream()
        request = StreamRequest(kind=NODE_SSH, port=stand_in.ssh_ports[0], user=GATE_NAME)
        await serve_ssh(request, stream, config=stand_in)
    if stream.output[STDERR] != HOST_KEY:
        return "it does not send the host keys"
    return "" if stream.output[STDOUT] == GREETING else "it does not relay the data"


async def _start_stand_in(config: KubeletConfig, stack: ExitStack) -> KubeletConfig:
    """Start the echo server, check that it is reachable, and return the settings that lead to it."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=GATE_NAME, dir=config.run_dir)))
    await asyncio.to_thread((folder / "ssh_host_ed25519_key.pub").write_bytes, HOST_KEY)
    server = stack.enter_context(closing(await start_server(_echo, "127.0.0.1", port=0)))
    host, port = server.sockets[0].getsockname()
    async with time_limit(CONNECT_SECONDS):
        _, writer = await asyncio.open_connection(host, port)
    writer.close()
    return replace(config, ssh_ports=(port,), ssh_host_key_dir=folder)


async def _echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError, EOFError):
        async with time_limit(CONNECT_SECONDS):
            writer.write(await reader.readexactly(len(GREETING)))


class _RecordingStream:
    """A stream whose client sends the greeting and then stays connected."""

    def __init__(self) -> None:
        self.output = defaultdict[int, bytes](bytes)
        self._input = asyncio.Queue[tuple[int, bytes]](maxsize=1)
        self._input.put_nowait((STDIN, GREETING))

    async def send(self, channel: int, data: bytes) -> None:
        self.output[channel] += data

    async def receive(self) -> tuple[int, bytes]:
        return await self._input.get()

    async def close(self, reason: str = "") -> None:
        pass
