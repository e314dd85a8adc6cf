"""Run the WireGuard relay for nodes on different networks, while any node needs it.

The relay is a separate process, so that its traffic cannot slow down the API server.
"""

import asyncio
import logging
import os
import sys
from contextlib import suppress

from edgekube.lib.aio import RESTART_DELAY_SECONDS, Signal, keep_running, race
from edgekube.lib.process.children import end_process
from edgekube.lib.process.helper_users import helper_environment
from edgekube.lib.tasks import time_limit

log = logging.getLogger(__name__)


class RelayProcess:
    """Runs the WireGuard relay (the TunnelRelay interface) as a child process, on demand."""

    name = "tunnel-relay"

    def __init__(self, port: int) -> None:
        self.port = port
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
        await keep_running(self._supervise, self.name)

    async def _supervise(self) -> None:
        while True:
            await self._changed.until(lambda: bool(self._keys))
            # These variables can determine where the interpreter finds edgekube.
            python = {name: value for name, value in os.environ.items() if name.startswith("PYTHON")}
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                "edgekube.network.wireguard.relay",
                str(self.port),
                stdin=asyncio.subprocess.PIPE,
                env=helper_environment(**python),
            )
            assert process.stdin is not None
            try:
                code = await race(process.wait(), self._feed(process.stdin))
            finally:
                process.stdin.close()
                await end_process(process)
            if code:
                log.error("the WireGuard relay between nodes on separate networks exited with code %d", code)
                await asyncio.sleep(RESTART_DELAY_SECONDS)

    async def _feed(self, commands: asyncio.StreamWriter) -> int:
        """Send the keys of added and removed nodes to the WireGuard relay process.

        When the relay has had no registered nodes for one minute, return the exit code 0.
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
        return 0
