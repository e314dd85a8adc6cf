"""Runs static pods from manifest files on this node, and manages their mirror pods.

Static pods run without a control plane. In the API, each one is represented by a mirror pod with the same
name and a different UID. The node creates the mirror pod, reports status to it, and deletes it when the
manifest is removed. Deleting the mirror pod does not stop the static pod.

This follows the kubelet's config/file.go and pod/mirror_client.go.
"""

import asyncio
import logging
import shlex
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from edgekube.agent.kubelet.static_pods.manifest import MAX_MANIFEST_BYTES, InvalidManifest, read_manifest
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.agent.state.reporter import Reporter
from edgekube.api.helpers.annotations import CONFIG_HASH_ANNOTATION, MIRROR_ANNOTATION
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.lib.aio import wait_for_event
from edgekube.lib.clock import Clock
from edgekube.lib.filesystem.checked import DamagedFile
from edgekube.lib.filesystem.user_files import read_undamaged
from edgekube.lib.problems import Problem, Problems

log = logging.getLogger(__name__)

SCAN_INTERVAL_SECONDS = 5.0
"""The interval between scans of the manifest directory."""
MIRROR_RETRY_SECONDS = 60.0
"""The time to wait before requesting a missing mirror pod again."""
UNREADABLE = "StaticPodUnreadable"
INVALID = "StaticPodInvalid"

FileVersion = tuple[int, int, int]
"""A file's modification time, size and inode number, which are used to detect changes."""
Changed = Callable[[core_v1.Pod | None, core_v1.Pod | None], None]


class StaticPods:
    """The static pods that are defined by the manifests in a directory.

    Args:
        changed: Called with the old and the new pod when a static pod is added or removed.
        alive: Takes a pod UID and returns whether that pod has not terminated yet. A new pod with the same
            name starts only after the old pod has terminated.
        problems: Receives the manifests that are invalid, damaged or unreadable.
    """

    def __init__(
        self,
        folder: Path,
        node: str,
        reporter: Reporter,
        cache: ClusterCache,
        *,
        clock: Clock,
        changed: Changed,
        alive: Callable[[str], bool],
        problems: Problems,
    ) -> None:
        self._folder = folder
        self._node = node
        self._clock = clock
        self._reporter = reporter
        self._cache = cache
        self._changed = changed
        self._alive = alive
        self._problems = problems
        self._files: dict[Path, tuple[FileVersion, core_v1.Pod | str]] = {}
        """The version of each file, and its pod or the reason why it is invalid."""
        self._running: dict[Key, core_v1.Pod] = {}
        self._terminating: list[core_v1.Pod] = []
        self._mirror_only: dict[Key, core_v1.Pod] = {}
        self._mirror_requested_at: dict[Key, float] = {}
        self._wake = asyncio.Event()
        self.loaded = asyncio.Event()
        """Set when every manifest has been read, so that the kubelet has a worker for every static pod."""
        cache.pods.subscribe(self._mirror_changed)

    def __iter__(self) -> Iterator[core_v1.Pod]:
        return iter(tuple(self._running.values()))

    def get(self, key: Key) -> core_v1.Pod | None:
        """Return the static pod with this namespace and name, or None if there is none."""
        return self._running.get(key)

    def add_mirror_only_pod(self, pod: core_v1.Pod) -> None:
        """Maintain a mirror pod for an agent component, which has no manifest and no containers."""
        self._mirror_only[key_of(pod)] = pod

    def request_scan(self) -> None:
        """Schedule a scan of the static pod manifest directory.

        This is needed, for example, when a pod has terminated or a mirror pod has changed.
        """
        self._wake.set()

    async def run(self) -> None:
        """Scan the manifest directory periodically until the task is canceled."""
        while True:
            try:
                files = await asyncio.to_thread(self._stat)
                fresh = [
                    path
                    for path, version in files.items()
                    if path not in self._files or self._files[path][0] != version
                ]
                contents = await self._read(fresh)
            except OSError as error:
                log.warning("cannot read the static pod manifests: %s", error)
            else:
                self._update_files(files, contents)
                self._apply()
                if files.keys() <= self._files.keys():
                    self.loaded.set()
            self._sync_mirrors()
            self._wake.clear()
            await wait_for_event(self._wake, SCAN_INTERVAL_SECONDS)

    # Manifest files.

    def _stat(self) -> dict[Path, FileVersion]:
        found = {}
        for path in sorted(self._folder.iterdir()) if self._folder.is_dir() else ():
            if not path.name.startswith(".") and path.is_file():
                stat = path.stat()
                found[path] = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
        return found

    async def _read(self, paths: Iterable[Path]) -> dict[Path, bytes]:
        """Return the contents of the intact manifests. The others are reported, and read in the next scan."""
        contents = {}
        unreadable = []
        for path in paths:
            try:
                contents[path] = await asyncio.to_thread(read_undamaged, path, limit=MAX_MANIFEST_BYTES + 1)
            except (OSError, DamagedFile) as error:
                unreadable.append(_unreadable_problem(path, error))
        self._problems.update(UNREADABLE, unreadable)
        return contents

    def _update_files(self, files: dict[Path, FileVersion], contents: dict[Path, bytes]) -> None:
        """Update the known static pod manifests from a scan of the manifest directory."""
        pods = {path: entry for path, entry in self._files.items() if path in files and path not in contents}
        for path, data in contents.items():
            pods[path] = (files[path], self._pod(path, data))
        names: dict[Key, Path] = {}
        errors = {}
        for path in sorted(pods):
            pod = pods[path][1]
            if isinstance(pod, str):
                errors[path] = pod
            elif (first := names.setdefault(key_of(pod), path)) != path:
                errors[path] = f"{first.name} already defines a pod with the same name"
        self._problems.update(
            INVALID, (Problem(reason=INVALID, message=f"{path}: {error}") for path, error in errors.items())
        )
        self._files = pods

    def _pod(self, path: Path, data: bytes) -> core_v1.Pod | str:
        try:
            return read_manifest(data, path=str(path), node=self._node, now=self._clock())
        except InvalidManifest as error:
            return str(error)

    def _apply(self) -> None:
        """Start new static pods and stop removed static pods.

        A changed pod starts after its old version has stopped.
        """
        desired: dict[Key, core_v1.Pod] = {}
        for _, (_, pod) in sorted(self._files.items()):
            if not isinstance(pod, str):
                desired.setdefault(key_of(pod), pod)
        for key, old in tuple(self._running.items()):
            new = desired.get(key)
            if new is None or new.metadata.uid != old.metadata.uid:
                del self._running[key]
                self._terminating.append(old)
                self._changed(old, None)
        self._terminating = [pod for pod in self._terminating if self._alive(pod.metadata.uid)]
        terminating_keys = {key_of(pod) for pod in self._terminating}
        for key, new in desired.items():
            if key not in self._running and key not in terminating_keys:
                self._running[key] = new
                self._changed(None, new)

    # Mirror pods.

    def _mirror_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        pod = new or old
        if pod is not None and is_mirror_pod(pod):
            self._mirror_requested_at.pop(key_of(pod), None)
            self.request_scan()

    def _sync_mirrors(self) -> None:
        """Request missing mirror pods, and delete those that match no static pod."""
        if not self._cache.pods.synced.is_set():
            return
        now = self._clock()
        for pod in self._cache.pods:
            if self.loaded.is_set() and is_mirror_pod(pod) and not self._is_current_mirror(pod):
                self._reporter.pod_gone(key_of(pod), pod.metadata.uid)
        for key, pod in (self._mirror_only | self._running).items():
            if (
                self._cache.pods.get(key) is None
                and now - self._mirror_requested_at.get(key, -MIRROR_RETRY_SECONDS) >= MIRROR_RETRY_SECONDS
            ):
                self._mirror_requested_at[key] = now
                self._reporter.mirror_pod(pod)

    def _is_current_mirror(self, mirror: core_v1.Pod) -> bool:
        """Return whether a mirror pod matches a current static pod and is not being deleted."""
        static_pod = (self._mirror_only | self._running).get(key_of(mirror))
        same = (
            static_pod is not None
            and mirror.metadata.annotations.get(CONFIG_HASH_ANNOTATION)
            == static_pod.metadata.annotations[CONFIG_HASH_ANNOTATION]
        )
        return same and not mirror.metadata.deletion_timestamp


