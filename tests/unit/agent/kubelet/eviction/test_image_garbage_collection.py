"""Test garbage collection of images and dead containers, as functions and in virtual time."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.kubelet.common.gate_names import GATE_IMAGE
from edgekube.agent.kubelet.containers.garbage_collection import removable_containers
from edgekube.agent.kubelet.eviction.image_garbage_collection import (
    ImageGc,
    ImageRecord,
    bytes_to_free,
    expired_images,
    in_use,
    removable_images,
)
from edgekube.agent.kubelet.eviction.plan import Observation
from edgekube.agent.kubelet.images.handovers import Handover
from edgekube.agent.kubelet.images.manager import ImageUnavailable
from edgekube.agent.kubelet.images.pull_records import PulledImages
from edgekube.agent.kubelet.images.pushed import pinned_reference
from edgekube.api.edge.image_pins import IMAGES_ANNOTATION, ImagePin, PodImages
from edgekube.api.edge.pod_rollouts import UPDATE_ANNOTATION, PodUpdate, encode
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.config.kubelet import ImageGcSettings
from edgekube.host.runtime.base import ContainerInfo, ContainerPhase, ImageInfo
from edgekube.protocol.base import STDOUT
from tests.support.kubelet.kubelet_harness import USAGE
from tests.support.kubelet.streams import Pipe, serve
from tests.support.pods import build_pod
from tests.support.tables import cases

GI = 1 << 30
SETTINGS = ImageGcSettings()


def image(name, size=1 << 20):
    return ImageInfo(id=f"id-{name}", names=(f"{name}:latest",), size=size)


@pytest.mark.parametrize(
    ("available", "wanted"),
    [(16, 0), (15, 5), (14, 6), (0, 20), (20, 0), (100, 0)],
)
def test_image_gc_computes_the_bytes_to_free_from_the_disk_usage_thresholds(available, wanted):
    assert bytes_to_free(Observation(available * GI, 100 * GI), SETTINGS) == wanted * GI


def test_image_gc_frees_nothing_when_disabled_or_disk_size_is_zero():
    assert bytes_to_free(Observation(0, 0), SETTINGS) == 0
    assert bytes_to_free(Observation(0, GI), replace(SETTINGS, high=100)) == 0


@pytest.mark.parametrize(
    ("named", "found"),
    [
        ("busybox", True),
        ("docker.io/library/busybox:latest", True),
        ("docker.io/busybox", True),
        ("docker.io/x/busybox", False),
        ("busybox:1", False),
        ("example.org/busybox", False),
        ("id-docker.io/library/busybox", True),
    ],
)
def test_image_in_use_check_compares_fully_qualified_names(named, found):
    assert bool(in_use([image("docker.io/library/busybox")], set(), {named})) is found


def test_image_of_dead_container_counts_as_in_use():
    assert in_use([image("a"), image("b")], {"id-a"}, set()) == {"id-a"}


def test_image_gc_removes_least_recently_used_first_and_keeps_new_images():
    images = [image("new"), image("old"), image("never"), image("loaded"), image("pinned"), image("used")]
    records = {
        "id-new": ImageRecord(950.0),
        "id-old": ImageRecord(0.0, 500.0),
        "id-never": ImageRecord(100.0),
        "id-loaded": ImageRecord(0.0),
        "id-pinned": ImageRecord(0.0),
        "id-used": ImageRecord(0.0, 1000.0),
    }
    found = removable_images(
        images,
        records,
        {"id-used"},
        replace(SETTINGS, pinned=("pin*",)),
        pulled=lambda i: i != "id-loaded",
        now=1000.0,
    )
    assert [i.id for i in found] == ["id-never", "id-old"]
    assert [i.id for i in expired_images(found, records, replace(SETTINGS, max_age=600.0), 1000.0)] == [
        "id-never"
    ]


@given(
    st.lists(st.tuples(st.booleans(), st.booleans(), st.booleans(), st.integers(0, 300)), max_size=10),
)
def test_image_gc_never_removes_used_pinned_or_preloaded_images(rows):
    images = [image(f"{'pin' if pinned else 'free'}{n}") for n, (_, _, pinned, _) in enumerate(rows)]
    used = {i.id for i, (is_used, _, _, _) in zip(images, rows, strict=True) if is_used}
    loaded = {i.id for i, (_, is_loaded, _, _) in zip(images, rows, strict=True) if is_loaded}
    records = {i.id: ImageRecord(float(age)) for i, (_, _, _, age) in zip(images, rows, strict=True)}
    found = removable_images(
        images,
        records,
        used,
        replace(SETTINGS, pinned=("pin*",)),
        pulled=lambda i: i not in loaded,
        now=300.0,
    )
    for item in found:
        assert item.id not in used | loaded
        assert not item.names[0].startswith("pin")
        assert records[item.id].first <= 180.0


def attempt(number, phase, *, pod="uid", name="main"):
    labels = {
        "edgekube.io/pod-uid": pod,
        "edgekube.io/container-name": name,
        "edgekube.io/attempt": str(number),
    }
    return ContainerInfo(
        id=f"{pod}-{name}-{number}", name="x", image="x", image_id="x", phase=phase, labels=labels
    )


DEAD = ContainerPhase.EXITED
LIVE = ContainerPhase.RUNNING


@pytest.mark.parametrize(
    ("phases", "keep", "over", "gone"),
    [
        ([DEAD, DEAD, LIVE], 1, False, [0]),
        ([DEAD, DEAD, LIVE], 0, False, [0, 1]),
        ([DEAD, DEAD, DEAD], 0, False, [0, 1]),
        ([DEAD, DEAD, DEAD], 1, False, [0]),
        ([DEAD, DEAD, DEAD], 1, True, [0, 1]),
        ([DEAD, DEAD], 0, True, [0, 1]),
        ([DEAD], 0, False, []),
        ([LIVE], 0, True, []),
        ([], 0, True, []),
    ],
)
def test_container_gc_keeps_configured_number_of_dead_containers(phases, keep, over, gone):
    infos = [attempt(n, phase) for n, phase in enumerate(phases)]
    found = removable_containers(infos, keep=keep, is_terminated=lambda _: over)
    assert sorted(i.id for i in found) == [f"uid-main-{n}" for n in gone]


@given(
    st.lists(
        st.tuples(st.sampled_from("ab"), st.sampled_from("xy"), st.sampled_from([DEAD, LIVE])), max_size=12
    ),
    st.integers(0, 2),
)
def test_container_gc_never_removes_running_or_newest_container(rows, keep):
    infos = [attempt(n, phase, pod=pod, name=name) for n, (pod, name, phase) in enumerate(rows)]
    found = removable_containers(infos, keep=keep)
    newest = {(pod, name): n for n, (pod, name, _) in enumerate(rows)}
    assert all(i.phase is DEAD for i in found)
    assert not {i.id for i in found} & {f"{pod}-{name}-{n}" for (pod, name), n in newest.items()}


# The following tests run the kubelet with in-memory fakes.


async def pull(harness, name, namespace=""):
    container = core_v1.Container(name="x", image=name, image_pull_policy="Always")
    await harness.assembly._images.ensure(container, (), lambda *_: None, namespace=namespace)


def names(harness):
    return {name for item in harness.machine.images.values() for name in item.info.names}


@pytest.mark.looptime
async def test_image_gc_on_a_nearly_full_disk_keeps_preloaded_images_and_images_that_pods_need(
    harness, pod_factory
):
    harness.machine.add_image("example.org/preloaded:1", size=9 * GI)
    harness.start()
    harness.put(pod_factory({"containers": [{"name": "main", "image": "example.org/app:1"}]}))
    await harness.until(harness.containers)
    for name in ("one", "two"):
        await pull(harness, f"example.org/{name}:1")
    pending_spec = {
        "containers": [{"name": "main", "image": "example.org/two:1"}],
        "volumes": [{"name": "v", "configMap": {"name": "not-there-yet"}}],
    }
    harness.put(pod_factory(pending_spec, name="later", uid="uid-later"))
    await asyncio.sleep(200)
    harness.board.set_stats(disk_available=int(USAGE.disk_capacity * 0.152))
    await asyncio.sleep(400)
    expected_images = {"example.org/preloaded:1", "example.org/app:1", "example.org/two:1"}
    assert {n for n in names(harness) if n.startswith("example.org")} == expected_images


@pytest.mark.looptime
async def test_failed_image_gc_records_kubelet_compatible_events(harness):
    harness.start()
    await asyncio.sleep(1)
    harness.board.set_stats(disk_available=int(USAGE.disk_capacity * 0.15) + 1)
    await asyncio.sleep(900)
    events = {event.reason: event for event in harness.reporter.events}
    assert events["FreeDiskSpaceFailed"].message.startswith(
        "Failed to garbage collect required amount of images. Attempted to free "
    )
    assert events["FreeDiskSpaceFailed"].message.endswith(" bytes, but only found 0 bytes eligible to free.")
    assert events["ImageGCFailed"].message == events["FreeDiskSpaceFailed"].message
    assert events["ImageGCFailed"].path == "v1/nodes"


@pytest.mark.looptime
async def test_image_gc_removes_image_with_two_tags(harness):
    harness.start()
    await asyncio.sleep(1)
    await pull(harness, "example.org/one:1")
    [(key, item)] = [(k, i) for k, i in harness.machine.images.items() if "example.org/one:1" in i.info.names]
    harness.machine.images[key] = replace(
        item, info=replace(item.info, names=("example.org/one:1", "example.org/one:2"))
    )
    await asyncio.sleep(300)
    await harness.assembly._image_gc.delete_unused()
    assert key not in harness.machine.images


@pytest.mark.looptime
async def test_disk_pressure_removes_dead_containers_but_keeps_their_logs(harness, pod_factory):
    harness.start()
    spec = {"restartPolicy": "Never", "containers": [{"name": "main", "command": ["sh", "-c", "echo done"]}]}
    harness.put(pod_factory(spec))
    await harness.until(
        lambda: "uid-web" in harness.reporter.statuses and harness.reporter.last().phase == "Succeeded"
    )
    harness.board.set_stats(disk_available=GI)
    await harness.until(lambda: not harness.containers(), 60)
    await asyncio.sleep(60)
    assert harness.reporter.last().phase == "Succeeded"
    pipe = Pipe()
    await serve(harness, pipe, kind="logs", container="main")
    assert b"done" in pipe.of(STDOUT)


@pytest.mark.looptime
async def test_disk_pressure_removes_image_of_finished_pod(harness, pod_factory):
    harness.start()
    spec = {
        "restartPolicy": "Never",
        "containers": [{"name": "main", "image": "example.org/job:1", "command": ["true"]}],
    }
    harness.put(pod_factory(spec))
    await harness.until(
        lambda: "uid-web" in harness.reporter.statuses and harness.reporter.last().phase == "Succeeded"
    )
    await asyncio.sleep(400)
    assert "example.org/job:1" in names(harness)
    harness.board.set_stats(disk_available=GI)
    await harness.until(lambda: "example.org/job:1" not in names(harness), 60)


@pytest.mark.looptime
async def test_image_gc_removes_nothing_until_the_pods_are_loaded(harness):
    harness.cache.pods.synced.clear()
    harness.start()
    await pull(harness, "example.org/one:1")
    harness.board.set_stats(disk_available=int(USAGE.disk_capacity * 0.01))
    await asyncio.sleep(1000)
    assert "example.org/one:1" in names(harness)
    harness.cache.pods.synced.set()
    await asyncio.sleep(1000)
    assert "example.org/one:1" not in names(harness)


PINNED_BY_DIGEST = "example.org/a@sha256:" + "0" * 64


@cases(
    "users, free_percent, removed",
    {
        "disk has room": ({}, 50, ""),
        "one image is enough": ({}, 15, "a"),
        "disk is full": ({}, 5, "ab"),
        "container whose tag has moved": (
            {"containers": Mock(all=lambda: [Mock(image_id="sha256:a")])},
            15,
            "b",
        ),
        "imported": ({"imported": Mock(ids={"name": "a"})}, 15, "b"),
        "digest": ({"pods": lambda: [build_pod("p", container={"image": PINNED_BY_DIGEST})]}, 15, "b"),
        "init container": (
            {"pods": lambda: [build_pod("p", {"initContainers": [{"name": "i", "image": "a"}]})]},
            15,
            "b",
        ),
        "image volume": (
            {"pods": lambda: [build_pod("p", {"volumes": [{"name": "v", "image": {"reference": "a"}}]})]},
            15,
            "b",
        ),
    },
)
async def test_image_gc_removes_only_as_many_unused_images_as_necessary(users, free_percent, removed):
    stored = [
        ImageInfo(id="a", names=(), digests=(PINNED_BY_DIGEST,), size=10 * GI),
        ImageInfo(id="b", names=(), size=10 * GI),
    ]
    images = AsyncMock(list=AsyncMock(return_value=stored))
    pulled = MagicMock(
        at=lambda _id: 0, keep=AsyncMock(), count_for=AsyncMock(), __contains__=lambda *_: True
    )
    usage = replace(USAGE, disk_capacity=100 * GI, disk_available=free_percent * GI)
    no_users = {
        "imported": Mock(ids={}),
        "pushed": Mock(references=dict),
        "containers": Mock(all=list),
        "pods": list,
        "handovers": (),
    }
    await ImageGc(
        settings=SETTINGS,
        board=Mock(stats=lambda **_: usage),
        images=images,
        pulled=pulled,
        events=Mock(),
        errors=ObjectErrors(),
        clock=lambda: 1000,
        **no_users | users,
    ).collect()
    assert {call.args[0] for call in images.remove.mock_calls} == set(removed)


@pytest.mark.parametrize("digests", [(), (PINNED_BY_DIGEST,)])
def test_image_that_cannot_be_pulled_again_is_kept_while_a_digest_names_it(digests):
    loaded = ImageInfo(id="a", names=(), digests=digests, size=1)
    found = removable_images(
        [loaded], {"a": ImageRecord(0)}, set(), SETTINGS, pulled=lambda _id: False, now=1000
    )
    assert found == ([] if digests else [loaded])


async def test_disk_pressure_keeps_the_images_of_a_rollback_and_of_a_handover():
    stored = [ImageInfo(id=name, names=(), size=1) for name in ("fallback", "spare", "next", "last")]
    images = AsyncMock(list=AsyncMock(return_value=stored))
    kept = PodImages(
        fallbacks=(ImagePin(image="app", digest="fallback"),), spares=(ImagePin(image="app", digest="spare"),)
    )
    await ImageGc(
        settings=SETTINGS,
        board=Mock(),
        images=images,
        pulled=MagicMock(
            at=lambda _id: 0, keep=AsyncMock(), count_for=AsyncMock(), ids_of=lambda _image, digest: [digest]
        ),
        imported=Mock(ids={}),
        pushed=Mock(references=dict),
        handovers=[
            Handover(namespace="default", revision="new", image_ids={"app": "next"}, fallback_ids={"last"})
        ],
        containers=Mock(all=list),
        pods=lambda: [build_pod("p", annotations={IMAGES_ANNOTATION: encode(kept)})],
        events=Mock(),
        errors=ObjectErrors(),
        clock=lambda: 1000,
    ).delete_unused()
    assert {call.args[0] for call in images.remove.mock_calls} == {"spare"}


async def test_disk_pressure_removes_the_image_of_a_pull_that_ended_before_it_was_recorded(tmp_path):
    pulled = PulledImages(tmp_path / "pulled", lambda: 0.0)
    for name in ("interrupted", "loaded"):
        await pulled.begin(name)
        pulled.end(name)
    stored = [
        replace(image("interrupted"), is_pulled=True),
        image("loaded"),
        replace(image("preloaded"), is_pulled=True),
        ImageInfo(id="tagged", names=("127.0.0.1:1/edgekube-pull:b", "loaded:latest"), is_pulled=True),
        ImageInfo(id="staged", names=("127.0.0.1:1/edgekube-pull:a",), is_pulled=True),
    ]
    images = AsyncMock(list=AsyncMock(return_value=stored))
    await ImageGc(
        settings=replace(SETTINGS, min_age=0),
        board=Mock(),
        images=images,
        pulled=pulled,
        imported=Mock(ids={}),
        pushed=Mock(references=dict),
        handovers=(),
        containers=Mock(all=list),
        pods=list,
        events=Mock(),
        errors=ObjectErrors(),
        clock=lambda: 1000,
    ).delete_unused()
    assert {call.args[0] for call in images.remove.mock_calls} == {"interrupted:latest", "id-interrupted"}


@pytest.mark.looptime
async def test_image_gc_removes_unused_images_that_cost_too_much_memory_although_the_disk_has_room(
    harness, monkeypatch
):
    # The limit of the agent's cgroup also decides when pulls stop. The board reports 4 GiB.
    monkeypatch.setattr(
        "edgekube.agent.kubelet.eviction.image_garbage_collection.machine_memory_bytes", lambda: 512 << 20
    )
    harness.start()
    await asyncio.sleep(1)
    # Two of these images fit into 8% of that limit.
    for number, expected in enumerate(("0", "01", "12")):
        await pull(harness, f"example.org/app:{number}")
        for key, item in harness.machine.images.items():
            if item.info.names[0].startswith("example.org"):
                harness.machine.images[key] = replace(item, info=replace(item.info, memory_bytes=20 << 20))
        await asyncio.sleep(600)
        assert {name[-1] for name in names(harness) if name.startswith("example.org")} == set(expected)


@pytest.fixture
def pull_layers(harness, monkeypatch):
    """Give the node 512 MiB, and return a function that pulls an image with a number of layers."""
    monkeypatch.setattr("edgekube.agent.kubelet.images.memory_share.machine_memory_bytes", lambda: 512 << 20)
    monkeypatch.setattr(f"{ImageGc.__module__}.machine_memory_bytes", lambda: 512 << 20)

    async def pull_layers(namespace, number, *, layers):
        await pull(harness, name := f"example.org/{namespace}:{number}", namespace)
        item = harness.machine.image(name)
        info = replace(item.info, memory_bytes=75_000 + layers * 25_000)
        harness.machine.images[info.id] = replace(item, info=info)

    return pull_layers


@pytest.mark.looptime
async def test_old_images_leave_room_for_a_rollout_with_several_new_images(harness, pull_layers):
    harness.start()
    await asyncio.sleep(1)
    # Earlier versions of the apps have used up the namespace's share.
    for number in range(66):
        await pull_layers("owner", number, layers=30)
    with pytest.raises(ImageUnavailable, match="namespace owner"):
        await pull_layers("owner", "more", layers=30)
    await asyncio.sleep(600)
    for number in range(10):
        await pull_layers("owner", f"new{number}", layers=30)


@pytest.mark.looptime
async def test_namespace_over_its_share_of_memory_cannot_pull_until_its_images_are_collected(
    harness, pod_factory, pull_layers
):
    harness.start()
    await asyncio.sleep(1)
    # The images count before a pod uses them, because a pod needs no pull to start using them later.
    for number in range(9):
        await pull_layers("hostile", number, layers=256)
    with pytest.raises(ImageUnavailable, match=r"namespace hostile .* Delete") as refusal:
        await pull(harness, "example.org/more:1", "hostile")
    assert refusal.value.__cause__.problem_reason == "ImageMemoryLow"
    containers = [{"name": f"c{number}", "image": f"example.org/hostile:{number}"} for number in range(9)]
    harness.put(pod := pod_factory({"containers": containers}, namespace="hostile"))
    await asyncio.sleep(600)
    with pytest.raises(ImageUnavailable, match="namespace hostile"):
        await pull(harness, "example.org/more:1", "hostile")
    for number in range(30):
        await pull_layers("owner", number, layers=20)
    harness.delete(pod, grace=0)
    await asyncio.sleep(60)
    harness.cache.pods.delete(key_of(pod))
    await asyncio.sleep(600)
    await pull(harness, "example.org/more:1", "hostile")


def pod_that_names(pod_factory, namespace, images):
    """Return a pod whose containers have these images and wait for an init container that never starts."""
    spec = {
        "initContainers": [{"name": "first", "image": "example.org/missing:1", "imagePullPolicy": "Never"}],
        "containers": [{"name": f"c{number}", "image": name} for number, name in enumerate(images)],
    }
    return pod_factory(spec, namespace=namespace)


@pytest.mark.looptime
async def test_old_images_that_another_namespace_keeps_count_only_for_that_namespace(
    harness, pod_factory, pull_layers
):
    harness.start()
    await asyncio.sleep(1)
    for number in range(9):
        await pull_layers("owner", number, layers=256)
    with pytest.raises(ImageUnavailable, match="namespace owner"):
        await pull(harness, "example.org/more:1", "owner")
    old_images = {f"example.org/owner:{number}" for number in range(9)}
    harness.put(pod_that_names(pod_factory, "hostile", old_images))
    await asyncio.sleep(600)
    assert old_images <= names(harness)
    await pull(harness, "example.org/more:1", "owner")
    with pytest.raises(ImageUnavailable, match="namespace hostile"):
        await pull(harness, "example.org/other:1", "hostile")


@pytest.mark.looptime
async def test_namespace_over_its_share_can_neither_run_nor_keep_the_images_of_another(
    harness, pod_factory, pull_layers
):
    async def use(name, namespace):
        container = core_v1.Container(name="x", image=name, image_pull_policy="Never")
        await harness.assembly._images.ensure(container, (), lambda *_: None, namespace=namespace)

    harness.start()
    await asyncio.sleep(1)
    await pull_layers("owner", "old", layers=256)
    for number in range(9):
        await pull_layers("hostile", number, layers=256)
    with pytest.raises(ImageUnavailable, match="namespace hostile"):
        await use("example.org/owner:old", "hostile")
    await use("example.org/owner:old", "modest")
    await use("example.org/hostile:0", "hostile")
    own_images = {f"example.org/hostile:{number}" for number in range(9)}
    harness.put(pod_that_names(pod_factory, "hostile", {"example.org/owner:old", *own_images}))
    await asyncio.sleep(600)
    assert {name for name in names(harness) if name.startswith("example.org")} == own_images


@pytest.mark.parametrize("count", [5, 50])
async def test_image_gc_removes_unused_names_of_a_running_image_only_if_it_has_many(tmp_path, count):
    pulled = PulledImages(tmp_path / "pulled", lambda: 0.0)
    tags = [f"example.org/app{number}:1" for number in range(count)]
    # The first tag has moved often, and each of its manifests has the same configuration.
    pulls = [(tags[0], f"sha256:{number}") for number in range(8)] + [(tag, "sha256:0") for tag in tags[1:]]
    digests = [f"{tag.removesuffix(':1')}@{digest}" for tag, digest in pulls]
    for (tag, _), digest in zip(pulls, digests, strict=True):
        await pulled.begin(tag)
        await pulled.add(tag, "a", None, digests=[digest], names=["example.org/preloaded:1"])
        pulled.end(tag)
    stored = ImageInfo(id="a", names=(*tags, "example.org/preloaded:1"), digests=(*digests,), is_pulled=True)
    images = AsyncMock(list=AsyncMock(return_value=[stored]))
    pins = PodImages(fallbacks=(ImagePin(image=tags[0], digest="sha256:0"),))
    pod = build_pod("p", container={"image": tags[0]}, annotations={IMAGES_ANNOTATION: encode(pins)})
    await ImageGc(
        settings=replace(SETTINGS, pinned=(tags[1],)),
        board=Mock(stats=lambda **_: USAGE),
        images=images,
        pulled=pulled,
        imported=Mock(ids={tags[2]: "a"}),
        pushed=Mock(references=lambda: {tags[3]: "default"}),
        handovers=(),
        containers=Mock(all=list),
        pods=lambda: [pod],
        events=Mock(),
        errors=ObjectErrors(),
        clock=lambda: 1000,
    ).collect()
    has_many = count == 50
    expected = {
        *tags[4:],
        *(f"example.org/app{number}:edgekube-digest-sha256-0" for number in range(4, count)),
        *(f"example.org/app0:edgekube-digest-sha256-{number}" for number in (1, 2, 3)),
    }
    assert {call.args[0] for call in images.untag.mock_calls} == (expected if has_many else set())
    images.remove.assert_not_called()
    assert pulled.ids_of(tags[0], "sha256:0") == ["a"]
    assert bool(pulled.ids_of(tags[0], "sha256:1")) is not has_many
    assert await pulled.may_use(tags[0], "a", ())
    assert await pulled.may_use(tags[4], "a", ()) is not has_many


async def test_image_gc_keeps_a_name_that_a_pod_starts_to_use_during_the_removal_of_other_names(tmp_path):
    pulled = PulledImages(tmp_path / "pulled", lambda: 0.0)
    tags = [f"example.org/app:{number}" for number in range(40)]
    digest = "example.org/app@sha256:0"
    for tag in tags:
        await pulled.begin(tag)
        await pulled.add(tag, "a", None, digests=[digest])
        pulled.end(tag)
    pods = []
    images = AsyncMock()
    images.list.return_value = [ImageInfo(id="a", names=tuple(tags), digests=(digest,), is_pulled=True)]
    images.untag.side_effect = lambda _name: pods.append(build_pod("p", container={"image": tags[-1]}))
    await ImageGc(
        settings=SETTINGS,
        board=Mock(stats=lambda **_: USAGE),
        images=images,
        pulled=pulled,
        imported=Mock(ids={}),
        pushed=Mock(references=dict),
        handovers=(),
        containers=Mock(all=list),
        pods=lambda: pods,
        events=Mock(),
        errors=ObjectErrors(),
        clock=lambda: 1000,
    ).collect()
    assert [call.args[0] for call in images.untag.mock_calls] == tags[:-1]
    assert await pulled.may_use(tags[-1], "a", ())


APP = "example.org/app:1"
PIN = ImagePin(image=APP, digest="sha256:0")
PUSH_PIN = ImagePin(image="app:1", digest="sha256:0", source="Push")
PUSH = pinned_reference("default", PUSH_PIN)


def pods_with(annotation, value):
    return lambda: [build_pod("p", namespace="default", annotations={annotation: encode(value)})]


async def collector_of(tmp_path, tags, **overrides):
    """Return an ImageGc with a maximum age of 500 seconds, and a runtime with an image from the time 0."""
    pulled = PulledImages(tmp_path / "pulled", lambda: 0.0)
    for tag in tags:
        await pulled.begin(tag)
        await pulled.add(tag, "a", None, digests=[f"{tag}@sha256:0"])
        pulled.end(tag)
    images = AsyncMock()
    images.list.return_value = [ImageInfo(id="a", names=tags, is_pulled=True)]
    defaults = {
        "settings": replace(SETTINGS, max_age=500.0),
        "board": Mock(stats=lambda **_: USAGE),
        "imported": Mock(ids={}),
        "pushed": Mock(references=dict),
        "handovers": (),
        "containers": Mock(all=list),
        "pods": list,
        "clock": lambda: 1000,
    }
    return ImageGc(
        images=images, pulled=pulled, events=Mock(), errors=ObjectErrors(), **defaults | overrides
    ), images


@cases(
    "name, users",
    {
        "unused": (APP, {}),
        "unused push": (PUSH, {}),
        "pods are not loaded": (APP, {"pods": lambda: None}),
        "undo": (APP, {"pods": pods_with(IMAGES_ANNOTATION, PodImages(spares=(PIN,)))}),
        "next revision": (
            APP,
            {"pods": pods_with(UPDATE_ANNOTATION, PodUpdate(id="1", images=(), pins=(PIN,)))},
        ),
        "rollback to a push": (
            PUSH,
            {"pods": pods_with(IMAGES_ANNOTATION, PodImages(fallbacks=(PUSH_PIN,)))},
        ),
        "newest push": (PUSH, {"pushed": Mock(references=lambda: {PUSH: "default"})}),
        "handover": (
            APP,
            {
                "handovers": [
                    Handover(namespace="default", revision="new", image_ids={APP: "a"}, fallback_ids=set())
                ]
            },
        ),
    },
)
async def test_image_gc_keeps_the_image_and_the_name_that_a_pod_may_need(tmp_path, monkeypatch, name, users):
    monkeypatch.setattr(f"{ImageGc.__module__}.MAX_NAMES", 1)
    collector, images = await collector_of(tmp_path, (name,), **users)
    await collector.collect()
    is_untagged = name in {call.args[0] for call in images.untag.mock_calls}
    assert is_untagged == images.remove.called == (not users)


async def test_maximum_age_of_an_image_counts_from_its_last_use(tmp_path):
    pods = [build_pod("p", container={"image": APP})]
    clock = Mock()
    collector, images = await collector_of(tmp_path, (APP,), pods=lambda: pods, clock=clock)
    for now, is_removed in ((1000, False), (1400, False), (1600, True)):
        clock.return_value = now
        await collector.collect()
        assert images.remove.called is is_removed
        pods.clear()


@pytest.mark.parametrize("is_running", [False, True])
async def test_image_of_the_gate_is_removed_unless_its_pod_runs(tmp_path, is_running):
    pods = [build_pod("gate", container={"image": GATE_IMAGE})] * is_running
    collector, images = await collector_of(tmp_path, (), pods=lambda: pods)
    images.list.return_value = [ImageInfo(id="gate", names=(GATE_IMAGE,))]
    await collector.collect()
    assert images.remove.called is not is_running


async def test_disk_pressure_removes_partial_downloads_which_otherwise_stay(tmp_path):
    collector, images = await collector_of(tmp_path, (APP,))
    await collector.collect()
    images.remove_partial_downloads.assert_not_called()
    await collector.delete_unused()
    images.remove_partial_downloads.assert_awaited_once()


async def test_removed_image_is_kept_when_the_owner_loads_it_again(tmp_path):
    clock = Mock(return_value=1000)
    collector, images = await collector_of(tmp_path, (APP,), clock=clock)
    await collector.collect()
    images.remove.assert_called()
    images.remove.reset_mock()
    loaded = ImageInfo(id="a", names=(APP,))
    for stored in ([], [loaded], [loaded]):
        images.list.return_value = stored
        clock.return_value += 1000
        await collector.collect()
    images.remove.assert_not_called()
