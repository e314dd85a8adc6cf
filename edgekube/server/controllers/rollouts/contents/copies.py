"""Creates, repairs, rotates and deletes the copies of one workload's ConfigMaps and Secrets."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from hashlib import sha256
from itertools import count
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.pod_config import ConfigObject, copy_name
from edgekube.api.edge.stamp import source_of
from edgekube.api.helpers.pod_references import config_uses
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import (
    adoption_patch,
    controller_reference,
    get_controller_of,
    owner_or_namespace,
)
from edgekube.server.controllers.rollouts.contents.originals import (
    RESOURCES,
    Originals,
    rotates_at_once,
    values_of,
)
from edgekube.server.controllers.rollouts.workload import Owner

COPY_ANNOTATION = "edgekube.io/copy-of"
"""The annotation of a copy that holds its entry."""
ROTATED_ANNOTATION = "edgekube.io/source-versions"
"""The annotation of a rotated copy that holds the original's resourceVersion for each rotated key."""
ID_LENGTH = 10


class CopyRef(NamedTuple):
    """Identifies a copy within its namespace."""

    source: str
    id: str


class CopyStore:
    """Reads and writes the copies of all workloads."""

    def __init__(self, context: ControllerContext) -> None:
        self.caches = {kind: context.informers.of(resource) for kind, resource in RESOURCES.items()}
        self.writers = {kind: ObjectWriter[Any](context.client, cache) for kind, cache in self.caches.items()}
        self._indexes = [context.informers.index(resource, _holder) for resource in RESOURCES.values()]

    def held_by(self, holder: str) -> dict[CopyRef, ConfigObject]:
        """Return the copies of the workload with a UID, or those without an owner in a namespace."""
        return {_ref_of(copy): copy for index in self._indexes for copy in index.of(holder)}


class Copies:
    """The copies of one workload.

    Attributes:
        known: Each copy as it must be. It is restored from here if a user deletes or changes it.
    """

    def __init__(self, store: CopyStore, owner: Owner) -> None:
        self._store = store
        self.owner = owner
        self.known = store.held_by(owner.metadata.uid)
        self._by_entry: defaultdict[str, list[CopyRef]] = defaultdict(list)
        for ref, copy in self.known.items():
            self._by_entry[_entry_of(copy)].append(ref)

    async def ensure(self, entry: str, original: ConfigObject, *, preferred: str = "") -> str:
        """Return the ID of a copy with the values of an original, and create that copy if necessary."""
        values = values_of(original)
        for ref in sorted(self._by_entry[entry], key=lambda ref: ref.id != preferred):
            if values_of(self.known[ref]) == values:
                return ref.id
        # The ID is public, so it must not depend on the values of a Secret.
        seed = f"{self.owner.metadata.uid} {entry} {original.metadata.resource_version}"
        ids = (sha256(f"{seed} {attempt}".encode()).hexdigest()[:ID_LENGTH] for attempt in count())
        keys = (Key(self.owner.metadata.namespace, copy_name(source_of(entry), each)) for each in ids)
        key = next(key for key in keys if self._store.caches[original.kind].get(key) is None)
        return (await self._create(key, original, annotations={COPY_ANNOTATION: entry})).id

    async def adopt(self, needed: set[CopyRef]) -> None:
        """Adopt the needed copies that a workload has left behind when it was deleted without its pods."""
        for ref, copy in self._store.held_by(self.owner.metadata.namespace).items():
            if ref in needed and ref not in self.known:
                patch = adoption_patch(copy, self.owner)
                self._remember(await self._store.writers[copy.kind].patch(key_of(copy), patch))

    async def rotate(
        self, originals: Originals, *, current: core_v1.PodSpec, in_use: Sequence[core_v1.PodSpec]
    ) -> None:
        """Overwrite the copies of the Secrets that must change at once.

        Args:
            current: The workload's template. A Secret that loses a key which it requires is not rotated.
            in_use: The specs that may still run. A removed key that one of them requires keeps its value.
        """
        for ref, copy in tuple(self.known.items()):
            original = (
                originals.find(copy.metadata.namespace, _entry_of(copy)) if copy.kind == "Secret" else None
            )
            if original is None or not rotates_at_once(original) or original.data == copy.data:
                continue
            removed = copy.data.keys() - original.data.keys()
            if removed & _required_keys(ref.source, [current]):
                continue
            kept = {key: copy.data[key] for key in removed & _required_keys(ref.source, in_use)}
            data = {**original.data, **kept}
            if changed := {key for key, _ in data.items() ^ copy.data.items()}:
                versions = _rotations(copy) | dict.fromkeys(changed, int(original.metadata.resource_version))
                text = msgspec.json.encode(versions, order="deterministic").decode()
                meta = replace(
                    copy.metadata, annotations={**copy.metadata.annotations, ROTATED_ANNOTATION: text}
                )
                await self._write(replace(copy, metadata=meta, data=data))

    async def repair(self) -> None:
        """Restore the copies that a user has deleted or changed."""
        for ref, copy in tuple(self.known.items()):
            stored = self._store.caches[copy.kind].get(key_of(copy))
            if stored is copy:
                continue
            if stored is None or values_of(stored) != values_of(copy):
                await self._write(copy)
            else:
                # Share the memory of the cached values.
                self.known[ref] = stored if stored.metadata == copy.metadata else copy

    async def keep_only(self, needed: set[CopyRef]) -> None:
        """Delete all other copies."""
        for ref in self.known.keys() - needed:
            self._by_entry[_entry_of(self.known.pop(ref))].remove(ref)
        for ref, copy in self._store.held_by(self.owner.metadata.uid).items():
            if ref not in needed:
                await self._store.writers[copy.kind].delete(copy)

    async def _write(self, copy: ConfigObject) -> None:
        writer = self._store.writers[copy.kind]
        stored = self._store.caches[copy.kind].get(key_of(copy))
        if isinstance(stored, core_v1.Secret) and not stored.immutable and get_controller_of(stored):
            meta = replace(stored.metadata, annotations=copy.metadata.annotations)
            self._remember(await writer.update(replace(stored, metadata=meta, data=copy.data)))
            return
        if stored is not None:
            await writer.delete(stored)
        await self._create(key_of(copy), copy, annotations=dict(copy.metadata.annotations))

    async def _create(self, key: Key, values: ConfigObject, *, annotations: dict[str, str]) -> CopyRef:
        # With the labels or the type of its original, a copy would be used by Helm and by other controllers.
        meta = meta_v1.ObjectMeta(
            name=key.name,
            namespace=key.namespace,
            annotations=annotations,
            owner_references=(controller_reference(self.owner),),
        )
        copy = (
            core_v1.Secret(metadata=meta, data=values.data)
            if isinstance(values, core_v1.Secret)
            else replace(values, metadata=meta, immutable=True)
        )
        return self._remember(await self._store.writers[copy.kind].create(copy))

    def _remember(self, copy: ConfigObject) -> CopyRef:
        ref = _ref_of(copy)
        if ref not in self.known:
            self._by_entry[_entry_of(copy)].append(ref)
        self.known[ref] = copy
        return ref