def _unreadable_problem(path: Path, error: Exception) -> Problem:
    return Problem(
        reason=UNREADABLE,
        message=f"The agent cannot read a static pod manifest, and neither starts nor stops its pod: {error}",
        values={
            "command": shlex.join(
                ("sudo", "mv", str(path.absolute()), str(path.absolute().with_name(f".{path.name}.damaged")))
            )
        },
    )


class MirrorReporter:
    """Reports the status of pods, and that of static pods under the UIDs of their mirror pods.

    If a mirror pod does not exist yet, the status is reported once it appears.
    """

    def __init__(self, reporter: Reporter, cache: ClusterCache) -> None:
        self._reporter = reporter
        self._cache = cache
        self._static: dict[str, tuple[Key, core_v1.PodStatus | None]] = {}
        """The key and the latest status of each static pod, by UID."""
        cache.pods.subscribe(self._pod_changed)

    def adopt(self, pod: core_v1.Pod) -> None:
        """Register a static pod, so that its status is reported under its mirror pod's UID."""
        self._static[pod.metadata.uid] = (key_of(pod), None)

    def pod_status(self, key: Key, uid: str, status: core_v1.PodStatus) -> None:
        """Report a pod's status. The status of a static pod goes to its mirror pod.

        Args:
            key: The pod's namespace and name.
            uid: The pod's UID. For a static pod, this is its own UID, not that of its mirror pod.
        """
        if uid not in self._static:
            self._reporter.pod_status(key, uid, status)
            return
        self._static[uid] = (key, status)
        mirror = self._cache.pods.get(key)
        if mirror is not None and mirror.metadata.annotations.get(MIRROR_ANNOTATION) == uid:
            self._reporter.pod_status(key, mirror.metadata.uid, status)

    def pod_gone(self, key: Key, uid: str) -> None:
        """Report that a pod has stopped and its resources are removed, unless it is a static pod.

        Static pods are skipped, because `StaticPods` deletes their mirror pods itself.
        """
        if uid not in self._static:
            self._reporter.pod_gone(key, uid)

    def forget(self, uid: str) -> None:
        """Unregister a static pod that has terminated."""
        self._static.pop(uid, None)

    def _pod_changed(self, _old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if new is None or not is_mirror_pod(new):
            return
        key, status = self._static.get(new.metadata.annotations[MIRROR_ANNOTATION], (None, None))
        if key == key_of(new) and status is not None:
            self._reporter.pod_status(key_of(new), new.metadata.uid, status)
