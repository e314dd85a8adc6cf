"""Cuts the power at every step while a node saves the result of its join, on a real ext4 file system."""

import contextlib
import itertools
import os
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from edgekube.agent.joining.identity import Applicant, read_credential
from edgekube.config import membership
from edgekube.config.joining.messages import JoinAnswer
from edgekube.config.paths import AgentPaths
from edgekube.host.board.system_files import SystemFiles
from edgekube.lab.disk import Disk
from edgekube.lib import pki
from tests.support.joining import FACTS

pytestmark = pytest.mark.root

CERTIFICATE = pki.new_authority("test", datetime.now(UTC)).certificate.decode()
ANSWER = JoinAnswer("barn", 2 * CERTIFICATE, CERTIFICATE, FACTS, (CERTIFICATE,))


class PowerCut(BaseException):
    """Ends the join after its disk was shut down."""


@dataclass
class FailingSync:
    """A replacement for `os.fsync` that cuts the power instead of making call number `cut_at`."""

    disk: Disk
    cut_at: int
    count: int = 0

    def __call__(self, descriptor):
        self.count += 1
        if self.count == self.cut_at:
            self.disk.shut_down()
            raise PowerCut
        os.fdatasync(descriptor)


def save(applicant):
    applicant.save(ANSWER, server="https://10.0.0.1:6443")


def test_interrupted_join_is_completed_with_the_same_key_and_still_detects_a_copied_card(
    simulated_disk, tmp_path, monkeypatch
):
    (tmp_path / "proc/device-tree").mkdir(parents=True)
    (tmp_path / "proc/device-tree/serial-number").write_text("abc\0")
    files = SystemFiles(tmp_path)
    for cut_at in itertools.count(1):
        paths = AgentPaths(simulated_disk.folder / f"agent{cut_at}")
        first = Applicant.load(paths, "barn", files=files)
        sync = FailingSync(simulated_disk, cut_at)
        with monkeypatch.context() as patch, contextlib.suppress(PowerCut, OSError):
            patch.setattr(os, "fsync", sync)
            save(first)
        if sync.count < cut_at:
            break
        simulated_disk.mount()
        second = Applicant.load(paths, "barn", files=files)
        if not second.is_member:
            save(second)
        assert membership.load(paths.membership).node_name == "barn"
        assert [read_credential(file) for file in paths.key.parent.glob("*.key")] == [first.key]
        assert not membership.is_copied(paths, "abc")
        assert membership.is_copied(paths, "def")
    assert cut_at > 10
