"""Test that pods use imported images whatever their pull policy is.

These tests use the fake runtime and virtual time.
"""

import asyncio
import os

import pytest

from edgekube.agent.kubelet.images.pull_records import PullLogin
from edgekube.host.runtime.base import ContainerRuntimeError, RegistryCredentials
from edgekube.host.runtime.image_archive import write_archive
from edgekube.lib.architecture import goarch
from edgekube.testing.runtime.runtime import FakeImages
from tests.support.kubelet.imported_images import image_id_of, put
from tests.support.kubelet.pulled_images import waits_for

__all__ = ["put"]

pytestmark = pytest.mark.looptime

UNREACHABLE = "127.0.0.1:1/app"


async def import_image(harness, name, content=b"1", *, file="", **more):
    """Put an archive into the images folder, scan it, and return the image's ID."""
    staged = harness.config().images_dir / ".part"
    image_id = write_archive(staged, name, files={"content": content}, **more)
    staged.replace(staged.with_name(file or f"{image_id}.tar"))
    await harness.assembly._imported.scan()
    return image_id


@pytest.mark.parametrize(
    ("saved_as", "reference", "is_used"),
    [
        ("nginx:latest", "nginx", True),
        ("nginx:latest", "docker.io/library/nginx:latest", True),
        ("docker.io/library/nginx:latest", "nginx:latest", True),
        ("localhost/myapp:latest", "myapp", True),
        ("localhost/team/myapp:1", "team/myapp:1", True),
        ("localhost/myapp:1", "localhost/myapp:1", True),
        ("localhost/myapp:1", "myapp:2", False),
        ("localhost/nginx:latest", "docker.io/library/nginx", False),
        ("example.org/nginx:latest", "nginx", False),
    ],
)
async def test_imported_image_takes_precedence_over_the_registry(harness, put, saved_as, reference, is_used):
    harness.start()
    imported = await import_image(harness, saved_as)
    assert (await image_id_of(harness, put(reference)) == imported) is is_used
    assert harness.machine.pulls == ([] if is_used else [reference])


async def test_image_import_ends_pull_backoff(harness, put):
    harness.start()
    pod = put(UNREACHABLE)
    await harness.until(lambda: len(harness.machine.pulls) >= 5, seconds=600)
    imported = await import_image(harness, UNREACHABLE)
    assert await image_id_of(harness, pod) == imported


async def test_image_import_cancels_hanging_pull(harness, put, monkeypatch):
    monkeypatch.setattr(FakeImages, "pull", lambda *_, **_options: asyncio.Event().wait())
    harness.start()
    pod = put("app")
    await harness.until(lambda: "Pulling" in harness.reporter.reasons())
    imported = await import_image(harness, "app:latest")
    assert await image_id_of(harness, pod) == imported


async def test_all_kinds_of_containers_and_image_volumes_use_imported_images(harness, pod_factory):
    harness.start()
    app = await import_image(harness, "localhost/app:latest")
    data = await import_image(harness, "localhost/data:latest", b"data")
    always = {"image": "app", "imagePullPolicy": "Always"}
    spec = {
        "initContainers": [{"name": "init", "command": ["true"], **always}],
        "containers": [{"name": "main", "volumeMounts": [{"name": "data", "mountPath": "/data"}], **always}],
        "ephemeralContainers": [{"name": "debug", **always}],
        "volumes": [{"name": "data", "image": {"reference": "data", "pullPolicy": "Always"}}],
    }
    harness.put(pod_factory(spec))
    await harness.until(lambda: len(harness.containers()) == 3)
    assert {container.image_id for container in harness.containers()} == {app}
    mounts = [mount for container in harness.machine.containers.values() for mount in container.spec.mounts]
    assert [mount.source for mount in mounts if mount.image] == [data]
    assert harness.machine.pulls == []


async def test_most_recently_imported_image_is_used_after_an_agent_restart_without_reimporting(harness, put):
    harness.start()
    await import_image(harness, "app:1", b"from docker")
    newest = await import_image(harness, "localhost/app:1", b"from podman")
    await harness.stop()
    harness.machine.fail("load", ContainerRuntimeError("the archives must not be loaded again"))
    harness.start()
    assert await image_id_of(harness, put("app:1")) == newest
    await import_image(harness, "other:1")
    assert harness.assembly._imported.name_for("other:1") is None


async def test_image_archive_changed_while_agent_was_stopped_is_used_at_startup(harness, put):
    harness.start()
    await import_image(harness, "app:1", file="app.tar")
    await harness.stop()
    newest = write_archive(harness.config().images_dir / "app.tar", "app:1", files={"content": b"2"})
    pod = put("app:1", "IfNotPresent")
    harness.start()
    assert await image_id_of(harness, pod) == newest


