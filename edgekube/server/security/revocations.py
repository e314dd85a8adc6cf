"""Record revoked Nodes, join tokens and users, so that restoring a snapshot does not bring them back.

An old snapshot can contain the Node of a stolen board, a removed user, or a join token that has since been
deleted or used up. The records are therefore kept in files outside the store, and the server deletes such
objects again when it starts.

A Node can also outlive its key. `ReplacedKeys` records such keys, and gives a restored Node its latest key.

The UID of a quarantined object cannot be read from the store. A second file therefore lists the UIDs of the
existing objects, so that deleting a quarantined object is recorded too.
"""

import json
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Generic, NamedTuple, TypeVar

import msgspec

from edgekube.api.edge import join_tokens, users
from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.errors import NotFound, StatusError
from edgekube.api.kinds.core_v1 import NODES, SECRETS, SERVICE_ACCOUNTS
from edgekube.api.resource import Key, Object, Resource, key_of
from edgekube.api.types import core_v1
from edgekube.client.typed import Client
from edgekube.lib.filesystem.checked import (
    DamagedFile,
    mirror_exists,
    read_checked,
    remove_mirrored,
    write_checked,
    write_mirrored,
)

log = logging.getLogger(__name__)

T = TypeVar("T", bound=Object)
TOKEN_FIELDS = f"metadata.namespace={join_tokens.NAMESPACE},type={join_tokens.SECRET_TYPE}"
USER_FIELDS = f"metadata.namespace={users.NAMESPACE}"


class _Grant(NamedTuple):
    """The key of an existing object, and the identifier of the credential that it grants."""

    key: Key
    credential: str


class Revocations(Generic[T]):
    """A persistent list of deleted objects whose credentials must stay revoked.

    Each instance tracks one resource, such as Nodes. Objects are recorded by UID. A deleted object's UID can
    reappear only when a snapshot is restored.

    Args:
        file: The JSON file that maps each revoked UID to its credential.
        resource: The API resource to track.
        credential: A function that returns a non-secret identifier of the credential that an object grants,
            or "" if it grants none.
        fields: A field selector that limits the tracked objects.
    """

    def __init__(
        self, file: Path, resource: Resource[T], *, credential: Callable[[T], str], fields: str = ""
    ) -> None:
        self._file = file
        self._resource = resource
        self._credential = credential
        self._fields = fields
        self._pending_file = file.with_suffix(".next")
        self._present_file = file.with_suffix(".present")
        self._present: dict[str, _Grant] = {}
        """The objects that existed at the last update, by UID."""
        self._revoked: dict[str, str] = {}
        with suppress(FileNotFoundError, ValueError):
            self._revoked = json.loads(file.read_bytes())
        self._regranted_file = file.with_suffix(".regranted")
        self._regranted: dict[str, str] = {}
        """The credentials of deleted objects that another object has granted again, by the deleted UID."""
        with suppress(FileNotFoundError, ValueError):
            self._regranted = json.loads(self._regranted_file.read_bytes())

    @property
    def has_pending_revocations(self) -> bool:
        """Whether restored Nodes or join tokens must still be deleted when the server next starts."""
        return mirror_exists(self._pending_file)

    def revoke_at_next_start(self, names: Sequence[str]) -> None:
        """Schedule the objects with these names for deletion when the server next starts.

        This revokes Nodes or join tokens that a restored snapshot contains. The names replace those of any
        earlier call.

        Raises:
            OSError: The list of names cannot be written.
        """
        if names:
            write_mirrored(self._pending_file, "\n".join(names).encode())
        else:
            remove_mirrored(self._pending_file)

    async def delete_restored(self, client: Client) -> list[T]:
        """Delete the revoked objects that restoring a snapshot brought back.

        Return the objects that remain. Call this before the server handles any request from a node.
        """
        listed = await client.list(self._resource, fields=self._fields)
        objects = listed.items
        if self.has_pending_revocations:
            names = set(self._pending_file.read_text().split())
            self._revoked |= self._credentials(obj for obj in objects if obj.metadata.name in names)
            write_mirrored(self._file, json.dumps(self._revoked).encode())
            remove_mirrored(self._pending_file)
        restored_uids = self._credentials(objects).keys() & self._revoked.keys()
        for obj in objects:
            if obj.metadata.uid in restored_uids:
                await self._delete(client, obj)
        remaining = [obj for obj in objects if obj.metadata.uid not in restored_uids]
        with suppress(OSError, DamagedFile, msgspec.DecodeError):
            self._present = msgspec.json.decode(read_checked(self._present_file), type=dict[str, _Grant])
        self._set_present(self._grants(remaining, listed.quarantined))
        return remaining

    def update(self, objects: Iterable[T], quarantined: Collection[Key] = ()) -> None:
        """Mark the credentials of the objects deleted since the last call as revoked.

        `objects` are all tracked objects that exist now. If one of them grants a revoked
        credential again, that credential does not count as revoked until that object is deleted too. The
        objects with the keys in `quarantined` still exist, although they may be missing from `objects`.

        Raises:
            OSError: The file of revoked credentials cannot be written.
        """
        present = self._grants(objects, quarantined)
        granted = {grant.credential for grant in present.values()}
        previous = {uid: grant.credential for uid, grant in self._present.items()}
        known = self._regranted | self._revoked | previous
        deleted = {uid: name for uid, name in known.items() if uid not in present}
        revoked = {uid: name for uid, name in deleted.items() if name not in granted}
        # This file is written first and keeps UIDs that are revoked again, so that a power cut loses no UID.
        regranted = {uid: name for uid, name in deleted.items() if name in granted or uid in self._regranted}
        if regranted != self._regranted:
            write_mirrored(self._regranted_file, json.dumps(regranted).encode())
        self._regranted = regranted
        if revoked != self._revoked:
            write_mirrored(self._file, json.dumps(revoked).encode())
        self._revoked = revoked
        self._set_present(present)

    def _grants(self, objects: Iterable[T], quarantined: Collection[Key]) -> dict[str, _Grant]:
        """Return the grants by UID. A quarantined object keeps the grant that was last known."""
        by_uid = {obj.metadata.uid: obj for obj in objects}
        credentials = self._credentials(by_uid.values())
        kept = {uid: grant for uid, grant in self._present.items() if grant.key in quarantined}
        return kept | {uid: _Grant(key_of(by_uid[uid]), name) for uid, name in credentials.items()}

    def _set_present(self, present: dict[str, _Grant]) -> None:
        if present == self._present:
            return
        self._present = present
        try:
            write_checked(self._present_file, msgspec.json.encode(present))
        except OSError as error:
            # The file is needed only after damage to the store, so the server continues without it.
            log.warning("cannot write %s: %s", self._present_file, error.strerror)

    def _credentials(self, objects: Iterable[T]) -> dict[str, str]:
        live = (obj for obj in objects if not obj.metadata.deletion_timestamp)
        return {obj.metadata.uid: name for obj in live if (name := self._credential(obj))}

    async def _delete(self, client: Client, obj: T) -> None:
        description = f"{self._resource.kind.lower()} {key_of(obj)}"
        log.warning("deleting %s, which was revoked after the restored snapshot was taken", description)
        try:
            with suppress(NotFound):
                await client.delete(self._resource, key_of(obj), uid=obj.metadata.uid)
        except StatusError as error:
            # An admission webhook can reject the deletion. The server must start anyway, because the webhook
            # cannot be fixed without it.
            log.warning("could not delete %s (%s). Delete it with kubectl", description, error)


