"""Allow only registered nodes to connect to the MQTT broker.

When a Node object is deleted, that node's MQTT session is closed immediately. The broker rejects the node's
certificate from then on.

Mosquitto checks a certificate only when a client connects. This controller therefore also closes the session
of a node whose newest certificate has expired.

The same controller records the credentials that must stay revoked after a snapshot is restored.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from edgekube.api.edge.board_annotations import EXPIRY_ANNOTATION, board_identity
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.client.typed import Client
from edgekube.lib import pki
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.clock import parse_time
from edgekube.lib.tasks import time_limit
from edgekube.protocol.base import ConnectionState
from edgekube.protocol.mqtt import open_transport
from edgekube.protocol.options import TransportOptions
from edgekube.server.app.signing import USER_PREFIX
from edgekube.server.broker.mosquitto import Broker
from edgekube.server.security.revocations import (
    TOKEN_FIELDS,
    USER_FIELDS,
    ReplacedKeys,
    removed_boards,
    removed_users,
    spent_tokens,
)

log = logging.getLogger(__name__)

RELOAD_SECONDS = 0.2
"""The time to wait for Mosquitto to reload its files. It checks for a reload signal ten times per second."""
TOKENS_KEY = "tokens"
"""The work queue key that triggers an update of the record of revoked join tokens."""
USERS_KEY = "users"
"""The work queue key that triggers an update of the record of removed users."""
EXPIRY_KEY = "expiry"
"""The work queue key that triggers a search for nodes whose certificates have expired."""
EXPIRY_CHECK_SECONDS = 60.0
ADMISSION_TIMEOUT_SECONDS = 10.0
END_SESSION_TIMEOUT_SECONDS = 10.0
"""The time allowed for closing the session of a removed node."""


class BoardAccess:
    """A controller that keeps the MQTT broker's access list in sync with the Node objects.

    Args:
        broker: The Mosquitto process.
        informers: The informers for Nodes, join token Secrets and the ServiceAccounts of users.
        authorities: The CAs whose client certificates the MQTT brokers accept. The first one signs.
        end_connections: A function that closes the API connections of a user whose certificate is no longer
            valid.
    """

    def __init__(
        self,
        broker: Broker,
        informers: Informers,
        authorities: Sequence[pki.KeyPair],
        end_connections: Callable[[str], None],
    ) -> None:
        self._broker = broker
        self._authorities = authorities
        self._end_connections = end_connections
        self._nodes = informers.of(core.NODES)
        self._admitted: Mapping[str, str] = {}
        """The nodes that Mosquitto currently accepts, as a map from board identity to node name."""
        self._quarantined: frozenset[Key] = frozenset()
        """The Nodes that were quarantined when the access list was last written."""
        self._uids: frozenset[str] = frozenset()
        """The UIDs of the Nodes that existed when the access list was last written."""
        self._expired: Mapping[str, str] = {}
        """The nodes whose certificates had expired at the last check, in the same form as `_admitted`."""
        self._deleted = removed_boards(broker.options.directory)
        self._replaced = ReplacedKeys(broker.options.directory)
        self._tokens = informers.of(core.SECRETS, fields=TOKEN_FIELDS)
        self._spent = spent_tokens(broker.options.directory)
        self._users = informers.of(core.SERVICE_ACCOUNTS, fields=USER_FIELDS)
        self._removed_users = removed_users(broker.options.directory)
        self._changed = asyncio.Event()
        self.controller: Controller[str] = Controller("board-access", self)
        self.controller.watch(self._nodes, lambda _node: [""], size=lambda _key: len(self._nodes))
        self.controller.watch(self._tokens, lambda _secret: [TOKENS_KEY])
        self.controller.watch(self._users, lambda _account: [USERS_KEY])
        self._nodes.on_quarantine_end(lambda: self.controller.queue.add(""))
        self._tokens.on_quarantine_end(lambda: self.controller.queue.add(TOKENS_KEY))
        self._users.on_quarantine_end(lambda: self.controller.queue.add(USERS_KEY))
        self.controller.queue.add("")
        self.controller.queue.add(EXPIRY_KEY)

    async def load(self, client: Client) -> None:
        """Write the MQTT broker's initial access list. Call this before the broker starts.

        Restoring a snapshot can bring back Nodes, join tokens and users that were revoked. This method
        deletes them first. It also gives a restored Node its latest key.
        """
        await self._spent.delete_restored(client)
        await self._removed_users.delete_restored(client)
        nodes = await self._deleted.delete_restored(client)
        nodes = await self._replaced.replace_restored(client, nodes)
        self._quarantined = (await client.list(core.NODES, limit=1)).quarantined
        self._admitted = self._allowed(nodes, self._quarantined)
        self._uids = frozenset(node.metadata.uid for node in nodes)
        self._expired = _expired_boards(nodes, time.time())
        self._broker.set_boards(self._admitted, *self._authorities)

    async def reconcile(self, key: str) -> float | None:
        """Update the MQTT broker's access list to match the current Nodes.

        The work queue key TOKENS_KEY means that a join token Secret has changed. For that key, record the
        revoked join tokens instead. For USERS_KEY, record the removed users. For EXPIRY_KEY, close the
        sessions of nodes whose certificates have expired.
        """
        if key == EXPIRY_KEY:
            await self._end_expired_sessions()
            return EXPIRY_CHECK_SECONDS
        if key == TOKENS_KEY:
            await asyncio.to_thread(self._spent.update, tuple(self._tokens), self._tokens.quarantined)
            return None
        if key == USERS_KEY:
            await asyncio.to_thread(self._removed_users.update, tuple(self._users), self._users.quarantined)
            return None
        quarantined = self._nodes.quarantined
        boards = self._allowed(nodes := tuple(self._nodes), quarantined)
        uids = frozenset(node.metadata.uid for node in nodes)
        # Replacing a Node can change its UID without changing the access list.
        if (boards, quarantined, uids) == (self._admitted, self._quarantined, self._uids):
            return None
        # Use a thread, because syncing each file to an SD card is slow.
        await asyncio.to_thread(self._deleted.update, nodes, quarantined)
        await asyncio.to_thread(self._replaced.update, nodes)
        removed = await asyncio.to_thread(self._broker.write_boards, boards, *self._authorities)
        self._broker.reload()
        for name in removed.values():
            self._end_connections(f"{USER_PREFIX}{name}")
        await asyncio.sleep(RELOAD_SECONDS)
        for identity, name in removed.items():
            log.info("node %s was removed, so the MQTT broker now refuses its connections", name)
            await self._end_session(identity)
        self._admitted = boards
        self._quarantined = quarantined
        self._uids = uids
        self._changed.set()
        self._changed = asyncio.Event()
        return None

    async def _end_expired_sessions(self) -> None:
        """Close the session of each node once, after the expiration time in its Node has passed.

        The node stays in the access list, and Mosquitto checks its certificate when it reconnects. A time
        that is out of date, as after a restore, therefore cannot lock a node out.
        """
        expired = _expired_boards(self._nodes, time.time())
        for identity in expired.keys() - self._expired.keys():
            log.warning(
                "closing the MQTT session of node %s, whose certificate has expired", expired[identity]
            )
            await self._end_session(identity)
        self._expired = expired

    def _allowed(self, nodes: Iterable[core_v1.Node], quarantined: frozenset[Key]) -> Mapping[str, str]:
        """Return the nodes that may connect. A node whose Node is quarantined keeps its access."""
        kept = {
            identity: name for identity, name in self._broker.boards.items() if Key("", name) in quarantined
        }
        return {**kept, **_boards(nodes)}

    async def wait_admitted(self, name: str) -> None:
        """Wait until the MQTT broker allows the named node to connect.

        Raise TimeoutError if that takes too long.
        """
        async with time_limit(ADMISSION_TIMEOUT_SECONDS):
            while True:
                changed = self._changed
                node = self._nodes.get(Key("", name))
                if node is not None and board_identity(node.metadata.annotations) in self._admitted:
                    return
                await changed.wait()

    async def _end_session(self, identity: str) -> None:
        """Close a node's MQTT session by connecting to the broker with the node's client ID.

        Mosquitto has no other way to close a session, and it checks certificates only when a client connects.
        """
        if not self._broker.up.is_set():
            return
        options = self._broker.options
        pair = pki.issue(self._authorities[0], pki.Subject(name=identity), datetime.now(UTC))
        with TemporaryDirectory() as folder:
            certificate = Path(folder) / "client.crt"
            key = Path(folder) / "client.key"
            pair.save(certificate, key)
            transport = open_transport(
                TransportOptions(
                    brokers=(f"mqtts://127.0.0.1:{options.port}",),
                    client_id=identity,
                    ca_certificate=options.authority,
                    certificate=certificate,
                    key=key,
                    # If the clock has jumped ahead, the broker's certificate may not be renewed yet.
                    check_dates=False,
                )
            )
            up = asyncio.Event()
            transport.on_connection_change(
                lambda state: up.set() if state is ConnectionState.CONNECTED else None
            )
            running = asyncio.create_task(transport.run(), name="end-session")
            try:
                async with time_limit(END_SESSION_TIMEOUT_SECONDS):
                    await up.wait()
            except TimeoutError:
                # The session's subscriptions may have used up the memory needed for a new connection.
                log.warning(
                    "could not close the MQTT session of a node that has lost its access. "
                    "Restarting the MQTT broker"
                )
                self._broker.restart()
            finally:
                await cancel_and_wait(running)


def _expired_boards(nodes: Iterable[core_v1.Node], now: float) -> Mapping[str, str]:
    """Return the entries of `_boards` for the nodes whose newest certificates have expired."""
    return _boards(
        node for node in nodes if 0 < parse_time(node.metadata.annotations.get(EXPIRY_ANNOTATION, "")) < now
    )


def _boards(nodes: Iterable[core_v1.Node]) -> Mapping[str, str]:
    """Return a map from each board's unique ID to the name of its Node.

    Nodes that are being deleted are omitted.
    """
    found = {
        board_identity(node.metadata.annotations): node.metadata.name
        for node in nodes
        if not node.metadata.deletion_timestamp
    }
    return {identity: name for identity, name in found.items() if identity}
