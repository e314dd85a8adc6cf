"""Tests which file systems count as full."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from edgekube.host.service.full_disks import find_endangered_audit_log, find_full_disks


@pytest.mark.parametrize(
    ("size_mib", "free_mib", "inodes", "is_full"),
    [
        (32000, 10, 999, True),
        (32000, 900, 999, False),
        (40, 30, 999, False),
        (40, 1, 999, True),
        (40, 30, 0, True),
    ],
)
def test_each_full_file_system_is_reported_once(tmp_path, monkeypatch, size_mib, free_mib, inodes, is_full):
    disk = SimpleNamespace(
        f_frsize=1 << 20, f_blocks=size_mib, f_bavail=free_mib, f_files=9999, f_favail=inodes
    )
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    others = (tmp_path / "logs", None, Path("/proc/missing/audit.log"))
    for skip_data, paths in ((False, [str(tmp_path), "/proc"]), (True, ["/proc"])):
        found = find_full_disks(tmp_path, others, skip_data=skip_data)
        assert [each.values["path"] for each in found] == (paths if is_full else [])


@pytest.mark.parametrize(("size_mib", "is_at_risk"), [(50, True), (32000, False)])
def test_audit_log_on_another_small_file_system_is_reported(tmp_path, monkeypatch, size_mib, is_at_risk):
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_frsize=1 << 20, f_blocks=size_mib))
    found = find_endangered_audit_log(Path("/proc/missing/audit.log"), tmp_path)
    assert [each.reason for each in found] == ["AuditLogAtRisk"] * is_at_risk
    assert not list(find_endangered_audit_log(tmp_path / "logs/audit.log", tmp_path))
