"""Pods use imported images whatever their pull policy is. These tests use the fake runtime and virtual time."""

import asyncio
import os

import pytest

from edgekube.node.images.protocol import ImportArchive, RemoveImage
from edgekube.node.images.pulled import PullLogin
from edgekube.runtime.base import ContainerRuntimeError, RegistryCredentials
from edgekube.runtime.image_archive import write_archive
from edgekube.testing.runtime.runtime import FakeImages
from tests.support.node.pulled_images import runs, waits_for

pytestmark = pytest.mark.looptime

UNREACHABLE = "127.0.0.1:1/app"


async def import_image(rig, name, content=b"1", *, file=""):
    """Import an image as the command does, and return its ID."""
    image_id = write_archive(rig.config().images_dir / ".part", name, files={"content": content})
    await rig.kubelet.image_commands.handle(ImportArchive(".part", file or f"{image_id}.tar"))
    return image_id


@pytest.fixture
def put(rig, pod_of):
    """Return a function that adds a pod with one container."""

    def put(image, policy="Always"):
        name = f"pod-{len(list(rig.cache.pods))}"
        container = {"name": "main", "image": image, "imagePullPolicy": policy}
        pod = pod_of({"containers": [container]}, name=name, uid=name)
        rig.put(pod)
        return pod

    return put


async def image_id_of(rig, pod):
    """Wait until the pod runs, which must take less time than the shortest back-off."""
    await rig.until(lambda: runs(rig, pod), seconds=5)
    [container] = rig.kubelet._containers.of_pod(pod.metadata.uid)
    return container.image_id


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
async def test_imported_image_takes_precedence_over_the_registry(rig, put, saved_as, reference, is_used):
    rig.start()
    imported = await import_image(rig, saved_as)
    assert (await image_id_of(rig, put(reference)) == imported) is is_used
    assert rig.machine.pulls == ([] if is_used else [reference])


async def test_import_ends_the_back_off(rig, put):
    rig.start()
    pod = put(UNREACHABLE)
    await rig.until(lambda: len(rig.machine.pulls) >= 5, seconds=600)
    imported = await import_image(rig, UNREACHABLE)
    assert await image_id_of(rig, pod) == imported


async def test_import_cancels_a_pull_that_hangs(rig, put, monkeypatch):
    monkeypatch.setattr(FakeImages, "pull", lambda *_: asyncio.Event().wait())
    rig.start()
    pod = put("app")
    await rig.until(lambda: "Pulling" in rig.notes.reasons())
    imported = await import_image(rig, "app:latest")
    assert await image_id_of(rig, pod) == imported


async def test_all_kinds_of_containers_and_image_volumes_use_imported_images(rig, pod_of):
    rig.start()
    app = await import_image(rig, "localhost/app:latest")
    data = await import_image(rig, "localhost/data:latest", b"data")
    always = {"image": "app", "imagePullPolicy": "Always"}
    spec = {
        "initContainers": [{"name": "init", "command": ["true"], **always}],
        "containers": [{"name": "main", "volumeMounts": [{"name": "data", "mountPath": "/data"}], **always}],
        "ephemeralContainers": [{"name": "debug", **always}],
        "volumes": [{"name": "data", "image": {"reference": "data", "pullPolicy": "Always"}}],
    }
    rig.put(pod_of(spec))
    await rig.until(lambda: len(rig.containers()) == 3)
    assert {container.image_id for container in rig.containers()} == {app}
    mounts = [mount for container in rig.machine.containers.values() for mount in container.spec.mounts]
    assert [mount.source for mount in mounts if mount.image] == [data]
    assert rig.machine.pulls == []


async def test_last_import_wins_after_a_restart_without_loading_again(rig, put):
    rig.start()
    await import_image(rig, "app:1", b"from docker")
    newest = await import_image(rig, "localhost/app:1", b"from podman")
    await rig.stop()
    rig.machine.fail("load", ContainerRuntimeError("the archives must not be loaded again"))
    rig.start()
    assert await image_id_of(rig, put("app:1")) == newest
    with pytest.raises(ContainerRuntimeError, match="must not be loaded again"):
        await import_image(rig, "other:1")


async def test_archive_that_changed_while_the_agent_was_stopped_is_used_at_once(rig, put):
    rig.start()
    await import_image(rig, "app:1", file="app.tar")
    await rig.stop()
    newest = write_archive(rig.config().images_dir / "app.tar", "app:1", files={"content": b"2"})
    pod = put("app:1", "IfNotPresent")
    rig.start()
    assert await image_id_of(rig, pod) == newest


@pytest.mark.parametrize("lost", ["images", "catalog"])
async def test_lost_state_is_restored_from_the_archives(rig, put, lost):
    folder = rig.config().images_dir
    write_archive(folder / "b.tar", "app:1", files={"content": b"old"})
    os.utime(folder / "b.tar", (1, 1))
    newest = write_archive(folder / "a.tar", "app:1", files={"content": b"new"})
    rig.start()
    await rig.until(rig.config().imported_images.exists)
    await rig.stop()
    if lost == "images":
        rig.machine.images.clear()
    else:
        rig.config().imported_images.write_text("{torn")
    rig.start()
    assert await image_id_of(rig, put("app:1")) == newest


async def test_import_gives_no_access_to_a_private_image_of_the_same_name(rig, put):
    name = "example.org/private:1"
    rig.start()
    imported = await import_image(rig, name)
    # A pull that was under way during the import moves the runtime's tag.
    rig.machine.private[name] = RegistryCredentials("ann", "secret")
    rig.machine.tag("f" * 64, name)
    assert await image_id_of(rig, put(name, "IfNotPresent")) == imported


@pytest.mark.attack("pod", "keeps others from their images")
async def test_import_and_private_pull_of_the_same_content_keep_their_own_access_rules(rig, put):
    private = "example.org/private:1"
    login = PullLogin(RegistryCredentials("ann", "secret"))
    rig.machine.private[private] = login.credentials
    rig.start()
    same = await import_image(rig, "localhost/first:1")
    await rig.kubelet._image_gc._pulled.begin(private)
    rig.machine.tag(same, private)
    await rig.kubelet._image_gc._pulled.add(private, same, login)
    assert await import_image(rig, "localhost/second:1", file="second.tar") == same
    assert await image_id_of(rig, put("localhost/first:1", "Never")) == same
    without_secret = put(private, "Never")
    await rig.until(lambda: waits_for(rig, without_secret) == "ErrImageNeverPull")


async def test_removed_name_is_pulled_again(rig, put):
    rig.start()
    await import_image(rig, f"{UNREACHABLE}:1")
    await image_id_of(rig, put(f"{UNREACHABLE}:1"))
    await rig.kubelet.image_commands.handle(RemoveImage(f"{UNREACHABLE}:1", force=True))
    await rig.stop()
    rig.start()
    pod = put(f"{UNREACHABLE}:1", "IfNotPresent")
    await rig.until(lambda: waits_for(rig, pod) == "ErrImagePull")


async def test_garbage_collection_removes_only_the_replaced_version(rig):
    rig.start()
    await import_image(rig, "app:1", b"old")
    newest = await import_image(rig, "app:1", b"new")
    assert len(rig.machine.images) == 2
    # Even an imported image that a pod has also pulled must stay.
    await rig.kubelet._image_gc._pulled.add("example.org/same:1", newest, None)
    await asyncio.sleep(601)
    await rig.kubelet._image_gc.delete_unused()
    assert list(rig.machine.images) == [newest]
    assert len(list(rig.config().images_dir.iterdir())) == 1
