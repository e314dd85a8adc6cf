"""Test the rule for each private file that the package's docstring lists, without podman.

The wrapper scripts and the seccomp profile are tested with real podman, and so is the fallback of deltas.
"""

import asyncio
import json
import os
import re
import shutil
import socket
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

import edgekube
from edgekube.host.runtime.base import ProcessUser, RuntimeUnavailable
from edgekube.host.runtime.podman.containers import PodmanContainers
from edgekube.host.runtime.podman.exec.oci_exec import OciExecutor
from edgekube.host.runtime.podman.images.manager import PodmanImages
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.private_files import image_store, seccomp
from edgekube.host.runtime.podman.private_files.bundles import read_process, read_user
from edgekube.host.runtime.podman.private_files.conmon import has_lost_conmon, send_control_message
from edgekube.host.runtime.podman.private_files.event_log import EventLog
from edgekube.host.runtime.podman.private_files.handlers import RuntimeHandlers
from edgekube.host.runtime.podman.private_files.image_store import ImageStore
from edgekube.host.runtime.podman.private_files.index import Selection, UnknownFormat
from edgekube.host.runtime.podman.private_files.keeper import ImageKeeper
from edgekube.host.runtime.podman.private_files.oci_runtime import StartRecords
from edgekube.host.runtime.podman.private_files.paths import StoragePaths, remove_shared_caches
from edgekube.lib.problems import Problems

LAYER = "a" * 64
PROCESS = {"user": {"uid": 7, "gid": 8}, "env": [], "capabilities": {"bounding": ["CAP_KILL"]}}


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))


def test_no_other_package_names_a_private_file():
    names = re.compile(
        rb'overlay-(containers|images|layers|true)|["/]userdata|StaticDir|events\.log"|tar-split'
    )
    modules = Path(edgekube.__file__).parent.rglob("*.py")
    assert {path.parent.name for path in modules if names.search(path.read_bytes())} == {"private_files"}


# Security corrections.


@pytest.mark.parametrize("name", ["ambient", "inheritable", "Ambient"])
def test_exec_gets_only_the_capability_sets_of_kubernetes(tmp_path, name):
    process = PROCESS | {"capabilities": {"bounding": ["CAP_KILL"], name: ["CAP_KILL"]}}
    write(tmp_path / "overlay-containers/c/userdata/config.json", {"process": process})
    sets = read_process(tmp_path, "c")["capabilities"]
    assert sets == {"bounding": ["CAP_KILL"], "effective": [], "permitted": []}


