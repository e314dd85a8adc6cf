"""Runs a module as a child process that can open streams to the agent."""

import asyncio
import socket
from dataclasses import replace

from edgekube.lib.aio import race
from edgekube.lib.process.children import python_module, running
from edgekube.lib.process.expendable import SERVICE
from edgekube.protocol.base import StreamHandler
from edgekube.protocol.pipe import PipeTransport
from edgekube.protocol.streams import StreamServer
from edgekube.protocol.topics import Topics


async def run_with_streams(
    module: str, *arguments: object, clients: socket.socket, node: str, handler: StreamHandler
) -> None:
    """Run a module as an expendable program until it exits. Raise ProgramFailed if it fails or hangs.

    Its last two arguments are the file descriptors of `clients` and of its connection to `handler`.
    """
    agent_socket, child_socket = socket.socketpair()
    with agent_socket, child_socket:
        files = (clients.fileno(), child_socket.fileno())
        program = python_module(module, *arguments, *files, files=files)
        async with running(replace(program, command=(*SERVICE, *program.command))) as child:
            child_socket.close()
            pipe = PipeTransport(*await asyncio.open_connection(sock=agent_socket))
            streams = StreamServer(pipe, Topics(node), node, handler)
            await race(streams.run(), pipe.run(), child.wait_for_success())
            await child.wait_for_success()
