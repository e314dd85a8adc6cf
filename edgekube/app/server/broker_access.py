"""
Controls which boards the broker admits: those that have a Node.

A deleted Node ends the session of its board at once, and its certificate is refused from then on.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from edgekube.api.edge.boards import board_identity
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.app.server.signing import USER_PREFIX
from edgekube.broker.mosquitto import Broker
from edgekube.client.typed import Client
from edgekube.control.informer import Informers
from edgekube.control.reconcile import Controller
from edgekube.lib import pki
from edgekube.security.revocations import TOKEN_FIELDS, removed_boards, spent_tokens
from edgekube.transport.base import ConnectionState
from edgekube.transport.mqtt import open_transport
from edgekube.transport.options import TransportOptions

log = logging.getLogger(__name__)

RELOAD_SECONDS = 0.2
"""Seconds after which mosquitto has certainly read its files again: it looks ten times a second."""
TOKENS = "tokens"
"""The key that has spent join tokens noted."""
ADMISSION_SECONDS = 10.0
END_SECONDS = 10.0
"""Seconds it may take to end a session."""


class BoardAccess:
    """
    Updates the broker's access list from Nodes; `authority` is the brokers' CA.

    `end_connections` is called with a user of the API whose certificate counts no more.
    """

    def __init__(
        self,
        broker: Broker,
        informers: Informers,
        authority: pki.KeyPair,
        end_connections: Callable[[str], None],
    ) -> None:
        self._broker = broker
        self._authority = authority
        self._end_connections = end_connections
        self._nodes = informers.of(core.NODES)
        self._admitted: Mapping[str, str] = {}
        """Nodes by the identities of boards, as mosquitto knows them."""
        self._deleted = removed_boards(broker.options.directory)
        self._tokens = informers.of(core.SECRETS, fields=TOKEN_FIELDS)
        self._spent = spent_tokens(broker.options.directory)
        self._changed = asyncio.Event()
        self.controller: Controller[str] = Controller("board-access", self)
        self.controller.watch(self._nodes, lambda _node: [""], size=lambda _key: len(self._nodes))
        self.controller.watch(self._tokens, lambda _secret: [TOKENS])
        self.controller.queue.add("")

    async def load(self, client: Client) -> None:
        """Say who is let in before the broker starts."""
        await self._spent.delete_restored(client)
        self._admitted = _boards(await self._deleted.delete_restored(client))
        self._broker.set_boards(self._admitted, self._authority)

    async def reconcile(self, key: str) -> float | None:
        """Let the boards of today's Nodes in, and nobody else."""
        if key == TOKENS:
            await asyncio.to_thread(self._spent.update, tuple(self._tokens))
            return None
        boards = _boards(nodes := tuple(self._nodes))
        if boards == self._admitted:
            return None
        # Each file is synced, which takes an SD card long.
        await asyncio.to_thread(self._deleted.update, nodes)
        removed = await asyncio.to_thread(self._broker.write_boards, boards, self._authority)
        self._broker.reload()
        for name in removed.values():
            self._end_connections(f"{USER_PREFIX}{name}")
        await asyncio.sleep(RELOAD_SECONDS)
        for identity, name in removed.items():
            log.info("node %s was removed: its board is refused", name)
            await self._end_session(identity)
        self._admitted = boards
        self._changed.set()
        self._changed = asyncio.Event()
        return None

    async def wait_admitted(self, name: str) -> None:
        """Return when the board of a Node is let in; raises TimeoutError."""
        async with asyncio.timeout(ADMISSION_SECONDS):
            while True:
                changed = self._changed
                node = self._nodes.get(Key("", name))
                if node is not None and board_identity(node.metadata.annotations) in self._admitted:
                    return
                await changed.wait()

    async def _end_session(self, identity: str) -> None:
        """Take the session over: mosquitto has no other way to end one, and checks certificates at its begin only."""
        if not self._broker.up.is_set():
            return
        options = self._broker.options
        pair = pki.issue(self._authority, pki.Subject(name=identity), datetime.now(UTC))
        with TemporaryDirectory() as folder:
            certificate = Path(folder) / "client.crt"
            key = Path(folder) / "client.key"
            pair.save(certificate, key)
            transport = open_transport(
                TransportOptions(
                    brokers=(f"mqtts://{options.bind or '127.0.0.1'}:{options.port}",),
                    client_id=identity,
                    ca_certificate=options.authority,
                    certificate=certificate,
                    key=key,
                )
            )
            up = asyncio.Event()
            transport.on_connection_change(
                lambda state: up.set() if state is ConnectionState.CONNECTED else None
            )
            running = asyncio.create_task(transport.run(), name="end-session")
            try:
                async with asyncio.timeout(END_SECONDS):
                    await up.wait()
            except TimeoutError:
                # Its subscriptions may have left no memory for another connection.
                log.warning("the session of a removed board could not be ended: restarting the broker")
                self._broker.restart()
            finally:
                running.cancel()
                await asyncio.gather(running, return_exceptions=True)


def _boards(nodes: Iterable[core_v1.Node]) -> Mapping[str, str]:
    """Return the names of Nodes by the identities of their boards."""
    found = {
        board_identity(node.metadata.annotations): node.metadata.name
        for node in nodes
        if not node.metadata.deletion_timestamp
    }
    return {identity: name for identity, name in found.items() if identity}
