"""Tests how the result of an upgrade is read."""

import pytest

from edgekube.host.service import upgrade_status

ROLLED_BACK = (
    "state=rolled-back\nfrom=1.0-1\nto=1.1-1\nboot=abc\nreason=It did not start: port=80\nfuture=1\n"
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
