"""Tests that a crash of the agent leaks no real mounts."""

from pathlib import Path

import pytest

from edgekube.lib.filesystem.mounts import unmount
from tests.support.kubelet.crash import CrashInjector, sampled_crash_points
from tests.support.kubelet.crash_scenarios import run_with_crash
from tests.support.kubelet.crash_volumes import filled

pytestmark = [pytest.mark.looptime, pytest.mark.timeout(180)]


@pytest.mark.fuzz
@pytest.mark.root
async def test_agent_crash_at_any_file_system_write_leaks_no_volume_mounts(tmp_path, monkeypatch):
    for crash_point in sampled_crash_points(4):
        folder = tmp_path / str(crash_point)
        injector = CrashInjector(crash_point, after=False)
        folder.mkdir()
        try:
            with injector.instrument_files(folder, monkeypatch):
                crashed = await run_with_crash(filled, folder, injector, {}, tmpfs=True)
            assert mounts(folder) == []
        finally:
            for mount in mounts(folder):
                unmount(mount)
        if not crashed:
            break
    assert crash_point > 15


def mounts(folder):
    """Return the mount points below a directory."""
    points = (line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines())
    return [Path(point) for point in points if point.startswith(f"{folder}/")]