@pytest.mark.parametrize("lost", ["images", "catalog"])
async def test_agent_reimports_image_archives_if_the_images_or_the_list_of_imports_are_lost(
    harness, put, lost
):
    folder = harness.config().images_dir
    write_archive(folder / "b.tar", "app:1", files={"content": b"old"})
    os.utime(folder / "b.tar", (1, 1))
    newest = write_archive(folder / "a.tar", "app:1", files={"content": b"new"})
    harness.start()
    await harness.until(harness.config().imported_images.exists)
    await harness.stop()
    if lost == "images":
        harness.machine.images.clear()
    else:
        harness.config().imported_images.write_text("{torn")
    harness.start()
    assert await image_id_of(harness, put("app:1")) == newest


async def test_importing_an_image_gives_no_access_to_a_private_image_of_the_same_name(harness, put):
    name = "example.org/private:1"
    harness.start()
    imported = await import_image(harness, name)
    # A pull that was under way during the import moves the runtime's tag.
    harness.machine.private[name] = RegistryCredentials("ann", "secret")
    harness.machine.tag("f" * 64, name)
    assert await image_id_of(harness, put(name, "IfNotPresent")) == imported


@pytest.mark.attack("pod", "blocks other pods from pulling or using their images")
async def test_importing_an_identical_image_does_not_make_a_private_image_usable_without_credentials(
    harness, put
):
    private = "example.org/private:1"
    login = PullLogin(RegistryCredentials("ann", "secret"))
    harness.machine.private[private] = login.credentials
    harness.start()
    same = await import_image(harness, "localhost/first:1")
    await harness.assembly._image_gc._pulled.begin(private)
    harness.machine.tag(same, private)
    await harness.assembly._image_gc._pulled.add(private, same, login)
    assert await import_image(harness, "localhost/second:1", file="second.tar") == same
    assert await image_id_of(harness, put("localhost/first:1", "Never")) == same
    without_secret = put(private, "Never")
    await harness.until(lambda: waits_for(harness, without_secret) == "ErrImageNeverPull")


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_image_without_an_archive_stays_imported_only_while_a_pod_uses_it(harness, put, is_replaced):
    harness.start()
    used = await import_image(harness, "used:1", b"used", file="used.tar")
    await import_image(harness, f"{UNREACHABLE}:1", file="unused.tar")
    kept = await import_image(harness, "kept:1", b"kept")
    await image_id_of(harness, put("used:1"))
    for name in ("used", "unused"):
        (harness.config().images_dir / f"{name}.tar").unlink()
        if is_replaced:
            await import_image(harness, f"{name}:2", file=f"{name}.tar")
    await harness.until(lambda: not harness.assembly._imported.name_for(f"{UNREACHABLE}:1"), seconds=600)
    await harness.stop()
    harness.start()
    assert await image_id_of(harness, put("used:1")) == used
    assert await image_id_of(harness, put("kept:1")) == kept
    pod = put(f"{UNREACHABLE}:1", "IfNotPresent")
    await harness.until(lambda: waits_for(harness, pod) == "ErrImagePull")


async def test_bundled_archive_for_another_architecture_does_not_replace_the_image(harness, put):
    harness.start()
    native = await import_image(harness, "app:1", file="edgekube-bundle-1.tar", architecture=goarch())
    await import_image(harness, "app:1", file="edgekube-bundle-2.tar", architecture="s390x")
    assert await image_id_of(harness, put("app:1")) == native
    assert [file.name for file in harness.config().images_dir.iterdir()] == ["edgekube-bundle-1.tar"]


async def test_image_gc_removes_the_old_version_of_a_reimported_image_and_keeps_the_new_version(harness):
    harness.start()
    await import_image(harness, "app:1", b"old")
    newest = await import_image(harness, "app:1", b"new")
    assert len(harness.machine.images) == 2
    # Even an imported image that a pod has also pulled must stay.
    await harness.assembly._image_gc._pulled.add("example.org/same:1", newest, None)
    await asyncio.sleep(601)
    await harness.assembly._image_gc.delete_unused()
    assert list(harness.machine.images) == [newest]


@pytest.mark.parametrize("damage", ["emptied", "configuration changed", "deleted"])
async def test_imported_image_stays_in_use_if_its_archive_is_damaged(harness, put, damage):
    harness.start()
    imported = await import_image(harness, "app:1", file="app.tar")
    await harness.stop()
    archive = harness.config().images_dir / "app.tar"
    if damage == "deleted":
        archive.unlink()
    else:
        archive.write_bytes(b"" if damage == "emptied" else archive.read_bytes().replace(b"=/bin", b"=/bim"))
    harness.start()
    assert await image_id_of(harness, put("app:1")) == imported
    problems = harness.assembly._images.imported._problems
    commands = [problem.command for problem in problems.current]
    assert commands == ([] if damage == "deleted" else [f"sudo rm -f {archive}"])
    archive.unlink(missing_ok=True)
    await harness.until(lambda: not problems.current, seconds=60)
    assert await image_id_of(harness, put("app:1")) == imported


async def test_flipped_bit_in_the_list_of_imports_is_detected(harness, put):
    harness.start()
    imported = await import_image(harness, "app:1")
    await harness.stop()
    catalog = harness.config().imported_images
    catalog.write_bytes(catalog.read_bytes().replace(b"app:1", b"app:0"))
    harness.start()
    assert await image_id_of(harness, put("app:1")) == imported
