"""Keep the Secret encryption keys the same on all servers.

The keys are sent directly between servers over TLS. They are never stored in etcd.

The server that is the elected leader rotates a key in three rounds, and every server must confirm each round.
First, all servers add the new key. Second, they start to encrypt with it. Third, after all Secrets are
re-encrypted, they erase the old keys. It is safe to interrupt a rotation at any point.
"""

import asyncio
from collections.abc import Sequence

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd.election import LEADER_KEY, Election, ServerIdentity, Term
from edgekube.apiserver.store.peers import PeerConnection, PeerMethods
from edgekube.apiserver.store.replicated import ReplicatedStore
from edgekube.config.paths import ServerPaths
from edgekube.lib.tasks import gather
from edgekube.server.ha.peer_service import PeerService
from edgekube.server.security.secrets_encryption import Keys, SecretsEncryption, new_key
from edgekube.server.snapshots.restore import pre_restore_file


class SharedSecretsEncryption(SecretsEncryption):
    """Manages Secret encryption keys that are shared by all servers."""

    def __init__(
        self, store: ReplicatedStore, paths: ServerPaths, *, election: Election, peers: PeerService
    ) -> None:
        super().__init__(store, paths.encryption_config, pre_restore_state=pre_restore_file(paths))
        self._replicated = store
        self._election = election
        self._peers = peers
        self._setting = asyncio.Lock()

    @property
    def methods(self) -> PeerMethods:
        """The RPC methods with which other servers rotate or set the Secret encryption keys."""
        return {
            "rotate-keys": (None, lambda _peer, _nothing: self.rotate()),
            "set-keys": (tuple[int, Keys], self._set_keys),
        }

    async def run(self) -> None:
        """Rotate the Secret encryption key whenever old values of Secrets may remain on disk.

        This method also completes an interrupted rotation. It runs until it is canceled.
        """
        await self._rotate_regularly()

    async def rotate(self) -> int:
        """Re-encrypt all Secrets with a new key, and return how many were re-encrypted.

        Raises:
            StoreUnavailable: Not all servers are running.
        """
        leader = await self._replicated.leader()
        if isinstance(leader, PeerConnection):
            return await leader.call("rotate-keys", None, returns=int)
        async with self._rotating:
            servers = self._election.known
            old = dict(self.keys)
            new = new_key()
            if offline := [each.name for each in servers if each not in self._election.alive]:
                raise StoreUnavailable(
                    "all servers must be running to rotate the encryption key. Start "
                    f"{', '.join(offline)}, or remove each offline server with: edgekube admin etcd "
                    "remove NAME"
                )
            await self._distribute_keys(servers, old | new, term=leader)
            await self._distribute_keys(servers, new | old, term=leader)
            with self._replicated.durable.fenced(leader.token):
                count = await self.store.reencrypt()
            await self._distribute_keys(servers, new, term=leader)
            return count

    async def _distribute_keys(self, servers: Sequence[ServerIdentity], keys: Keys, *, term: Term) -> None:
        """Send the Secret encryption keys to all servers, and wait until each server has saved them."""
        await self._replicated.revision()
        if self._election.known != servers:
            raise StoreUnavailable("a server joined or left during the key rotation. Try again")
        argument = (term.token.revision, keys)
        await gather(
            *(self._peers.call(each, "set-keys", argument=argument, returns=object) for each in servers)
        )

    async def _set_keys(self, _peer: PeerConnection, request: tuple[int, Keys]) -> None:
        term, keys = request
        async with self._setting:
            # After this call, the watch cache has decrypted every event that used an old key.
            await self._replicated.revision()
            leader = await self._replicated.get(LEADER_KEY)
            if leader is None or leader.revision != term:
                raise StoreUnavailable("another server became the leader during the key rotation. Try again")
            is_switch = next(iter(keys)) != next(iter(self.keys))
            await self._save_keys(keys)
            if len(keys) == 1:
                self.store.outdated = False
                await self._erase_pre_restore_state()
        if is_switch:
            # Wait until all writes that were encrypted with the previous key have finished or timed out.
            await asyncio.sleep(self._replicated.durable.client.timeout)
