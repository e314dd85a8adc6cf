"""
Applies the files of a server's `manifests` folder, at its start and when they change (k3s: "Auto-Deploying Manifests").

An object that is taken out of a file is deleted; a file that is removed or emptied leaves its objects, and one beside
which there is a `<file>.skip` is not read. A ConfigMap in kube-system lists what a file made, and gets its events.
"""

import asyncio
import contextlib
import logging
import re
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from edgekube.api.errors import BadRequest, NotFound
from edgekube.api.kinds.core_v1 import CONFIG_MAPS
from edgekube.api.resource import AnyResource, Key
from edgekube.api.scheme import Scheme
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.base import ApiRequest
from edgekube.client.typed import Client
from edgekube.control.events import EventBroadcaster
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats import yaml

log = logging.getLogger(__name__)

OWNER = "edgekube.io/manifest"
"""Annotation: the file that an object comes from."""
LOOK_SECONDS = 5.0
FIRST = ("CustomResourceDefinition", "Namespace")
HINTS = {"HelmChart": ": install the chart with helm, or put the output of `helm template` here"}


class _Head(msgspec.Struct, rename="camel"):
    api_version: str
    kind: str
    metadata: meta_v1.ObjectMeta


class _Ref(NamedTuple):
    """An object, in whichever version of its group."""

    group: str
    kind: str
    namespace: str
    name: str


