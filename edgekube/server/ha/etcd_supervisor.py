"""Keeps the server's etcd member running, and detects when its data is damaged.

Raft replicates writes, but it never compares what the members have stored. An SD card can therefore change
one member's data unnoticed. The supervisor compares the members' checksums before the server serves
any data, and then every few minutes. etcd's own check at startup is enabled too, but it is not enough.
In a test with etcd 3.4.23, it let a member with a changed value start.

The supervisor does not use etcd's own periodic check. That check trusts the Raft leader, which may be the
damaged member, and its CORRUPT alarm stops all members. Here the majority decides, and only the damaged
member stops. See "Data corruption" in etcd's operations guide.
"""

import asyncio
import logging
import shutil
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from enum import Enum, auto
from typing import NoReturn

from edgekube.apiserver.store.etcd import members
from edgekube.lib.aio import race, wait_for_event
from edgekube.lib.errors import FatalError
from edgekube.lib.problems import Problem, Problems, expected_if
from edgekube.server.ha.etcd_process import EtcdExited, EtcdHung, EtcdOptions, run_once
from edgekube.server.ha.state import MemberState, Phase

log = logging.getLogger(__name__)

STABLE_RUN_SECONDS = 30.0
"""If etcd ran for at least this long before it exited, it is restarted without a delay."""
RESTART_SECONDS = 5.0
"""The delay before restarting an etcd that keeps exiting, for example because the disk is full.

It is longer than the leader lease, so that this server loses the leadership.
"""
WAL_BYTES = 64_000_000
"""The disk space that etcd preallocates for its write-ahead log at each start.

With less free space, etcd runs just long enough to renew a lease and then exits.
"""
COMPARISON_SECONDS = 300.0
"""The interval between two comparisons of the members' data."""
RECHECK_SECONDS = 0.2
"""The first delay before a comparison is repeated because it found a difference or was incomplete."""
VERIFICATION_SECONDS = 10.0
"""The time for which a starting server waits for the first comparison.

The wait is limited, because a server without a quorum must start too, so that it can report that problem.
"""
CONFIRMATIONS = 2
"""The number of failed starts or of failed comparisons in a row that proves damage."""
DISK_ERRORS = ("no space left on device", "read-only file system")
ENVIRONMENT_ERRORS = (
    "address already in use",
    "cannot assign requested address",
    *DISK_ERRORS,
    "permission denied",
    "too many open files",
    "out of memory",
    "cannot allocate memory",
    "flag provided but not defined",
    "file already locked",
    "cannot be downgraded",
    "setpriv:",
    "tls:",
    "x509:",
    ".crt",
    ".key",
)
"""Parts of etcd's error messages for the faults that a fresh copy of the data would not fix."""
DAMAGED = "StoreDamaged"
FAILING = "EtcdFailing"
DIVERGED = "EtcdDiverged"


class MemberDamaged(FatalError):
    """This member's data is damaged, and a majority of the members holds an intact copy."""

    def __init__(self, evidence: str) -> None:
        super().__init__(
            f"this server's etcd data is damaged ({evidence}). When the server starts again, it copies the "
            "data from the other servers"
        )


class Comparison(Enum):
    """The result of comparing one member's data with that of the other members."""

    INTACT = auto()
    """A majority has the same data as this member."""
    OUTVOTED = auto()
    """A majority agrees without this member, whose data differs or cannot be read."""
    DIVERGED = auto()
    """The members differ, and no majority agrees."""
    UNKNOWN = auto()
    """Too few members responded."""


def plan_comparison(own: int | None, others: Sequence[int | None]) -> Comparison:
    """Compare this member's checksum with those of all other members. None stands for no response."""
    votes = Counter(each for each in (own, *others) if each is not None)
    for checksum, count in votes.items():
        if 2 * count > 1 + len(others):
            return Comparison.INTACT if checksum == own else Comparison.OUTVOTED
    return Comparison.DIVERGED if len(votes) > 1 else Comparison.UNKNOWN


def suggests_damage(error: EtcdExited) -> bool:
    """Return whether etcd exited by itself for a reason that may lie in its data."""
    return (error.code or 0) > 0 and not any(text in str(error) for text in ENVIRONMENT_ERRORS)


