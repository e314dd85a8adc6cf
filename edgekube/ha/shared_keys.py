"""
The keys of Secrets on several servers: they travel by TLS between servers, never through etcd.

The leader replaces a key in three rounds, each of which every server must confirm: all learn the new key, all
encrypt with it, and, when no value is left under another, all erase the others. It may be interrupted anywhere.
"""

import asyncio
from collections.abc import Sequence

from edgekube.config.paths import ServerPaths
from edgekube.ha.peer_service import PeerService
from edgekube.security.secrets_encryption import Keys, SecretsEncryption, new_key
from edgekube.snapshots.restore import kept_file
from edgekube.store.base import StoreUnavailable
from edgekube.store.etcd.election import LEADER, Election, ServerIdentity, Term
from edgekube.store.peers import PeerConnection, PeerMethods
from edgekube.store.replicated import ReplicatedStore


class SharedSecretsEncryption(SecretsEncryption):
    """Encryption keys that all servers have."""

    def __init__(
        self, store: ReplicatedStore, paths: ServerPaths, *, election: Election, peers: PeerService
    ) -> None:
        super().__init__(store, paths.encryption_config, kept=kept_file(paths))
        self._replicated = store
        self._election = election
        self._peers = peers
        self._setting = asyncio.Lock()

    @property
    def methods(self) -> PeerMethods:
        """The methods that other servers call."""
        return {
            "rotate-keys": (None, lambda _peer, _nothing: self.rotate()),
            "set-keys": (tuple[int, Keys], self._set_keys),
        }

    async def run(self) -> None:
        """Replace the key when old values may be on the disks, until cancelled; that also ends an interrupted rotation."""
        await self._rotate_regularly()

    async def rotate(self) -> int:
        """Encrypt all Secrets with a new key; return how many. Raises StoreUnavailable unless all servers run."""
        leader = await self._replicated.leader()
        if isinstance(leader, PeerConnection):
            return await leader.call("rotate-keys", None, returns=int)
        async with self._rotating:
            servers = self._election.known
            old = dict(self.keys)
            new = new_key()
            if away := [each.name for each in servers if each not in self._election.alive]:
                raise StoreUnavailable(
                    f"a new key needs all servers; start {', '.join(away)}, or: edgekube etcd leave NAME"
                )
            await self._tell(servers, old | new, term=leader)
            await self._tell(servers, new | old, term=leader)
            with self._replicated.durable.fenced(leader.token):
                count = await self.store.reencrypt()
            await self._tell(servers, new, term=leader)
            return count

    async def _tell(self, servers: Sequence[ServerIdentity], keys: Keys, *, term: Term) -> None:
        await self._replicated.revision()
        if self._election.known != servers:
            raise StoreUnavailable("a server joined or left meanwhile; try again")
        argument = (term.token.revision, keys)
        await asyncio.gather(
            *(self._peers.ask(each, "set-keys", argument=argument, returns=object) for each in servers)
        )

    async def _set_keys(self, _peer: PeerConnection, order: tuple[int, Keys]) -> None:
        term, keys = order
        async with self._setting:
            # The watch cache has decrypted all events under old keys after this.
            await self._replicated.revision()
            leader = await self._replicated.get(LEADER)
            if leader is None or leader.revision != term:
                raise StoreUnavailable("the leader changed meanwhile; try again")
            is_switch = next(iter(keys)) != next(iter(self.keys))
            await self._use(keys)
            if len(keys) == 1:
                self.store.outdated = False
                await self._erase_kept()
        if is_switch:
            # Writes that were encrypted with the key before are over by then.
            await asyncio.sleep(self._replicated.durable.client.timeout)