@pytest.mark.parametrize("field", ["process", "user", "uid", "capabilities", "{"])
async def test_unknown_configuration_prevents_exec_and_omits_the_user(tmp_path, field):
    file = tmp_path / "overlay-containers/c/userdata/config.json"
    write(file, {"process": PROCESS})
    assert read_user(tmp_path, "c") == ProcessUser(7, 8, ())
    write(file, file.read_text().replace(field, "renamed"))
    assert read_user(tmp_path, "c") is None
    with pytest.raises(RuntimeUnavailable, match="unknown format"):
        await OciExecutor(RuntimeHandlers("true", {}, run=tmp_path), tmp_path).exec_sync("c", ["id"])


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"defaultAction": "SCMP_ACT_ALLOW"},
        {"syscalls": [{"name": "mount"}]},
        {"syscalls": [{"names": "mount"}]},
    ],
)
def test_only_a_known_seccomp_profile_is_restricted_and_used(tmp_path, monkeypatch, change):
    write(
        tmp_path / "podman", {"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [{"names": ["mount"]}]} | change
    )
    monkeypatch.setattr(seccomp, "PODMAN_PROFILE", tmp_path / "podman")
    seccomp.write_default_profile(tmp_path / "restricted")
    assert (tmp_path / "restricted").exists() == (not change)


# Repairs.


@pytest.fixture
def paths(tmp_path, monkeypatch):
    """Return a storage in which podman has just pulled an image with one layer."""
    monkeypatch.setattr(image_store, "sync_file_system", lambda _: None)
    paths = StoragePaths(tmp_path / "root", tmp_path / "data")
    ImageStore(paths).prepare()
    write(paths.layers / LAYER / "diff/file", "content")
    write(paths.layers / LAYER / "link", "SHORT")
    write(paths.layer_index, [{"id": LAYER, "diff-digest": "sha256:a"}])
    write(paths.image_index, [{"id": "image", "layer": LAYER, "big-data-names": ["manifest"]}])
    return paths


def contents(paths):
    return {path: path.read_bytes() for path in paths.root.parent.rglob("*") if path.is_file()}


def reboot(paths):
    shutil.rmtree(paths.root)
    ImageStore(paths).prepare()


def keeper_of(paths, problems):
    return ImageKeeper(paths, problems=problems, remove_container=AsyncMock(), on_discarded=AsyncMock())


def convert_layers(paths):
    (paths.layers / LAYER / "diff").rename(paths.layers / LAYER / "files")
    write(paths.layers / ("b" * 64) / "files/file", "content")


INDEX_CHANGES = {
    "layer field": lambda paths: write(paths.layer_index, [{"id": LAYER, "diff-id": "sha256:a"}]),
    "image field": lambda paths: write(paths.image_index, [{"id": "image", "top-layer": LAYER}]),
    "structure": lambda paths: write(paths.image_index, {}),
    "moved index": lambda paths: paths.image_index.unlink(),
    "second index": lambda paths: write(paths.image_index.with_suffix(".db"), "SQLite"),
    "lock": lambda paths: write(paths.layer_index.with_suffix(".lock"), "2"),
    "replaced link": lambda paths: (paths.root / "overlay").unlink(),
}
CHANGES = INDEX_CHANGES | {
    "containers": lambda paths: write(paths.bundles / "containers.json", [{"id": "c", "image-id": "image"}]),
    "layer": convert_layers,
}


@pytest.mark.parametrize("damage", [shutil.rmtree, lambda diff: diff.rename(diff.with_name("dhff"))])
def test_damaged_layer_in_a_known_format_is_removed(paths, damage):
    store = ImageStore(paths)
    store.save()
    damage(paths.layers / LAYER / "diff")
    assert store.discard(store.check_metadata(store.catalog())) == ["image"]
    assert not (paths.layers / LAYER).exists()


@pytest.mark.parametrize("change", CHANGES)
def test_storage_in_an_unknown_format_is_not_changed(paths, change):
    store = ImageStore(paths)
    store.save()
    CHANGES[change](paths)
    before = contents(paths)
    for step in (store.users, store.discard):
        with pytest.raises(UnknownFormat):
            step(Selection(layers=frozenset({LAYER})))
    for step in (store.save, store.discard_unused_layers) if change in INDEX_CHANGES else ():
        with pytest.raises(UnknownFormat):
            step()
    assert contents(paths) == before
    reboot(paths)
    assert store.layers_of("image") == [LAYER]


def test_layer_is_saved_only_if_its_list_of_parents_is_recognized(paths):
    store = ImageStore(paths)
    write(paths.layers / LAYER / "lower", "../b/diff")
    with pytest.raises(UnknownFormat, match="lower"):
        store.save()
    write(paths.layers / LAYER / "lower", "l/B2:l/C3")
    store.save()
    assert list(store.catalog().layers) == [LAYER]


def test_boot_removes_only_the_unsaved_layers_that_it_recognizes(paths):
    unknown = [paths.layers / ("b" * 64) / "layer.erofs", paths.layers / "objects/diff"]
    for file in unknown:
        write(file, "content")
    reboot(paths)
    assert not (paths.layers / LAYER).exists()
    assert all(file.exists() for file in unknown)


async def test_unknown_index_is_reported_with_its_remedy(paths, monkeypatch):
    monkeypatch.setattr(f"{ImageKeeper.__module__}.PORTIONS", 0)
    INDEX_CHANGES["structure"](paths)
    problems = Problems()
    task = asyncio.create_task(keeper_of(paths, problems).run(asyncio.Event().wait))
    await problems.changed.until(lambda: bool(problems.current))
    task.cancel()
    await asyncio.wait([task])
    assert problems.current[0].message.endswith("images.json has an unknown format")
    assert "podman" in problems.current[0].remedy


@pytest.mark.parametrize(("recorded", "code"), [("5", "5"), ("code=5", "137")])
def test_exit_code_is_restored_without_replacing_a_file_of_conmon(tmp_path, recorded, code):
    write(tmp_path / "tmp/persist/lost/exit", recorded)
    write(tmp_path / "tmp/exits/other", "code=1")
    for container in ("lost", "other"):
        StartRecords(tmp_path).record_exit(container, 137)
    assert [(tmp_path / "tmp/exits" / name).read_text() for name in ("lost", "other")] == [code, "code=1"]


def test_only_a_fifo_is_used_to_control_conmon(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    details = {"StaticDir": str(tmp_path)}
    control = tmp_path / "ctl"
    os.mkfifo(control)
    with control.open("r+b", buffering=0) as reader:
        assert not has_lost_conmon(details)
        send_control_message(details, b"x")
        assert reader.read(1) == b"x"
    assert has_lost_conmon(details)
    control.unlink()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("ctl")
        assert not has_lost_conmon(details)
        with pytest.raises(OSError, match="unknown format"):
            send_control_message(details, b"x")


@pytest.mark.parametrize(("other", "is_kept"), [("cache", False), ("storage", True), ("storage-v2", True)])
def test_shared_cache_is_kept_beside_any_other_data(tmp_path, other, is_kept):
    for name in ("cache", other):
        write(tmp_path / "lib/containers" / name / "file", "content")
    remove_shared_caches(tmp_path)
    assert (tmp_path / "lib/containers/cache").exists() == is_kept


# Optimizations.


async def test_images_are_listed_through_the_api_if_the_index_is_unknown_or_missing(paths):
    podman = AsyncMock(call=AsyncMock(return_value=[]))
    images = PodmanImages(podman, MagicMock(), pulls=PullOptions(), keeper=keeper_of(paths, Problems()))

    async def requests_for_two_lists():
        podman.call.reset_mock()
        await images.list()
        await images.list()
        return podman.call.await_count

    assert await requests_for_two_lists() == 0
    paths.image_index.write_text('[{"id": "a", "new-field": 1}]')
    assert await requests_for_two_lists() == 1
    paths.image_index.write_text('[{"id": "a"}]')
    assert await requests_for_two_lists() == 1
    await images.untag("localhost/app:1")
    assert await requests_for_two_lists() == 1
    paths.image_index.unlink()
    assert await requests_for_two_lists() == 2


async def test_events_are_streamed_only_while_there_is_no_event_log(tmp_path):
    async def lines(_request):
        for _ in range(3):
            yield json.dumps({"Action": "start", "Actor": {"ID": "c", "Attributes": {}}}).encode()

    write(tmp_path / "podman.sock", "")
    unused = [MagicMock()] * 4
    events = PodmanContainers(
        AsyncMock(lines=lines), *unused, event_log=EventLog(tmp_path / "podman.sock")
    ).events()
    assert [(await anext(events)).action for _ in range(2)] == ["started", "started"]
    write(tmp_path / "tmp/events/events.log", "")
    with pytest.raises(RuntimeUnavailable, match="has ended"):
        await anext(events)
