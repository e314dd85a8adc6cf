"""Applies the files in a server's `manifests` directory at startup and whenever they change.

This follows "Auto-Deploying Manifests" in k3s:

- Removing an object from a file deletes the object from the cluster.
- Deleting or emptying a file leaves its objects in the cluster.
- A file is ignored if `<file>.skip` exists next to it.
- A file whose content has changed without a new modification time is damaged, and is not applied.

Each file has a ConfigMap in kube-system that lists the objects created from it. Events about the file are
recorded on that ConfigMap.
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
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.typed import Client
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import DamagedFile
from edgekube.lib.filesystem.user_files import read_undamaged
from edgekube.lib.formats import yaml
from edgekube.lib.problems import Problem, Problems, Subject

log = logging.getLogger(__name__)

MANIFEST_ANNOTATION = "edgekube.io/manifest"
"""The annotation that names the manifest file that an object came from."""
POLL_INTERVAL_SECONDS = 5.0
MAX_RETRY_SECONDS = 60.0
SILENT_FAILURES = 4
"""A file may depend on a definition or a webhook that is not ready yet."""
DAMAGED = "ManifestDamaged"
KINDS_APPLIED_FIRST = ("CustomResourceDefinition", "Namespace")
HINTS = {"HelmChart": ": install the chart with helm, or put the output of `helm template` here"}


class _ObjectHeader(msgspec.Struct, rename="camel"):
    """The type and metadata of an object in a manifest."""

    api_version: str
    kind: str
    metadata: meta_v1.ObjectMeta


class _ObjectRef(NamedTuple):
    """Identifies a Kubernetes object in a manifest file, independently of its API version."""

    group: str
    kind: str
    namespace: str
    name: str


class ManifestDeployer:
    """Polls one directory and applies the manifests in it."""

    def __init__(
        self, folder: Path, client: Client, *, scheme: Scheme, events: EventBroadcaster, problems: Problems
    ) -> None:
        self._problems = problems
        self._folder = folder
        self._client = client
        self._scheme = scheme
        self._events = events.recorder("deploy")
        self._seen: dict[str, object] | None = None
        self._due: dict[str, float] = {}
        """The files that are waiting to be applied, each with the earliest time for its next attempt."""
        self._backoff = Backoff[str](first=1.0, limit=MAX_RETRY_SECONDS)
        self._failures: dict[str, Problem] = {}
        """The problem of each file in `_due` whose last attempt has failed."""

    async def run(self) -> None:
        """Poll the manifests directory until the task is canceled."""
        self._folder.mkdir(exist_ok=True)
        while True:
            await self.poll(asyncio.get_running_loop().time())
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def poll(self, now: float) -> None:
        """Scan the manifests directory once, and apply the files that changed or need a retry.

        After a change, nothing is applied until a later scan finds no more changes, because a file may be
        only partly written.

        Args:
            now: The time on the event loop's clock, in seconds.
        """
        previous = self._seen
        self._seen = await asyncio.to_thread(self._scan_files)
        changed = {
            name: now for name, fingerprint in self._seen.items() if (previous or {}).get(name) != fingerprint
        }
        self._due = {name: at for name, at in self._due.items() if name in self._seen} | changed
        if changed and previous is not None:
            return
        # Apply all files before pruning any, because an object may have moved to another file.
        applied = {name: await self._apply_file(name) for name, at in sorted(self._due.items()) if at <= now}
        for name, objects in applied.items():
            if objects is None:
                self._due[name] = now + self._backoff.next(name)
                continue
            if objects:
                await self._prune(name, objects)
            self._backoff.forget(name)
            del self._due[name]
        self._failures = {name: each for name, each in self._failures.items() if name in self._due}
        self._problems.update("manifests", self._failures.values())

    def _scan_files(self) -> dict[str, object]:
        """Return each manifest file's modification time, size and inode, keyed by relative path."""
        found: dict[str, object] = {}
        for path in self._folder.rglob("*"):
            name = str(path.relative_to(self._folder))
            is_manifest = (
                path.suffix in {".yaml", ".yml", ".json"} and "/." not in f"/{name}" and name.isprintable()
            )
            if is_manifest and path.is_file() and not Path(f"{path}.skip").exists():
                stat = path.stat()
                found[name] = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
        return found

    async def _apply_file(self, name: str) -> set[_ObjectRef] | None:
        """Apply as many of the objects in a manifest file as possible.

        Returns:
            References to all objects in the file, or None if the file could not be read or any object failed.
        """
        objects: set[_ObjectRef] = set()
        failures = []
        try:
            data = await asyncio.to_thread(read_undamaged, self._folder / name)
            self._failures.pop(name, None)
            documents = await asyncio.to_thread(_parse_manifest, data)
        except DamagedFile as error:
            self._failures[name] = _damage_problem(error.path)
            return None
        except (OSError, yaml.YamlError, msgspec.ValidationError) as error:
            documents = []
            failures = [" ".join(str(error).split())]
        for head, body in documents:
            try:
                objects.add(await self._apply(head, body, file=name))
            except EdgekubeError as error:
                failures.append(f"{head.kind} {head.metadata.name}: {error}")
        inventory = await self._get_or_create_inventory(name)
        await self._save_inventory(inventory, objects | _inventory_objects(inventory))
        if failures:
            text = f'Applying manifest at "{self._folder / name}" failed: {"; ".join(failures)[:800]}'
            log.info("%s", text)
            if self._backoff.failures(name) >= SILENT_FAILURES:
                self._failures[name] = Problem(
                    reason="ManifestNotApplied",
                    message=text,
                    subject=Subject(kind="Manifest", name=name),
                    values={"server": self._problems.name, "path": str(self._folder.absolute() / name)},
                )
            self._events.warning(inventory, "ApplyManifestFailed", text)
            return None
        self._events.normal(inventory, "AppliedManifest", f'Applied manifest at "{self._folder / name}"')
        return objects

    async def _apply(self, head: _ObjectHeader, body: dict[str, Any], *, file: str) -> _ObjectRef:
        resource = self._scheme.by_kind(head.api_version, head.kind)
        meta = head.metadata
        if resource is None:
            raise NotFound(f"the cluster has no such kind in {head.api_version}{HINTS.get(head.kind, '')}")
        if not meta.name:
            raise BadRequest("metadata.name: Required value")
        ref = _ObjectRef(
            resource.group,
            resource.kind,
            (meta.namespace or "default") if resource.namespaced else "",
            meta.name,
        )
        body["metadata"]["annotations"] = {**meta.annotations, MANIFEST_ANNOTATION: file}
        await self._request(
            "patch",
            ref,
            resource=resource,
            query={"fieldManager": "deploy", "force": "true"},
            body=msgspec.json.encode(body),
            content_type="application/apply-patch+yaml",
        )
        return ref

    async def _prune(self, name: str, objects: set[_ObjectRef]) -> None:
        """Delete the objects that were created from a manifest file but have been removed from it."""
        inventory = await self._get_or_create_inventory(name)
        for ref in _inventory_objects(inventory) - objects:
            resource = next(
                (resource for resource in self._scheme if (resource.group, resource.kind) == ref[:2]), None
            )
            with contextlib.suppress(NotFound):
                found = (
                    msgspec.json.decode(
                        await self._request("get", ref, resource=resource), type=_ObjectHeader
                    )
                    if resource
                    else None
                )
                if resource and found and found.metadata.annotations.get(MANIFEST_ANNOTATION) == name:
                    await self._request(
                        "delete", ref, resource=resource, query={"propagationPolicy": "Background"}
                    )
        await self._save_inventory(inventory, objects)

    async def _request(self, verb: str, ref: _ObjectRef, *, resource: AnyResource, **fields: Any) -> bytes:
        return await self._client.transport.do(
            ApiRequest(verb=verb, resource=resource, namespace=ref.namespace, name=ref.name, **fields)
        )

    async def _get_or_create_inventory(self, file: str) -> core_v1.ConfigMap:
        """Return the ConfigMap that lists the objects of a manifest file, creating it if needed."""
        slug = re.sub("[^a-z0-9]+", "-", file.lower())[:100]
        name = f"manifest-{slug}-{blake2b(file.encode(), digest_size=4).hexdigest()}"
        try:
            return await self._client.get(CONFIG_MAPS, Key("kube-system", name))
        except NotFound:
            meta = meta_v1.ObjectMeta(namespace="kube-system", name=name)
            return await self._client.create(CONFIG_MAPS, core_v1.ConfigMap(metadata=meta))

    async def _save_inventory(self, inventory: core_v1.ConfigMap, objects: set[_ObjectRef]) -> None:
        if objects != _inventory_objects(inventory):
            data = {"objects": "\n".join(map("/".join, sorted(objects)))}
            await self._client.update(CONFIG_MAPS, msgspec.structs.replace(inventory, data=data))


