"""Tests the report of security updates with the real apt and a local repository in a temporary root."""

import asyncio
import hashlib
import json
import os
import shutil
import subprocess
from unittest.mock import AsyncMock

import pytest

from edgekube.agent.app import os_updates
from edgekube.host.board.system_files import SystemFiles

needs_apt = pytest.mark.skipif(not shutil.which("apt"), reason="apt is not installed")
STATUS = "/var/lib/dpkg/status"


def write(files, name, text=""):
    files.path(name).parent.mkdir(parents=True, exist_ok=True)
    files.path("/new").write_text(text)
    files.path("/new").replace(files.path(name))


def stanzas(versions, extra):
    return "".join(
        f"Package: {name}\nVersion: {version}\nArchitecture: all\n{extra}\n\n"
        for name, version in versions.items()
    )


def install(files, **versions):
    write(files, STATUS, stanzas(versions, "Status: install ok installed"))


def publish(files, suites):
    """Create a repository with the given package versions for each suite, and run `apt-get update`."""
    for suite, versions in suites.items():
        index = stanzas(versions, "Filename: a.deb\nSize: 1")
        write(files, f"/repo/dists/{suite}/main/binary-all/Packages", index)
        release = (
            f"Suite: {suite}\nDate: Sun, 09 Sep 2001 01:46:40 UTC\nSHA256:\n"
            f" {hashlib.sha256(index.encode()).hexdigest()} {len(index)} main/binary-all/Packages\n"
        )
        write(files, f"/repo/dists/{suite}/Release", release)
    sources = (f"deb [trusted=yes arch=all] file:{files.root}/repo {suite} main\n" for suite in suites)
    write(files, "/etc/apt/sources.list", "".join(sources))
    write(files, "/apt.conf", f'Dir "{files.root}"; APT::Sandbox::User "root";\n')
    for folder in ("/var/lib/apt/lists/partial", "/var/cache/apt"):
        files.path(folder).mkdir(parents=True, exist_ok=True)
    subprocess.run(
        ["apt-get", "update"], env={**os.environ, "APT_CONFIG": f"{files.root}/apt.conf"}, check=True
    )


@pytest.fixture
def files(tmp_path):
    files = SystemFiles(tmp_path)
    write(files, "/proc/1/comm", "systemd\n")
    install(files, fixed="1", superseded="1", ordinary="2")
    return files


async def count(files):
    return await os_updates.count_updates(files, os_updates.read_package_state(files))


@needs_apt
async def test_count_follows_the_installed_packages_and_runs_apt_once_for_each_change(files, monkeypatch):
    security = {"fixed": "2", "superseded": "2", "ordinary": "1", "absent": "2"}
    publish(files, {"stable": {"superseded": "3", "ordinary": "3"}, "stable-security": security})
    run_program = AsyncMock(wraps=os_updates.run_program)
    monkeypatch.setattr(os_updates, "run_program", run_program)
    monkeypatch.setattr(os_updates, "POLL_SECONDS", 0)
    reports = []

    def annotate(_name, value):
        reports.append(json.loads(value))
        if len(reports) == 2:
            install(files, fixed="2", superseded="2", ordinary="2")
        if len(reports) == 4:
            raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        await os_updates.keep_annotating(files, annotate, wait_for_apps=AsyncMock())
    assert reports == [{"count": each, "listsTime": 10**9, "rebootRequired": False} for each in (2, 2, 0, 0)]
    assert run_program.call_count == 2


@needs_apt
async def test_count_is_unknown_without_usable_security_lists(files):
    assert await count(files) is None
    publish(files, {"stable": {"fixed": "2"}})
    assert await count(files) is None
    publish(files, {"stable-security": {"fixed": "2"}})
    assert await count(files) == 1
    files.glob("/var/lib/apt/lists/*Packages*")[0].write_text("Damaged: yes\n")
    assert await count(files) is None


async def test_node_without_its_own_operating_system_reports_nothing(files):
    write(files, "/proc/1/comm", "sleep\n")
    await os_updates.keep_annotating(files, pytest.fail, wait_for_apps=AsyncMock())


@pytest.mark.parametrize(
    ("running", "installed", "expected"),
    [
        ("6.1.0-9-arm64", "6.1.0-18-arm64", True),
        ("6.1.0-18-arm64", "6.1.0-9-arm64", False),
        ("6.1.0-9-arm64", "6.1.0-18-rt-arm64", False),
        ("6.12.48+deb13-arm64", "6.12.48+deb13+1-arm64", True),
        ("6.1.0-rpi7-rpi-v8", "6.6.51+rpt-rpi-v8", True),
        ("6.6.51+rpt-rpi-v8", "6.6.62+rpt-rpi-2712", False),
    ],
)
def test_reboot_is_needed_for_a_newer_kernel_of_the_same_flavor_or_on_request(
    files, running, installed, expected
):
    write(files, "/proc/sys/kernel/osrelease", running)
    for release in (running, installed):
        write(files, f"/boot/vmlinuz-{release}")
    assert os_updates.needs_reboot(files) is expected
    write(files, "/run/reboot-required")
    assert os_updates.needs_reboot(files)