class ManifestDeployer:
    """Follows one folder."""

    def __init__(self, folder: Path, client: Client, *, scheme: Scheme, events: EventBroadcaster) -> None:
        self._folder = folder
        self._client = client
        self._scheme = scheme
        self._events = events.recorder("deploy")
        self._seen: dict[str, object] | None = None
        self._due: dict[str, float] = {}
        """Files that are to be applied, and from when on."""
        self._backoff = Backoff[str](first=1.0)

    async def run(self) -> None:
        """Look until cancelled."""
        self._folder.mkdir(exist_ok=True)
        while True:
            await self.look(asyncio.get_running_loop().time())
            await asyncio.sleep(LOOK_SECONDS)

    async def look(self, now: float) -> None:
        """Apply what has changed and then stayed as it is for one look: a file may be half written."""
        before = self._seen
        self._seen = await asyncio.to_thread(self._files)
        changed = {name: now for name, mark in self._seen.items() if (before or {}).get(name) != mark}
        self._due = {name: at for name, at in self._due.items() if name in self._seen} | changed
        if changed and before is not None:
            return
        # All are applied before any is pruned: an object may have moved to another file.
        applied = {name: await self._apply_file(name) for name, at in sorted(self._due.items()) if at <= now}
        for name, objects in applied.items():
            if objects is None:
                self._due[name] = now + self._backoff.next(name)
                continue
            if objects:
                await self._prune(name, objects)
            self._backoff.forget(name)
            del self._due[name]

    def _files(self) -> dict[str, object]:
        found: dict[str, object] = {}
        for path in self._folder.rglob("*"):
            name = str(path.relative_to(self._folder))
            wanted = (
                path.suffix in {".yaml", ".yml", ".json"} and "/." not in f"/{name}" and name.isprintable()
            )
            if wanted and path.is_file() and not Path(f"{path}.skip").exists():
                about = path.stat()
                found[name] = (about.st_mtime_ns, about.st_size, about.st_ino)
        return found

    async def _apply_file(self, name: str) -> set[_Ref] | None:
        """Apply all that can be; return the file's objects, None if something failed."""
        objects: set[_Ref] = set()
        failures = []
        try:
            documents = await asyncio.to_thread(_read, self._folder / name)
        except (OSError, yaml.YamlError, msgspec.ValidationError) as error:
            documents = []
            failures = [" ".join(str(error).split())]
        for head, tree in documents:
            try:
                objects.add(await self._apply(head, tree, file=name))
            except EdgekubeError as error:
                failures.append(f"{head.kind} {head.metadata.name}: {error}")
        record = await self._record(name)
        await self._remember(record, objects | _listed(record))
        if failures:
            text = f'Applying manifest at "{self._folder / name}" failed: {"; ".join(failures)[:800]}'
            log.warning("%s", text)
            self._events.warning(record, "ApplyManifestFailed", text)
            return None
        self._events.normal(record, "AppliedManifest", f'Applied manifest at "{self._folder / name}"')
        return objects

    async def _apply(self, head: _Head, tree: dict[str, Any], *, file: str) -> _Ref:
        row = self._scheme.by_kind(head.api_version, head.kind)
        meta = head.metadata
        if row is None:
            raise NotFound(f"no such kind in {head.api_version}{HINTS.get(head.kind, '')}")
        if not meta.name:
            raise BadRequest("metadata.name: Required value")
        ref = _Ref(row.group, row.kind, (meta.namespace or "default") if row.namespaced else "", meta.name)
        tree["metadata"]["annotations"] = {**meta.annotations, OWNER: file}
        await self._ask(
            "patch",
            ref,
            row=row,
            query={"fieldManager": "deploy", "force": "true"},
            body=msgspec.json.encode(tree),
            content_type="application/apply-patch+yaml",
        )
        return ref

    async def _prune(self, name: str, objects: set[_Ref]) -> None:
        record = await self._record(name)
        for ref in _listed(record) - objects:
            row = next((row for row in self._scheme if (row.group, row.kind) == ref[:2]), None)
            with contextlib.suppress(NotFound):
                found = msgspec.json.decode(await self._ask("get", ref, row=row), type=_Head) if row else None
                if row and found and found.metadata.annotations.get(OWNER) == name:
                    await self._ask("delete", ref, row=row, query={"propagationPolicy": "Background"})
        await self._remember(record, objects)

    async def _ask(self, verb: str, ref: _Ref, *, row: AnyResource, **more: Any) -> bytes:
        return await self._client.transport.do(
            ApiRequest(verb=verb, resource=row, namespace=ref.namespace, name=ref.name, **more)
        )

    async def _record(self, file: str) -> core_v1.ConfigMap:
        name = f"manifest-{re.sub('[^a-z0-9]+', '-', file.lower())[:100]}-{blake2b(file.encode(), digest_size=4).hexdigest()}"
        try:
            return await self._client.get(CONFIG_MAPS, Key("kube-system", name))
        except NotFound:
            meta = meta_v1.ObjectMeta(namespace="kube-system", name=name)
            return await self._client.create(CONFIG_MAPS, core_v1.ConfigMap(metadata=meta))

    async def _remember(self, record: core_v1.ConfigMap, objects: set[_Ref]) -> None:
        if objects != _listed(record):
            data = {"objects": "\n".join(map("/".join, sorted(objects)))}
            await self._client.update(CONFIG_MAPS, msgspec.structs.replace(record, data=data))


def _listed(record: core_v1.ConfigMap) -> set[_Ref]:
    return {
        _Ref(*line.split("/")) for line in record.data.get("objects", "").splitlines() if line.count("/") == 3
    }


def _read(path: Path) -> list[tuple[_Head, dict[str, Any]]]:
    """Return a file's objects, those that others need first."""
    found = []
    for document in msgspec.convert(
        list(filter(None, yaml.load_all(path.read_bytes()))), list[dict[str, Any]]
    ):
        is_list = str(document.get("kind")).endswith("List") and "items" in document
        for tree in msgspec.convert(
            (document["items"] or []) if is_list else [document], list[dict[str, Any]]
        ):
            # What `kubectl get -o yaml` adds would be a precondition.
            meta = msgspec.convert(tree.get("metadata") or {}, dict[str, Any])
            tree["metadata"] = {
                k: v for k, v in meta.items() if v and k not in {"uid", "resourceVersion", "managedFields"}
            }
            found.append((msgspec.convert(tree, _Head), tree))
    return sorted(found, key=lambda pair: pair[0].kind not in FIRST)