class EtcdSupervisor:
    """Runs one etcd member, restarts it when it exits, and checks its data.

    Args:
        options: The member's settings.
        problems: Receives the faults that the supervisor cannot repair.
        membership: Returns the server's current membership state, which lists the other servers.
        restore_problem: Returns a problem with the given message, whose remedy restores a snapshot.
    """

    def __init__(
        self,
        options: EtcdOptions,
        problems: Problems,
        *,
        membership: Callable[[], MemberState],
        restore_problem: Callable[[str], Problem],
    ) -> None:
        self._options = options
        self._problems = problems
        self._membership = membership
        self._restore_problem = restore_problem
        self._verified = asyncio.Event()

    async def wait_verified(self) -> None:
        """Wait until a majority has confirmed this member's data, but at most VERIFICATION_SECONDS."""
        if self._membership().phase is Phase.MEMBER:
            await wait_for_event(self._verified, VERIFICATION_SECONDS)

    async def run(self) -> None:
        """Run etcd until the task is canceled. etcd has stopped when this method raises an error.

        Raises:
            MemberRemoved: This member was removed from the cluster.
            MemberDamaged: The caller must discard this member's data and join the cluster again.
        """
        now = asyncio.get_running_loop().time
        options = self._options
        failed_starts = 0
        while True:
            started_at = now()
            try:
                await race(run_once(options), self._keep_comparing())
            except EtcdHung as error:
                failed_starts = 0
                self._problems.report(Problem(reason=FAILING, message=str(error), variant="Hung"))
            except EtcdExited as error:
                is_full = shutil.disk_usage(options.directory.parent).free < WAL_BYTES
                failed_starts = 0 if now() - started_at > STABLE_RUN_SECONDS else failed_starts + 1
                log.warning("%s", error, extra=expected_if(failed_starts >= CONFIRMATIONS))
                if failed_starts >= CONFIRMATIONS:
                    comparison = await self._handle_failed_start(error, is_full=is_full)
                    # etcd's check also stops an intact member if another one is damaged. This member must
                    # then run, so that a majority can identify the damaged one.
                    options = replace(options, checks_corruption=comparison is not Comparison.DIVERGED)
                if failed_starts or is_full:
                    await asyncio.sleep(RESTART_SECONDS)

    async def _handle_failed_start(self, error: EtcdExited, *, is_full: bool) -> Comparison:
        """Report why etcd does not start, and return how the other members' data compares.

        Raises:
            MemberDamaged: The data appears to be the cause, and the other members can replace it.
        """
        if is_full or not suggests_damage(error):
            cause = f"The disk has less than {WAL_BYTES // 10**6} MB of free space. " if is_full else ""
            is_disk_fault = is_full or any(each in str(error) for each in DISK_ERRORS)
            self._problems.report(
                Problem(
                    reason=FAILING,
                    message=f"{cause}{error}",
                    variant="Disk" if is_disk_fault else "",
                    values={"path": str(self._options.directory.parent)},
                )
            )
            return Comparison.UNKNOWN
        comparison = plan_comparison(None, (await self._checksums())[1:])
        state = self._membership()
        # A member that has just joined has no data of its own, so joining once more would not help.
        if comparison is Comparison.OUTVOTED and state.phase is Phase.MEMBER:
            raise MemberDamaged(str(error)) from error
        message = f"The etcd data in {self._options.directory} appears to be damaged. {error}"
        if state.peers:
            self._problems.report(Problem(reason=DAMAGED, message=message, variant="Peers"))
        else:
            self._problems.report(await asyncio.to_thread(self._restore_problem, message))
        return comparison

    async def _keep_comparing(self) -> NoReturn:
        """Compare the members' data at the start and then periodically.

        Raises:
            MemberDamaged: A majority of the members holds other data than this one.
        """
        differences = 0
        delay = RECHECK_SECONDS
        while True:
            await asyncio.sleep(delay)
            own, *others = await self._checksums()
            comparison = Comparison.UNKNOWN if own is None else plan_comparison(own, others)
            if own is not None:
                self._problems.clear(FAILING)
                self._problems.clear(DAMAGED)
            if comparison is Comparison.INTACT:
                self._problems.clear(DIVERGED)
                self._verified.set()
                differences = 0
                delay = COMPARISON_SECONDS
            elif comparison is Comparison.UNKNOWN:
                delay = min(1.5 * delay, COMPARISON_SECONDS)
            elif (differences := differences + 1) < CONFIRMATIONS:
                delay = RECHECK_SECONDS
            elif comparison is Comparison.OUTVOTED:
                raise MemberDamaged("its checksum differs from that of the majority")
            else:
                self._problems.report(_diverged_problem())
                delay = min(2 * delay, COMPARISON_SECONDS)

    async def _checksums(self) -> list[int | None]:
        """Return the checksum of this member's data, followed by those of the other members."""
        addresses = (self._options.address, *self._membership().peers)
        return await members.data_hashes(
            [(each, self._options.port) for each in addresses], self._options.tls
        )


def _diverged_problem() -> Problem:
    return Problem(
        reason=DIVERGED,
        message="The etcd members hold different data, and no majority shows which one is damaged",
    )
