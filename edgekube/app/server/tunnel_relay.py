"""Runs the relay between sites while boards use it: as a process, so that their traffic never holds up the API."""

import asyncio
import logging
import sys
from contextlib import suppress

from edgekube.lib.aio import RESTART_SECONDS, Signal, keep_running, race
from edgekube.lib.process.children import end_process

log = logging.getLogger(__name__)


class RelayProcess:
    """The hub's TunnelRelay."""

    name = "tunnel-relay"

    def __init__(self, port: int) -> None:
        self.port = port
        self._keys: dict[bytes, bytes] = {}
        self._changed = Signal()

    def add(self, secret: bytes, public_key: bytes) -> None:
        """Admit a node."""
        self._keys[secret] = public_key
        self._changed.notify()

    def remove(self, secret: bytes) -> None:
        """End that."""
        self._keys.pop(secret, None)
        self._changed.notify()

    async def run(self) -> None:
        """Work until cancelled."""
        await keep_running(self._supervise, self.name)

    async def _supervise(self) -> None:
        while True:
            await self._changed.until(lambda: bool(self._keys))
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                "edgekube.network.wireguard.relay",
                str(self.port),
                stdin=asyncio.subprocess.PIPE,
            )
            assert process.stdin is not None
            try:
                code = await race(process.wait(), self._feed(process.stdin))
            finally:
                process.stdin.close()
                await end_process(process)
            if code:
                log.error("the relay between sites exited with code %d", code)
                await asyncio.sleep(RESTART_SECONDS)

    async def _feed(self, commands: asyncio.StreamWriter) -> int:
        """Tell the process of all changes; return 0 when it has had no members for a minute."""
        told: dict[bytes, bytes] = {}
        with suppress(TimeoutError):
            while True:
                before = told
                told = dict(self._keys)
                changed = before.keys() ^ told.keys()
                commands.write(
                    "".join(f"{each.hex()} {told.get(each, b'').hex()}\n" for each in changed).encode()
                )
                await commands.drain()
                async with asyncio.timeout(None if told else 60):
                    await self._changed.until_changed(lambda: self._keys, told)
        return 0
