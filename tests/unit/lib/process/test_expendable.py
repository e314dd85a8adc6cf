"""Tests which processes are killed when memory is low, with a simulated /proc."""

import os
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.app.stream_process import run_with_streams
from edgekube.agent.kubelet.local_volumes import archives, sandbox
from edgekube.agent.kubelet.local_volumes.disk_images import btrfs
from edgekube.host.runtime.registry import deltas
from edgekube.lib.oci import saved_images
from edgekube.lib.process import expendable
from edgekube.lib.process.expendable import BACKGROUND, SERVICE, URGENT, kill_expendable
from edgekube.lib.process.helper_users import BACKUP_USER, HelperUser
from edgekube.lib.process.programs import run_program
from edgekube.server.alerts.delivery import Delivery
from edgekube.server.backups.programs import background_command, go_environment
from edgekube.server.images import process as registry


@pytest.fixture
def killed(tmp_path, monkeypatch):
    """Simulate the server 1 with the programs 20 and 30. The process IDs have wrapped, so 20 is newer."""
    for name, parent, started_at in (("self", 0, 0), ("1", 0, 0), ("20", 1, 100), ("30", 1, 99)):
        folder = tmp_path / name
        (folder / "ns").mkdir(parents=True)
        (folder / "ns/pid").symlink_to(tmp_path)
        (folder / "root").symlink_to(tmp_path)
        (folder / "cgroup").write_text("0::/server\n")
        (folder / "oom_score_adj").write_text("1000\n" if parent else "-900\n")
        (folder / "environ").write_text("PATH=/bin\0EDGEKUBE_EXPENDABLE=background\0")
        (folder / "stat").write_text(f"{name} (a) b) S {parent} {'0 ' * 17}{started_at} 0")
    (tmp_path / "40").mkdir()  # This process has just exited.
    pids = []
    monkeypatch.setattr(os, "kill", lambda pid, _signal: pids.append(pid))
    return pids


@pytest.mark.parametrize(("limit", "expected"), [(1, [20]), (None, [20, 30])])
def test_newest_program_is_killed_first(tmp_path, killed, limit, expected):
    assert kill_expendable(tmp_path, tmp_path / "helpers", limit=limit) == len(expected)
    assert killed == expected


def test_urgent_program_is_killed_after_an_older_background_program(tmp_path, killed):
    (tmp_path / "20/environ").write_text("EDGEKUBE_EXPENDABLE=urgent\0")
    kill_expendable(tmp_path, tmp_path / "helpers", limit=None)
    assert killed == [30, 20]


@pytest.mark.attack("user", "keeps pulling an image that never fits, to kill another namespace's backup")
def test_background_program_gives_way_only_once_a_day(tmp_path, killed, monkeypatch):
    (tmp_path / "20/environ").write_text("EDGEKUBE_EXPENDABLE=urgent\0")
    (tmp_path / "helpers").mkdir()
    for now in (100, 110, 200, 500, 80_000, 90_000):
        monkeypatch.setattr(expendable, "time", Mock(monotonic=Mock(return_value=now)))
        kill_expendable(tmp_path, tmp_path / "helpers", limit=1)
    assert killed == [30, 30, 20, 20, 20, 30]


def test_service_is_killed_only_if_no_job_runs(tmp_path, killed):
    (tmp_path / "20/environ").write_text("EDGEKUBE_EXPENDABLE=service\0")
    kill_expendable(tmp_path, tmp_path / "helpers", limit=None)
    assert killed == [30]
    (tmp_path / "30/environ").unlink()
    kill_expendable(tmp_path, tmp_path / "helpers", limit=None)
    assert killed == [30, 20]


@pytest.mark.parametrize("difference", ["20/environ", "20/oom_score_adj", "20/cgroup", "20/ns/pid", "1/root"])
def test_processes_of_pods_and_sessions_are_spared(tmp_path, killed, difference):
    (tmp_path / difference).unlink()
    (tmp_path / difference).write_text("other")
    kill_expendable(tmp_path, tmp_path / "helpers", limit=None)
    assert 20 not in killed


def test_programs_that_another_user_has_started_are_spared(tmp_path, killed, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    kill_expendable(tmp_path, tmp_path / "helpers", limit=None)
    assert not killed


class Started(BaseException):
    """Ends a job as soon as its program is expendable."""


JOBS = {
    "btrfs": lambda path, _: btrfs.BtrfsImages(path).send(path, None, write=AsyncMock()),
    "urgent/btrfs": lambda path, _: btrfs.BtrfsImages(path).send(path, None, write=Mock(), is_urgent=True),
    "cp": lambda path, _: btrfs.BtrfsImages(path).fill(path, path / "new"),
    "tar": lambda path, _: archives._run_tar(path, AsyncMock(), extracts=True),
    "xdelta3": lambda _, file: deltas.apply_delta(file, file, output=file, max_bytes=1),
    "docker-registry": lambda *_: registry.RegistryProcess._serve(Mock(), Mock()),
    "rclone": lambda *_: run_program(*background_command("rclone", BACKUP_USER, is_service=True)),
    "restic": lambda *_: run_program(*background_command("restic", BACKUP_USER), env=go_environment()),
    "apprise": lambda *_: Delivery().resolve("json://localhost"),
    "zstd": lambda path, _: saved_images.read_images(path / "image"),
    "metrics": lambda _, file: run_with_streams("metrics", clients=file, node="pi", handler=Mock()),
}


@pytest.mark.parametrize("program", JOBS)
async def test_helper_program_is_expendable(program, tmp_path, monkeypatch):
    def start(*command, **_options):
        line = " ".join(map(str, command))
        launcher = BACKGROUND if program in {"btrfs", "restic"} else URGENT
        if program in {"docker-registry", "rclone", "apprise", "metrics"}:
            launcher = SERVICE
        before, found, after = line.partition(" ".join(launcher))
        assert found
        assert program.removeprefix("urgent/") in map(os.path.basename, after.split())
        assert "--reuid" not in before, "only root can join the cgroup"
        raise Started

    monkeypatch.setattr("asyncio.create_subprocess_exec", AsyncMock(side_effect=start))
    monkeypatch.setattr("subprocess.run", lambda command, **options: start(*command, **options))
    monkeypatch.setattr("subprocess.Popen", lambda command, **options: start(*command, **options))
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setattr(HelperUser, "is_available", True)
    monkeypatch.setattr(expendable, "FOLDER", tmp_path)
    monkeypatch.setattr(sandbox, "open_sandbox", Mock())
    (tmp_path / "image").write_bytes(b"\x28\xb5\x2f\xfd")
    with (tmp_path / "file").open("wb") as file, pytest.raises(Started):
        await JOBS[program](tmp_path, file)