def rotation_of(layers: Sequence[ConfigObject], keys: Sequence[str]) -> int:
    """Return a number that increases with each rotation of a value that a pod reads, or 0 if there was none.

    Args:
        layers: The pod's copies of one source. Later ones override earlier ones.
        keys: The keys that the pod uses, or none if it uses all.
    """
    if not any(ROTATED_ANNOTATION in layer.metadata.annotations for layer in layers):
        return 0
    versions: dict[str, int] = {}
    for layer in layers:
        versions = {key: version for key, version in versions.items() if key not in layer.data}
        versions |= {key: max(version, versions.get(key, 0)) for key, version in _rotations(layer).items()}
    return max((versions.get(key, 0) for key in keys or versions), default=0)


def _rotations(copy: ConfigObject) -> dict[str, int]:
    try:
        return msgspec.json.decode(
            copy.metadata.annotations.get(ROTATED_ANNOTATION, "{}"), type=dict[str, int]
        )
    except msgspec.DecodeError:
        return {}


def _required_keys(source: str, specs: Iterable[core_v1.PodSpec]) -> set[str]:
    uses = (use for spec in specs for use in config_uses(spec))
    return {key for use in uses if use.source == source and not use.is_optional for key in use.keys}


def _entry_of(copy: ConfigObject) -> str:
    return copy.metadata.annotations.get(COPY_ANNOTATION, "")


def _ref_of(copy: ConfigObject) -> CopyRef:
    return CopyRef(source_of(_entry_of(copy)), copy.metadata.name[-ID_LENGTH:])


def _holder(obj: ConfigObject) -> Iterable[str]:
    is_copy = _entry_of(obj).startswith(f"{obj.kind}/") and obj.metadata.name == copy_name(*_ref_of(obj))
    return owner_or_namespace(obj) if is_copy else ()
