"""Tests which image a pod gets if its namespace has a PushedImage."""

import asyncio

import pytest

from edgekube.agent.kubelet.images.manager import ImageUnavailable, UpdateRules
from edgekube.api.edge.image_pins import ImagePin
from edgekube.api.edge.pushed_images import PushedImage, PushedImageSpec, pushed_image_name
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.runtime.base import RegistryUnavailable
from edgekube.testing.runtime.runtime import FakeImages
from tests.support.kubelet.pulled_images import runs, waits_for

pytestmark = pytest.mark.looptime
IMAGE = "app:1"
SERVERS = "pushed.edgekube.internal"


def push(harness, digit, *, image=IMAGE, repository="shop.1"):
    """Send a push of IMAGE to the node, and return its local name."""
    name = pushed_image_name(IMAGE)
    metadata = meta_v1.ObjectMeta(
        namespace="shop",
        name=name,
        resource_version=repository + digit,
        annotations={"edgekube.io/image-repository": repository},
    )
    spec = PushedImageSpec(image=image, digest=f"sha256:{digit * 64}")
    harness.cache.pushed_images.set(PushedImage(metadata=metadata, spec=spec))
    return f"{SERVERS}/{repository}/{name}:sha256-{digit * 64}"


def ensure(harness, image=IMAGE, *, policy="IfNotPresent", namespace="shop", **options):
    container = core_v1.Container(name="main", image=image, image_pull_policy=policy)
    return harness.assembly._images.ensure(container, (), lambda *_: None, namespace=namespace, **options)


@pytest.mark.parametrize("policy", ["Always", "IfNotPresent", "Never"])
async def test_newest_push_is_pulled_once_regardless_of_the_pull_policy(harness, policy):
    harness.machine.add_image(IMAGE)
    harness.start()
    names = []
    for digit in "12":
        names.append(push(harness, digit))
        for _ in range(2):
            assert (await ensure(harness, policy=policy)).names == (names[-1],)
    assert harness.machine.pulls == names


@pytest.mark.parametrize("policy", ["IfNotPresent", "Never"])
async def test_waiting_pod_starts_at_once_when_its_image_is_pushed(harness, pod_factory, policy):
    harness.machine.pull_errors[IMAGE] = "not found"
    harness.start()
    pod = pod_factory(
        {"containers": [{"name": "main", "image": IMAGE, "imagePullPolicy": policy}]}, namespace="shop"
    )
    harness.put(pod)
    await harness.until(lambda: waits_for(harness, pod).startswith("ErrImage"))
    await asyncio.sleep(100)
    push(harness, "1")
    await harness.until(lambda: runs(harness, pod), seconds=2)


async def test_failed_pull_uses_the_previous_version_of_the_container_and_never_a_registry(harness):
    harness.start()
    first = push(harness, "1")
    previous = await ensure(harness)
    second = push(harness, "2")
    harness.machine.pull_errors[SERVERS] = "no route to host"
    harness.machine.unreachable.add(SERVERS)
    assert await ensure(harness, before={previous.id}) == previous
    with pytest.raises(ImageUnavailable, match="pushed image app:1: no route to host") as failure:
        await ensure(harness)
    assert isinstance(failure.value.__cause__, RegistryUnavailable)
    assert set(harness.machine.pulls) == {first, second}


async def test_fallback_from_a_delta_is_reported_as_an_event(harness, monkeypatch):
    async def pull(_self, image, _credentials, *, on_fallback):
        on_fallback("the disk is full")
        return harness.machine.add_image(image)

    monkeypatch.setattr(FakeImages, "pull", pull)
    harness.start()
    push(harness, "1")
    events = {}
    container = core_v1.Container(name="main", image=IMAGE)
    await harness.assembly._images.ensure(container, (), events.setdefault, namespace="shop")
    assert list(events) == ["Pulling", "DeltaNotUsed", "Pulled"]
    assert 'pushed image "app:1", because it cannot use a delta: the disk is full' in events["DeltaNotUsed"]


async def test_push_of_another_image_with_a_colliding_object_name_is_ignored(harness):
    harness.start()
    push(harness, "1", image="other:1")
    await ensure(harness)
    name = push(harness, "2", image=f"library/{IMAGE}")
    await ensure(harness)
    assert harness.machine.pulls == [IMAGE, name]


@pytest.mark.attack("pod", "uses the pushed image of another namespace")
async def test_other_namespaces_and_static_pods_do_not_get_a_pushed_image(harness):
    harness.start()
    name = push(harness, "1")
    pushed = await ensure(harness)
    assert (await ensure(harness, namespace="other")).id != pushed.id
    assert (await ensure(harness, is_static=True)).id != pushed.id
    for reference in (name, pushed.digests[0]):
        with pytest.raises(ImageUnavailable, match="is reserved"):
            await ensure(harness, reference, namespace="other")
    with pytest.raises(ImageUnavailable, match="does not have the proper credentials"):
        await ensure(harness, pushed.id, namespace="other", policy="Never")


async def test_image_garbage_collection_keeps_only_the_newest_push(harness):
    harness.start()
    for digit in "12":
        newest = push(harness, digit)
        await ensure(harness)
    await asyncio.sleep(1000)
    await harness.assembly._image_gc.delete_unused()
    assert [image.info.names for image in harness.machine.images.values()] == [(newest,)]


async def test_push_does_not_stand_in_for_a_name_in_a_registry_even_with_a_forged_pin(harness):
    harness.start()
    push(harness, "1")
    pushed = await ensure(harness)
    trusted = f"docker.io/library/{IMAGE}"
    assert (await ensure(harness, trusted)).id != pushed.id
    for image in (IMAGE, trusted):
        rules = UpdateRules(
            pin=ImagePin(image=image, digest=f"sha256:{'1' * 64}", source="Push", repository="shop.1")
        )
        assert ((await ensure(harness, image, rules=rules)).id == pushed.id) == (image == IMAGE)


@pytest.mark.attack("user", "downloads the pushed images of a deleted namespace")
@pytest.mark.parametrize("is_pinned", [False, True])
async def test_new_namespace_does_not_get_the_cached_image_of_a_deleted_one(harness, is_pinned):
    def pinned(repository):
        digest = f"sha256:{'1' * 64}"
        return UpdateRules(pin=ImagePin(image=IMAGE, digest=digest, source="Push", repository=repository))

    def rules(repository):
        return pinned(repository) if is_pinned else UpdateRules()

    harness.start()
    push(harness, "1")
    cached = await ensure(harness)
    harness.machine.pull_errors[SERVERS] = "no intact copy"
    assert await ensure(harness, rules=rules("shop.1")) == cached
    with pytest.raises(ImageUnavailable, match="no intact copy"):
        await ensure(harness, rules=pinned("shop.1"), namespace="other")
    push(harness, "1", repository="shop.2")
    with pytest.raises(ImageUnavailable, match="no intact copy"):
        await ensure(harness, rules=rules("shop.2"))
