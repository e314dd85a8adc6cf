"""Writes the rows of an app, and records what was acknowledged and which losses the owner has accepted."""

import asyncio
import math
import os
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key
from edgekube.lib.filesystem.files import closing_descriptor, opened_folder
from tests.support.simulation.determinism import now
from tests.support.simulation.volumes.host import FROZEN_SINCE

ROWS = "rows"
"""The only file in a volume. Each line has the number of one row."""
WRITE_SECONDS = 3


@dataclass(kw_only=True)
class Decision:
    """A request of the owner, or a failover that the server has announced. Either may discard rows."""

    action: str
    at: float
    ended_at: float = math.inf
    message: str = ""
    is_automatic: bool = False
    was_warned: bool = False
    """Whether the command has warned that the volumes of the pod return to different moments."""
    rows: frozenset[int] | None = None
    """The rows that the owner expects afterward, if the action determines them."""
    selected: frozenset[int] = frozenset()
    """The rows that are certain to be in the data that the owner has selected."""


class Opening(NamedTuple):
    """The state of a volume when a container started, and the decisions that can explain it."""

    claim: "Claim"
    found: frozenset[int]
    lost: frozenset[int]
    decisions: list[Decision]


def parse_rows(content):
    return frozenset(map(int, content.split()))


def read_rows(directory):
    file = Path(directory, ROWS)
    return parse_rows(file.read_bytes() if file.exists() else b"")


@dataclass(eq=False)
class Claim:
    """One claim of an app.

    Attributes:
        rows: The rows that the last container has found or written.
        kept: All rows that were ever written, except those on a disk that a fault has destroyed.
    """

    name: str
    server: object
    rows: set[int] = field(default_factory=set)
    kept: set[int] = field(default_factory=set)
    decisions: list[Decision] = field(default_factory=list)

    @property
    def key(self):
        return Key("default", self.name)

    @property
    def volume(self):
        claim = self.server.informers.of(core.PERSISTENT_VOLUME_CLAIMS).get(self.key)
        return claim and self.server.informers.of(LOCAL_VOLUMES).get(Key("", claim.spec.volume_name))

    @property
    def summary(self):
        return self.server.volumes.summaries.get(self.key)

    def stored_on(self, node):
        """Return the rows in each directory or disk image of this claim on a node's disk, by its path."""
        found = {}
        for parent, _, names in os.walk(node.storage):
            for name in names if f"_default_{self.name}" in parent else ():
                if name == ROWS:
                    found[parent] = read_rows(parent)
                elif name.endswith("image") or parent.endswith(("/copies", "/set-aside")):
                    root = node.disk_images / (Path(parent, name).read_text() or "damaged")
                    copies = (read_rows(each) for each, _, files in os.walk(root) if ROWS in files)
                    found[f"{parent}/{name}"] = frozenset().union(*copies)
        return {path: rows for path, rows in found.items() if rows}

    def open(self, directory):
        found = read_rows(directory)
        opening = Opening(self, found, frozenset(self.rows - found), self.decisions)
        self.rows = set(found)
        self.decisions = [each for each in self.decisions if each.ended_at > now()]
        return opening

    def forget_decisions(self, run):
        """Drop the finished decisions whose result a run uses. They must not excuse a later loss."""
        self.decisions = [
            each for each in self.decisions if each.ended_at > now() or each.at > run.started_at
        ]


class Ledger:
    """The data of one app. Each row is written to all of its volumes at one moment."""

    def __init__(self, spec, server):
        self.claims = [Claim(name, server) for name in spec.claims]
        self.times = []
        """The time of each row."""
        self.openings = {}
        self._storage = spec.storage

    @contextmanager
    def writing(self, node, run, *, mounts):
        """Write rows during a block. Like a bind mount, an open directory follows a rename."""
        sources = {each.target: Path(each.source) for each in mounts}
        folders = {claim: sources[f"/{claim.name}"] for claim in self.claims}
        self.openings[run] = [claim.open(folder) for claim, folder in folders.items()]
        with ExitStack() as stack:
            if folders:
                opened = {claim: stack.enter_context(opened_folder(each)) for claim, each in folders.items()}
                stack.callback(asyncio.create_task(self._keep_writing(node, run, folders=opened)).cancel)
            yield

    async def _keep_writing(self, node, run, *, folders):
        period = self._storage.idle_seconds
        while not node.faults["power"]:
            is_idle = period and now() // period % 2
            if run.is_serving and not is_idle and run.pod_uid not in FROZEN_SINCE:
                self._write(folders)
                for claim in folders:
                    claim.forget_decisions(run)
            await asyncio.sleep(WRITE_SECONDS)

    def _write(self, folders):
        number = len(self.times)
        self.times.append(now())
        for claim, folder in folders.items():
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
            with closing_descriptor(os.open(ROWS, flags, dir_fd=folder)) as file:
                os.write(file, b"%d\n" % number)
                os.fsync(file)
            claim.rows.add(number)
            claim.kept.add(number)

    def span(self, numbers):
        """Return the seconds between the first and the last of some rows."""
        return self.times[max(numbers)] - self.times[min(numbers)] if numbers else 0

    def lag(self, claim, copies):
        """Return the age of the oldest row that even the best of some copies lacks."""
        missing = (claim.rows - each for each in (frozenset(), *copies))
        return min(now() - self.times[min(each)] if each else 0 for each in missing)
