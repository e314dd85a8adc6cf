"""Run the WireGuard relay for nodes on different networks, while any node needs it.

The relay is a separate process, so that its traffic cannot slow down the API server.
"""

import asyncio
from contextlib import suppress

from edgekube.lib.aio import Signal, race
from edgekube.lib.process.children import python_module, running
from edgekube.lib.process.restarts import ProgramSupervisor
from edgekube.lib.tasks import time_limit


class RelayProcess:
    """Runs the WireGuard relay (the TunnelRelay interface) as a child process, on demand."""

    name = "tunnel-relay"

    def __init__(self, port: int, *, bind: tuple[str, ...] = ()) -> None:
        self._bind = bind
        self.port = port
        self._supervisor = ProgramSupervisor(self.name)
        self._keys: dict[bytes, bytes] = {}
        self._changed = Signal()

    def add(self, secret: bytes, public_key: bytes) -> None:
        """Allow a node to use the WireGuard relay.

        The node authenticates to the relay with `secret`. `public_key` is its WireGuard public key.
        """
        self._keys[secret] = public_key
        self._changed.notify()

    def remove(self, secret: bytes) -> None:
        """Stop the node that authenticates with `secret` from using the WireGuard relay."""
        self._keys.pop(secret, None)
        self._changed.notify()

    async def run(self) -> None:
        """Start and supervise the WireGuard relay process whenever it is needed, until canceled."""
        await self._supervisor.run(self._run_when_needed)

    async def _run_when_needed(self) -> None:
        await self._changed.until(lambda: bool(self._keys))
        program = python_module(
            "edgekube.host.network.wireguard.relay", self.port, *self._bind, stdin=asyncio.subprocess.PIPE
        )
        async with running(program) as child:
            assert child.stdin is not None
            self._supervisor.mark_ready()
            await race(child.raise_on_exit(), self._feed(child.stdin))

    async def _feed(self, commands: asyncio.StreamWriter) -> None:
        """Send the keys of added and removed nodes to the WireGuard relay process.

        Return when the relay has had no registered nodes for one minute.
        """
        sent: dict[bytes, bytes] = {}
        with suppress(TimeoutError):
            while True:
                previous = sent
                sent = dict(self._keys)
                changed = previous.keys() ^ sent.keys()
                commands.write(
                    "".join(f"{each.hex()} {sent.get(each, b'').hex()}\n" for each in changed).encode()
                )
                await commands.drain()
                async with time_limit(None if sent else 60):
                    await self._changed.until_changed(lambda: self._keys, sent)
