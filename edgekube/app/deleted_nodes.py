"""Remembers deleted Nodes beside the store, so that restoring an older snapshot lets no removed board in again."""

import json
import logging
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from edgekube.api.boards import KEY_ANNOTATION
from edgekube.api.errors import NotFound, StatusError
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.client.typed import Client
from edgekube.lib.files import write_atomic

log = logging.getLogger(__name__)


class DeletedNodes:
    """The Nodes that this server saw deleted; `file` has their boards' keys by uid, which only a restore brings back."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._present: dict[str, str] = {}
        self._deleted: dict[str, str] = {}
        with suppress(FileNotFoundError, ValueError):
            self._deleted = json.loads(file.read_bytes())

    async def delete_restored(self, client: Client) -> list[core_v1.Node]:
        """Delete the Nodes that are back, and return the others; call before any board is answered."""
        nodes = (await client.list(NODES)).items
        for node in nodes:
            if node.metadata.uid in self._deleted and not node.metadata.deletion_timestamp:
                await _delete(client, node)
        kept = [node for node in nodes if node.metadata.uid not in self._deleted]
        self._present = _keys(kept)
        return kept

    def update(self, nodes: Iterable[core_v1.Node]) -> None:
        """Note which Nodes are gone since the last call, and forget boards that joined anew; raises OSError."""
        present = _keys(nodes)
        members = set(present.values())
        known = self._deleted | self._present
        deleted = {uid: key for uid, key in known.items() if uid not in present and key not in members}
        if deleted != self._deleted:
            write_atomic(self._file, json.dumps(deleted).encode())
        self._present, self._deleted = present, deleted


def _keys(nodes: Iterable[core_v1.Node]) -> dict[str, str]:
    metas = (node.metadata for node in nodes if not node.metadata.deletion_timestamp)
    return {meta.uid: key for meta in metas if (key := meta.annotations.get(KEY_ANNOTATION))}


async def _delete(client: Client, node: core_v1.Node) -> None:
    name = node.metadata.name
    log.warning("node %s was deleted after the restored snapshot was saved: deleting it again", name)
    try:
        with suppress(NotFound):
            await client.delete(NODES, key_of(node), uid=node.metadata.uid)
    except StatusError as error:
        # A webhook may refuse; without a server nobody could mend that.
        log.warning("node %s is not deleted (%s); run: kubectl delete node %s", name, error, name)