class ReplacedKeys:
    """A persistent record of the keys of each Node whose key was replaced.

    A Node gets a new key when a CA rotation replaces the key of a server's own agent, and when an
    administrator approves a new SD card for it. The Node keeps its UID, so `Revocations` records nothing.

    The keys are recorded by UID, because the holder of a replaced key can join as another Node with it.

    Args:
        folder: The directory in which the record is kept.
    """

    def __init__(self, folder: Path) -> None:
        self._file = folder / "replaced-keys.json"
        self._keys: dict[str, str] = {}
        """The last known key of each Node, by UID."""
        self._histories: dict[str, list[str]] = {}
        """The keys that a Node has had, by UID. The latest key is the last one."""
        with suppress(FileNotFoundError, ValueError):
            self._histories = json.loads(self._file.read_bytes())

    async def replace_restored(self, client: Client, nodes: Iterable[core_v1.Node]) -> list[core_v1.Node]:
        """Replace the old keys that restoring a snapshot brought back, and return all Nodes.

        Call this before the server handles any request from a node.
        """
        current = [await self._with_latest_key(client, node) for node in nodes]
        self._keys = {node.metadata.uid: _board_key(node) for node in current}
        return current

    def update(self, nodes: Iterable[core_v1.Node]) -> None:
        """Record the keys that were replaced since the last call, given all Nodes that exist now.

        A key that an administrator has approved again no longer counts as replaced.

        Raises:
            OSError: The file cannot be written.
        """
        keys = {
            node.metadata.uid: _board_key(node) or self._keys.get(node.metadata.uid, "") for node in nodes
        }
        histories = dict(self._histories)
        for uid, key in keys.items():
            old = self._keys.get(uid)
            if old and old != key:
                replaced = {*histories.get(uid, ()), old} - {key}
                histories[uid] = [*sorted(replaced), key]
        if histories != self._histories:
            write_mirrored(self._file, json.dumps(histories).encode())
        self._histories = histories
        self._keys = keys

    async def _with_latest_key(self, client: Client, node: core_v1.Node) -> core_v1.Node:
        history = self._histories.get(node.metadata.uid, [])
        if _board_key(node) not in history[:-1]:
            return node
        latest = history[-1]
        name = node.metadata.name
        log.warning("giving node %s the key that it received after the restored snapshot was taken", name)
        patch = {"metadata": {"uid": node.metadata.uid, "annotations": {KEY_ANNOTATION: latest}}}
        try:
            return await client.patch(NODES, key_of(node), patch)
        except StatusError as error:
            # As with a deletion, an admission webhook must not keep the server from starting.
            log.warning("could not replace the key (%s). Run `edgekube node remove %s`", error, name)
            return node


def removed_boards(folder: Path) -> Revocations[core_v1.Node]:
    """Return the persistent list of deleted Nodes, which is kept in `folder`."""
    return Revocations(folder / "deleted-nodes.json", NODES, credential=_board_key)


def spent_tokens(folder: Path) -> Revocations[core_v1.Secret]:
    """Return the persistent list of deleted and used-up join tokens, which is kept in `folder`.

    It covers the join tokens of both nodes and servers.
    """
    return Revocations(folder / "spent-tokens.json", SECRETS, credential=_usable_token, fields=TOKEN_FIELDS)


def removed_users(folder: Path) -> Revocations[core_v1.ServiceAccount]:
    """Return the persistent list of removed and replaced users, which is kept in `folder`.

    A user's token is valid only for the UID of the user's ServiceAccount.
    """
    return Revocations(
        folder / "removed-users.json",
        SERVICE_ACCOUNTS,
        credential=lambda account: account.metadata.uid,
        fields=USER_FIELDS,
    )


def _board_key(node: core_v1.Node) -> str:
    return node.metadata.annotations.get(KEY_ANNOTATION, "")


def _usable_token(secret: core_v1.Secret) -> str:
    return "" if join_tokens.TokenTerms.parse(secret.data).is_used_up else secret.metadata.uid
