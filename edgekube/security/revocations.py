"""Remembers removed boards and spent join tokens beside the store, so that restoring an older snapshot revives none."""

import json
import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Generic, TypeVar

from edgekube.api.edge import join_tokens
from edgekube.api.edge.boards import KEY_ANNOTATION
from edgekube.api.errors import NotFound, StatusError
from edgekube.api.kinds.core_v1 import NODES, SECRETS
from edgekube.api.resource import Object, Resource, key_of
from edgekube.api.types import core_v1
from edgekube.client.typed import Client
from edgekube.lib.filesystem.files import write_atomic

log = logging.getLogger(__name__)

T = TypeVar("T", bound=Object)
TOKEN_FIELDS = f"metadata.namespace={join_tokens.NAMESPACE},type={join_tokens.SECRET_TYPE}"


class Revocations(Generic[T]):
    """
    The objects that this server saw lose their credential; `file` has it by uid, which only a restore brings back.

    `credential` returns the public name of what an object lets in, "" for nothing; `fields` selects the objects.
    """

    def __init__(
        self, file: Path, resource: Resource[T], *, credential: Callable[[T], str], fields: str = ""
    ) -> None:
        self._file = file
        self._resource = resource
        self._credential = credential
        self._fields = fields
        self._named = file.with_suffix(".next")
        self._present: dict[str, str] = {}
        self._revoked: dict[str, str] = {}
        with suppress(FileNotFoundError, ValueError):
            self._revoked = json.loads(file.read_bytes())

    @property
    def awaits_start(self) -> bool:
        """Whether objects were named that no start has deleted yet."""
        return self._named.exists()

    def revoke_at_next_start(self, names: Sequence[str]) -> None:
        """Have the restored objects of these names deleted, too, instead of those named before; raises OSError."""
        if names:
            write_atomic(self._named, "\n".join(names).encode())
        else:
            self._named.unlink(missing_ok=True)

    async def delete_restored(self, client: Client) -> list[T]:
        """Delete the objects that are back, and return the others; call before any board is answered."""
        objects = (await client.list(self._resource, fields=self._fields)).items
        if self.awaits_start:
            names = set(self._named.read_text().split())
            self._revoked |= self._credentials(obj for obj in objects if obj.metadata.name in names)
            write_atomic(self._file, json.dumps(self._revoked).encode())
            self._named.unlink()
        back = self._credentials(objects).keys() & self._revoked.keys()
        for obj in objects:
            if obj.metadata.uid in back:
                await self._delete(client, obj)
        kept = [obj for obj in objects if obj.metadata.uid not in back]
        self._present = self._credentials(kept)
        return kept

    def update(self, objects: Iterable[T]) -> None:
        """Note which credentials are gone since the last call, and forget those granted anew; raises OSError."""
        present = self._credentials(objects)
        granted = set(present.values())
        known = self._revoked | self._present
        revoked = {uid: name for uid, name in known.items() if uid not in present and name not in granted}
        if revoked != self._revoked:
            write_atomic(self._file, json.dumps(revoked).encode())
        self._present = present
        self._revoked = revoked

    def _credentials(self, objects: Iterable[T]) -> dict[str, str]:
        live = (obj for obj in objects if not obj.metadata.deletion_timestamp)
        return {obj.metadata.uid: name for obj in live if (name := self._credential(obj))}

    async def _delete(self, client: Client, obj: T) -> None:
        what = f"{self._resource.kind.lower()} {key_of(obj)}"
        log.warning("%s of the restored snapshot is revoked: deleting it", what)
        try:
            with suppress(NotFound):
                await client.delete(self._resource, key_of(obj), uid=obj.metadata.uid)
        except StatusError as error:
            # A webhook may refuse; without a server nobody could mend that.
            log.warning("%s is not deleted (%s); delete it with kubectl", what, error)


def removed_boards(folder: Path) -> Revocations[core_v1.Node]:
    """Return the record of deleted Nodes that is kept in `folder`."""
    return Revocations(folder / "deleted-nodes.json", NODES, credential=_board_key)


def spent_tokens(folder: Path) -> Revocations[core_v1.Secret]:
    """Return the record of deleted and used-up tokens, of boards and of servers, that is kept in `folder`."""
    return Revocations(folder / "spent-tokens.json", SECRETS, credential=_usable_token, fields=TOKEN_FIELDS)


def _board_key(node: core_v1.Node) -> str:
    return node.metadata.annotations.get(KEY_ANNOTATION, "")


def _usable_token(secret: core_v1.Secret) -> str:
    return "" if join_tokens.TokenTerms.parse(secret.data).is_used_up else secret.metadata.uid
