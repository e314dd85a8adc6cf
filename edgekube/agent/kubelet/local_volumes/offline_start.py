"""Decides when the pods of a primary may start, if its node has not reached the server since it booted.

A standby may have taken over while the node was off. The pods therefore wait until every standby has given
a promise (see `standby.promises`), or until the owner runs `edgekube volume force-start` on the node. The
empty file `override-HASH` in the private directory extends that decision to later boots. It is deleted when
the server or all standbys have responded, because the owner's reason for the override has then ended.

If the volume has left the node nevertheless, the worker later sets the data aside. The empty file
`unmerged-NUMBER` in the private directory marks that data in advance, so that the node reports a problem.
"""

import asyncio
import hashlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes.base import PromiseRequester
from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.agent.kubelet.local_volumes.standby.promises import plan_refusal, standbys_of
from edgekube.agent.kubelet.volumes.base import DISK_TIMEOUT_SECONDS, VolumeError, on_disk
from edgekube.api.edge.local_volumes import LocalVolume, LocalVolumeSpec
from edgekube.config.waiting_volumes import WaitingVolume
from edgekube.lib.aio import DaemonThreads
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import sync_folder
from edgekube.lib.problems import Problem
from edgekube.lib.supervisor import Component, Restart, current_problems, supervise

SERVER_WAIT_SECONDS = 3.0
"""The time for which the node waits for the server, whose record is newer than that of any standby."""
PROBLEM_DELAY_SECONDS = 15.0
"""The time after which the node reports the wait, or applies the override of an earlier boot."""
POLL_SECONDS = 1.0
RETRY_SECONDS = 3.0
UNMERGED_PREFIX = "unmerged-"
OVERRIDE_PREFIX = "override-"
NO_RESPONSE = "no response"


@dataclass(frozen=True, slots=True, kw_only=True)
class Boot:
    """The current boot of this node."""

    id: str
    run_dir: Path
    has_synchronized: Callable[[], bool]
    """Returns whether the node has received the server's objects since it booted."""


def plan_obstacle(spec: LocalVolumeSpec, errors: Mapping[str, str]) -> str:
    """Return why the primary's role is not confirmed, or "" if it is.

    Args:
        errors: The result of the last request to each standby, which is "" for a promise.
    """
    if refusal := plan_refusal(spec, standbys_of(spec)):
        return refusal
    for node in standbys_of(spec):
        if error := errors.get(node, NO_RESPONSE):
            return f"the standby node {node} has not confirmed that the volume is still here ({error})"
    return ""


