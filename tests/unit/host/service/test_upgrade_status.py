"""Tests how the result of an upgrade is read."""

import msgspec
import pytest

from edgekube.host.service import upgrade_status
from edgekube.install.firmware import trial

ROLLED_BACK = (
    "state=rolled-back\nid=\nkind=package\nfrom=1.0-1\nto=1.1-1\nboot=abc\n"
    "reason=It did not start: port=80\nfuture=1\n"
)


def test_rollback_is_reported_until_another_version_is_installed(tmp_path):
    file = tmp_path / "status"
    build = tmp_path / "BUILD"
    file.write_text(ROLLED_BACK)
    build.write_text("1.0-1\n")
    assert upgrade_status.last_rollback(file, build=build).describe() == (
        "The upgrade from 1.0-1 to 1.1-1 was rolled back. It did not start: port=80"
    )
    build.write_text("1.2-1\n")
    assert upgrade_status.last_rollback(file, build=build) is None


@pytest.mark.parametrize(
    "content", [b"", b"\xff\0" * 5000, b"state=rolled-back\n"], ids=["empty", "noise", "short"]
)
def test_damaged_status_file_is_ignored(tmp_path, content):
    (tmp_path / "status").write_bytes(content)
    assert upgrade_status.load(tmp_path / "status") is None


@pytest.mark.parametrize(
    ("state", "reason", "count"), [("bad", "no network", 1), ("bad", "cancelled", 0), ("pending", "", 0)]
)
def test_failed_trial_boot_is_a_warning_whose_remedy_removes_its_record(tmp_path, state, reason, count):
    file = trial._state_file(tmp_path / "boot/firmware")
    file.parent.mkdir(parents=True)
    file.write_bytes(msgspec.json.encode(trial.Trial(slot="slot-a", state=state, reason=reason)))
    found = list(upgrade_status.find_rollbacks(tmp_path))
    assert [(each.severity, each.fails_gate) for each in found] == [("Critical", False)] * count
    assert all(f" /{file.relative_to(tmp_path)}" in each.command for each in found)