def _inventory_objects(inventory: core_v1.ConfigMap) -> set[_ObjectRef]:
    return {
        _ObjectRef(*line.split("/"))
        for line in inventory.data.get("objects", "").splitlines()
        if line.count("/") == 3
    }


def _damage_problem(path: Path) -> Problem:
    return Problem(
        reason=DAMAGED,
        message=f"the manifest {path} is not applied, because its content has changed without being written",
        values={"path": str(path.absolute())},
    )


def _parse_manifest(data: bytes) -> list[tuple[_ObjectHeader, dict[str, Any]]]:
    """Parse a manifest file and return its objects, with CRDs and Namespaces first."""
    found = []
    for document in msgspec.convert(list(filter(None, yaml.load_all(data))), list[dict[str, Any]]):
        is_list = str(document.get("kind")).endswith("List") and "items" in document
        for body in msgspec.convert(
            (document["items"] or []) if is_list else [document], list[dict[str, Any]]
        ):
            # Drop the fields that `kubectl get -o yaml` adds, because they would act as preconditions.
            meta = msgspec.convert(body.get("metadata") or {}, dict[str, Any])
            body["metadata"] = {
                k: v for k, v in meta.items() if v and k not in {"uid", "resourceVersion", "managedFields"}
            }
            found.append((msgspec.convert(body, _ObjectHeader), body))
    return sorted(found, key=lambda pair: pair[0].kind not in KINDS_APPLIED_FIRST)
