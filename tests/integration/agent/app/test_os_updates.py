"""Tests the report of security updates with the real apt and a local repository in a temporary root."""

import asyncio
import hashlib
import json
import os
import shutil
import subprocess
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.app import os_updates
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.budgets import FLASH_BUDGET
from edgekube.api.edge.host_changes import ANNOTATION, Change, Request
from edgekube.api.types import core_v1, meta_v1
from edgekube.cli.machine import os_updates as selection
from edgekube.host.board.system_files import SystemFiles
from edgekube.host.service import os_updates as packages

needs_apt = pytest.mark.skipif(not shutil.which("apt"), reason="apt is not installed")
ORIGINS = {"raspbian": "Raspbian", "pi": "Raspberry Pi Foundation"}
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
            f"Origin: {ORIGINS.get(suite, 'Debian')}\n"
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


async def pending(files):
    return await packages.find_pending(files, packages.read_package_state(files))


@needs_apt
async def test_count_follows_the_installed_packages_and_runs_apt_once_for_each_change(files, monkeypatch):
    security = {"fixed": "2", "superseded": "2", "ordinary": "1", "absent": "2"}
    publish(files, {"stable": {"superseded": "3", "ordinary": "3"}, "stable-security": security})
    find_pending = AsyncMock(wraps=packages.find_pending)
    monkeypatch.setattr(packages, "find_pending", find_pending)
    monkeypatch.setattr(os_updates, "POLL_SECONDS", 0)
    reports = []

    def annotate(_name, value):
        reports.append(json.loads(value))
        if len(reports) == 2:
            install(files, fixed="2", superseded="2", ordinary="2")
        if len(reports) == 4:
            raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        await os_updates.keep_annotating(
            files, annotate, wait_for_apps=AsyncMock(), may_refresh=lambda: False
        )
    assert reports == [{"count": each, "listsTime": 10**9, "rebootRequired": False} for each in (2, 2, 0, 0)]
    assert find_pending.call_count == 2


@needs_apt
async def test_count_is_unknown_without_usable_security_lists(files):
    publish(files, {"stable": {"fixed": "2"}, "pi": {"fixed": "1"}})
    with pytest.raises(packages.AptError, match="no source"):
        await pending(files)
    publish(files, {"stable-security": {"fixed": "2"}})
    assert await pending(files) == (("fixed",), ())
    files.glob("/var/lib/apt/lists/*Packages*")[0].write_text("Damaged: yes\n")
    with pytest.raises(packages.AptError, match="exited with code"):
        await pending(files)


@needs_apt
@pytest.mark.parametrize("base", ["stable-security", "raspbian"])
async def test_kernel_of_a_raspberry_pi_and_held_packages_are_counted_but_not_selected(files, capsys, base):
    kernel = "linux-image-rpi-v8"
    held = stanzas({"held": "1"}, "Status: hold ok installed")
    write(
        files, STATUS, held + stanzas({"g++": "1", "libc6": "1", kernel: "1"}, "Status: install ok installed")
    )
    publish(files, {base: {"g++": "2", "held": "2"}, "pi": {"libc6": "2", kernel: "2"}})
    assert await pending(files) == (("g++", "libc6"), ("held", kernel))
    with pytest.raises(packages.AptError, match="2 packages were skipped"):
        await selection.verify(files)

    async def selected():
        await selection.configure(files)
        return [line.split('"')[1] for line in capsys.readouterr().out.splitlines() if "Whitelist" in line]

    assert await selected() == ["g[+][+]$", "libc6$"]
    install(files, **{kernel: "1"})
    await selection.verify(files)
    assert await selected() == ["$"]


@pytest.mark.parametrize(
    ("kind", "annotations", "downloads"),
    [("updates", {}, 1), ("settings", {}, 0), ("updates", {FLASH_BUDGET: "1G"}, 0)],
)
async def test_lists_are_refreshed_only_for_a_patched_node_without_a_budget(
    files, monkeypatch, kind, annotations, downloads
):
    request = {ANNOTATION: Request(changes=(Change(id="1", kind=kind),)).encode()}
    carrier = meta_v1.ObjectMeta(name="carrier", namespace="kube-system", annotations=request)
    cache = ClusterCache()
    cache.pods.replace([core_v1.Pod(metadata=carrier, spec=core_v1.PodSpec(containers=()))])
    cache.nodes.replace([core_v1.Node(metadata=meta_v1.ObjectMeta(name="pi", annotations=annotations))])
    monkeypatch.setattr(packages, "run_apt", AsyncMock(side_effect=packages.AptError("no network")))
    monkeypatch.setattr(os_updates, "POLL_SECONDS", 0)
    with pytest.raises(asyncio.CancelledError):
        await os_updates.keep_annotating(
            files,
            Mock(side_effect=[None, None, asyncio.CancelledError]),
            wait_for_apps=AsyncMock(),
            may_refresh=lambda: os_updates.may_refresh_lists(cache, "pi"),
        )
    assert packages.run_apt.call_count == downloads


@pytest.mark.root
def test_apt_gets_the_proxy_of_the_services_also_for_plain_http(tmp_path):
    (tmp_path / "edgekube").write_text("HTTPS_PROXY='shop:pa$$@proxy:3128'\nno_proxy=nas\n")
    script = f'mount --bind {tmp_path} /etc/default && "$@" printenv http_proxy no_proxy'
    output = subprocess.check_output(["unshare", "--mount", "sh", "-c", script, "sh", *os_updates.WITH_PROXY])
    assert output.split() == [b"http://shop:pa$$@proxy:3128", b"localhost,127.0.0.1,nas"]


async def test_node_without_its_own_operating_system_reports_nothing(files):
    write(files, "/proc/1/comm", "sleep\n")
    await os_updates.keep_annotating(files, pytest.fail, wait_for_apps=AsyncMock(), may_refresh=pytest.fail)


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
    assert packages.needs_reboot(files) is expected
    write(files, "/run/reboot-required")
    assert packages.needs_reboot(files)