class OfflineStart:
    """The permission to use one volume in one epoch without the server."""

    def __init__(self, handle: NodeVolume, boot: Boot, *, request: PromiseRequester | None) -> None:
        self._handle = handle
        self._boot = boot
        self._request = request
        spec = handle.volume.spec
        meta = handle.volume.metadata
        self._entry = WaitingVolume(
            run_dir=boot.run_dir, namespace=spec.claim_namespace, claim=spec.claim_name, volume=meta.name
        )
        self._claim = f"{spec.claim_namespace}/{spec.claim_name}"
        self._interrupted_handover = spec.handover
        role = f"{meta.uid} {spec.epoch} {spec.handover}"
        self._state = f"{boot.id} {role}".encode()
        self._override = handle.private_dir / (OVERRIDE_PREFIX + hashlib.sha256(role.encode()).hexdigest())
        self._errors: dict[str, str] = {}
        self._is_allowed = False

    @property
    def is_needed(self) -> bool:
        """Whether this node is a primary that a standby may have replaced."""
        has_standby = bool(standbys_of(self._handle.volume.spec))
        return has_standby and self._handle.placement.role == "Primary" and not self._boot.has_synchronized()

    def refusal(self) -> str:
        """Return why the pods must wait, or "" if they may start."""
        if self._is_allowed or not self.is_needed:
            return ""
        return (
            f"{self._cause()}. If the app runs on no other node, start it with "
            "`sudo edgekube volume force-start` on this node"
        )

    def in_effect(self, volume: LocalVolume) -> LocalVolume:
        """Return the volume without the handover of an interrupted move, if the owner has overridden it."""
        if self._is_allowed and self.is_needed and volume.spec.handover == self._interrupted_handover:
            return replace(volume, spec=replace(volume.spec, handover=""))
        return volume

    async def run(self) -> None:
        """Obtain the permission. The worker cancels this task when it is no longer needed."""
        await supervise(
            Component("permission", self._await_permission, restart=Restart.ON_FAILURE),
            Component("promises", self._request_promises),
        )

    async def reconcile_marks(self) -> None:
        """End an obsolete override, and report diverged data. Call this when no step remains."""
        handle = self._handle
        is_final = self._boot.has_synchronized() and not handle.volume.spec.review
        needs_override = self.is_needed and self._obstacle()

        def work() -> list[Path]:
            if not needs_override:
                _delete_overrides(handle.private_dir)
            return _find_unmerged(handle.private_dir, is_final=is_final)

        with suppress(VolumeError):
            paths = await handle.on_disk(work, timeout_seconds=DISK_TIMEOUT_SECONDS)
            problems = (
                Problem(
                    reason="VolumeDiverged",
                    message=f"The node used the volume {self._claim} without the server, which replaced it "
                    f"with other data. The node's version is in {path}.",
                )
                for path in paths
            )
            current_problems().update(f"unmerged/{self._entry.volume}", problems)

    def clear_problems(self) -> None:
        """Withdraw the report of `reconcile_marks`, because the worker ends."""
        current_problems().update(f"unmerged/{self._entry.volume}", ())

    def _obstacle(self) -> str:
        return plan_obstacle(self._handle.volume.spec, self._errors)

    def _cause(self) -> str:
        obstacle = self._obstacle()
        return f"the node has not reached the server since it booted{obstacle and f', and {obstacle}'}"

    async def _await_permission(self) -> None:
        now = asyncio.get_running_loop().time
        report_at = now() + PROBLEM_DELAY_SECONDS
        folder = self._handle.private_dir
        threads = DaemonThreads(limit=1)
        # A permission from before a restart of the agent may have come from promises.
        was_allowed = self._entry.is_allowed(self._state)
        try:
            while self._obstacle() and not self._entry.is_allowed(self._state):
                with suppress(OSError):
                    self._entry.publish(self._state)
                if now() >= report_at:
                    with suppress(VolumeError, OSError):
                        if await on_disk(threads, folder, self._override.exists):
                            break
                    message = f"The pods of the volume {self._claim} wait, because {self._cause()}."
                    problem = Problem(reason="VolumeRoleUnconfirmed", message=message)
                    current_problems().report(problem, key=self._entry.volume)
                await asyncio.sleep(POLL_SECONDS)
            with suppress(OSError):
                self._entry.allow()
        finally:
            current_problems().clear("VolumeRoleUnconfirmed", key=self._entry.volume)
            with suppress(OSError):
                self._entry.withdraw()
        # Without the mark, the data is still kept and listed, so a failure must not stop the pods.
        with suppress(VolumeError, OSError):
            if self._obstacle() and not was_allowed:
                await on_disk(threads, folder, self._override.touch)
            await on_disk(threads, folder, partial(_mark_unmerged, folder))
        self._is_allowed = True
        self._handle.request_check()

    async def _request_promises(self) -> None:
        """Request the missing promises. This continues after an override, to protect the new writes."""
        await asyncio.sleep(SERVER_WAIT_SECONDS)
        while True:
            volume = self._handle.volume
            standbys = standbys_of(volume.spec)
            for node in () if plan_refusal(volume.spec, standbys) else standbys:
                if self._request and self._errors.get(node, NO_RESPONSE):
                    try:
                        await self._request(volume, node, boot_id=self._boot.id)
                    except (EdgekubeError, OSError) as error:
                        self._errors[node] = str(error) or NO_RESPONSE
                    else:
                        self._errors[node] = ""
                        if self._is_allowed:
                            self._handle.request_check()
            await asyncio.sleep(RETRY_SECONDS)


def _delete_overrides(private_dir: Path) -> None:
    for file in private_dir.glob(f"{OVERRIDE_PREFIX}*"):
        file.unlink()
        sync_folder(private_dir)


def _mark_unmerged(private_dir: Path) -> None:
    """Mark the number that the volume's data gets if it is set aside."""
    numbers = (int(each.name) for each in private_dir.glob("set-aside/*") if each.name.isdecimal())
    (private_dir / f"{UNMERGED_PREFIX}{max(numbers, default=0) + 1}").touch()
    sync_folder(private_dir)


def _find_unmerged(private_dir: Path, *, is_final: bool) -> list[Path]:
    """Return the marked data that was set aside. Delete the other marks if the node's role is final."""
    found = []
    for mark in sorted(private_dir.glob(f"{UNMERGED_PREFIX}*")):
        if (data := private_dir / "set-aside" / mark.name.removeprefix(UNMERGED_PREFIX)).exists():
            found.append(data)
        elif is_final:
            mark.unlink()
    return found
