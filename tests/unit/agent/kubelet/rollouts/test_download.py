"""Tests that a node downloads a pod's next images while the pod keeps running. Time is virtual."""

import asyncio
import base64
import json
import time

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.images.manager import ImageUnavailable
from edgekube.agent.kubelet.kubelet import KubeletHooks
from edgekube.agent.kubelet.rollouts.download import classify_error, own_images
from edgekube.api.edge.budgets import METERED_HOURS
from edgekube.api.edge.image_pins import IMAGE_DIGESTS, IMAGES_ANNOTATION, ImagePin, PodImages
from edgekube.api.edge.pod_rollouts import (
    DOWNLOAD_CAUSE,
    DOWNLOADS_FOR_ANNOTATION,
    UPDATE_ANNOTATION,
    UPDATE_DIGESTS,
    UPDATE_READY,
    MaintenanceWindow,
    PodUpdate,
)
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.config.kubelet import ImageGcSettings
from edgekube.host.runtime.base import (
    ImagePullError,
    NoRoomForImage,
    RegistryCredentials,
    RegistryUnavailable,
)
from edgekube.testing.runtime.runtime import FakeImages
from tests.support.kubelet.updates import NEW, OLD, annotated, announcing, app_pod, on_trial, replacing
from tests.support.tables import cases

pytestmark = pytest.mark.looptime
POD = app_pod("old", OLD)
ALWAYS = {"imagePullPolicy": "Always"}


def pinned(pod, digest=""):
    return annotated(pod, IMAGES_ANNOTATION, PodImages(pins=(ImagePin(image=OLD, digest=digest),)))


def hours_from_now(node, start, end):
    """Return a range of local time whose limits are given in minutes from now."""
    return "-".join(time.strftime("%H:%M", time.localtime(node.now() + 60 * each)) for each in (start, end))


def reasons(node):
    """Return each reason that the condition UpdateReady has had, in order."""
    conditions = (each for status in node.reporter.statuses["old"] for each in status.conditions)
    return list(dict.fromkeys(each.reason for each in conditions if each.type == UPDATE_READY))


async def test_announced_image_is_downloaded_while_the_pod_keeps_running(node):
    await node.run_pod(POD)
    node.put(announcing(POD, NEW))
    assert await node.reach("old", UPDATE_READY, "Downloaded") == "Update u1: The images are on the node."
    assert node.condition("old", UPDATE_READY)[0] == "True"
    node.put(POD)
    await node.reach("old", UPDATE_READY, "")
    assert (node.machine.pulls, node.machine.history) == ([OLD, NEW], [{OLD}])
    assert not node.config().switches.exists()


async def test_unknown_tag_fails_the_download_and_is_reported_only_once(node):
    await node.run_pod(POD)
    node.machine.pull_errors[NEW] = "manifest unknown"
    node.put(announcing(POD, NEW))
    assert "manifest unknown" in await node.reach("old", UPDATE_READY, "DownloadFailed")
    reports = len(node.reporter.statuses["old"])
    node.machine.pull_errors[NEW] = "manifest unknown, request 2"
    await node.until(lambda: node.machine.pulls.count(NEW) == 4, 200)
    assert len(node.reporter.statuses["old"]) == reports
    node.go_online()
    await node.reach("old", UPDATE_READY, "Downloaded")
    assert node.machine.history == [{OLD}]


async def test_lost_connection_never_fails_the_download(node):
    await node.run_pod(POD)
    # A connection that breaks during a pull can cause an error of any kind.
    node.machine.fail("pull", ImagePullError("the layer is truncated"))
    node.go_offline()
    node.put(announcing(POD, NEW))
    await node.until(lambda: "no route to host" in node.condition("old", UPDATE_READY)[2])
    await asyncio.sleep(100)
    assert node.condition("old", DOWNLOAD_CAUSE) == ("True", "RegistryUnreachable", NEW)
    node.go_online()
    await node.reach("old", UPDATE_READY, "Downloaded")
    assert reasons(node) == ["Downloading", "DownloadBlocked", "Downloaded"]


async def test_download_waits_for_its_pull_secret(node):
    await node.run_pod(POD)
    node.machine.private[NEW] = RegistryCredentials("user", "password")
    node.put(announcing(POD, NEW, pull_secrets=("login",)))
    await node.until(lambda: "the pull Secret login is missing" in node.condition("old", UPDATE_READY)[2])
    config = json.dumps({"auths": {"example.org": {"username": "user", "password": "password"}}})
    node.cache.secrets.set(
        core_v1.Secret(
            metadata=meta_v1.ObjectMeta(name="login", namespace="default", uid="s"),
            data={".dockerconfigjson": base64.b64encode(config.encode()).decode()},
        )
    )
    await node.reach("old", UPDATE_READY, "Downloaded", seconds=5)
    assert reasons(node) == ["Downloading", "Downloaded"]


async def test_large_download_waits_until_the_metered_hours_are_over(node):
    annotations = {METERED_HOURS: hours_from_now(node, -5, 3)}
    node.cache.nodes.set(core_v1.Node(metadata=meta_v1.ObjectMeta(name="pi", annotations=annotations)))
    node.machine.download_bytes[NEW] = 10**8
    await node.run_pod(POD)
    node.put(announcing(POD, NEW))
    assert METERED_HOURS in await node.reach("old", UPDATE_READY, "DownloadDeferred")
    await node.reach("old", UPDATE_READY, "Downloaded")
    assert node.machine.history == [{OLD}]


async def test_update_is_ready_only_in_its_window_and_with_a_trusted_clock(node):
    trusted = asyncio.Event()
    node.hooks = KubeletHooks(is_clock_trusted=trusted.is_set)
    await node.run_pod(POD)
    window = MaintenanceWindow(hours=hours_from_now(node, -1, 3))
    node.put(announcing(POD, NEW, window=window))
    assert "clock is synchronized" in await node.reach("old", UPDATE_READY, "OutsideWindow")
    trusted.set()
    await node.reach("old", UPDATE_READY, "Downloaded")
    assert window.hours in await node.reach("old", UPDATE_READY, "OutsideWindow")
    assert node.condition("old", UPDATE_READY)[0] == "False"


async def test_downloaded_image_is_protected_from_garbage_collection(node):
    node.settings = {"image_gc": ImageGcSettings(min_age=0, max_age=1)}
    await node.run_pod(announcing(POD, NEW))
    await node.reach("old", UPDATE_READY, "Downloaded")
    await asyncio.sleep(650)
    assert len(node.machine.images) == 2
    node.put(POD)
    await node.until(lambda: len(node.machine.images) == 1, 650)


async def test_pod_keeps_its_own_image_after_the_download_has_moved_its_tag(node):
    container = replace(POD.spec.containers[0], image_pull_policy="Always")
    pod = replace(POD, spec=replace(POD.spec, containers=(container,)))
    await node.run_pod(pod)
    own_id = node.machine.image(OLD).info.id
    node.machine.untag(OLD)
    node.put(announcing(pod, OLD, always_pull=(OLD,)))
    await node.reach("old", UPDATE_READY, "Downloaded")
    assert node.machine.image(OLD).info.id != own_id
    node.go_offline()
    await node.reboot()
    await node.runs_only(OLD)
    assert {info.image_id for info in node.containers()} == {own_id}


@pytest.mark.parametrize("is_downloaded", [True, False])
async def test_downloaded_image_starts_without_its_registry_after_a_power_cut(node, is_downloaded):
    container = replace(POD.spec.containers[0], image=NEW, image_pull_policy="Always")
    await node.run_pod(announcing(POD, NEW, always_pull=(NEW,)) if is_downloaded else app_pod("old", NEW))
    await asyncio.sleep(5)
    node.go_offline()
    await node.reboot()
    node.put(replace(app_pod("new", NEW), spec=replace(POD.spec, containers=(container,))))
    await asyncio.sleep(20)
    assert node.reporter.statuses["new"][-1].phase == ("Running" if is_downloaded else "Pending")


@pytest.mark.parametrize(("prepare", "digest"), [(on_trial, "announced"), (replacing, "own")])
@pytest.mark.parametrize("is_recovery", [False, True])
def test_trial_downloads_with_the_pins_and_the_urgency_of_the_new_revision(prepare, digest, is_recovery):
    pod = prepare(pinned(POD, digest="own"))
    pins = (ImagePin(image=OLD, digest="announced"),)
    update = PodUpdate(id="u1", images=(OLD,), pins=pins, is_recovery=is_recovery)
    request = own_images(pod, "u1", update=update)
    assert (request.pins[0].digest, request.is_recovery) == (digest, is_recovery)


@pytest.mark.parametrize(
    ("reason", "cause", "expected"),
    [
        ("ErrImagePull", None, ("DownloadBlocked", "PullSecretMissing")),
        ("ErrImagePull", NoRoomForImage("no room"), ("DownloadBlocked", "ImageDiskFull")),
        ("InvalidImageName", None, ("DownloadFailed", "InvalidImageName")),
    ],
)
def test_missing_pull_secret_does_not_hide_another_cause(reason, cause, expected):
    error = ImageUnavailable(reason, "failed", retry_after=1)
    error.__cause__ = cause
    progress = classify_error(error, NEW, missing_secret="login")
    assert (progress.reason, progress.cause) == expected


async def test_neither_a_pull_secret_nor_a_closed_window_hides_a_failed_download(node):
    node.cache.secrets.set(core_v1.Secret(metadata=meta_v1.ObjectMeta(name="login", namespace="default")))
    node.machine.pull_errors[NEW] = "manifest unknown"
    window = MaintenanceWindow(hours=hours_from_now(node, 60, 120))
    await node.run_pod(announcing(POD, NEW, pull_secrets=("login",), window=window))
    await node.reach("old", UPDATE_READY, "DownloadFailed", seconds=5)


async def test_withdrawn_download_stops_and_can_begin_again(node):
    node.machine.pull_errors[NEW] = "manifest unknown"
    await node.run_pod(announcing(POD, NEW))
    node.put(POD)
    node.go_online()
    node.machine.pulls.clear()
    await asyncio.sleep(5)
    assert node.machine.pulls == []
    node.put(announcing(POD, NEW))
    await node.reach("old", UPDATE_READY, "Downloaded", seconds=5)


async def test_update_is_blocked_if_the_node_would_refuse_the_downloaded_image(node):
    outline = app_pod("new", NEW, container={"securityContext": {"runAsNonRoot": True}}).spec
    await node.run_pod(announcing(POD, NEW, outlines=(outline,)))
    assert "runAsNonRoot" in await node.reach("old", UPDATE_READY, "DownloadBlocked", seconds=5)
    node.put(announcing(POD, NEW, update_id="u2", outlines=(app_pod("new", NEW).spec,)))
    await node.reach("old", UPDATE_READY, "Downloaded", seconds=5)


async def test_pod_that_only_downloads_never_runs(node):
    pod = replace(
        POD, metadata=replace(POD.metadata, annotations={DOWNLOADS_FOR_ANNOTATION: "Deployment/app"})
    )
    node.start()
    node.put(announcing(pod, NEW))
    await asyncio.sleep(2)
    assert (node.condition("old", UPDATE_READY)[:2], node.machine.history) == (("True", "Downloaded"), [])


async def test_node_reports_the_digests_of_pinned_images(node):
    def report_about(image):
        return f"{image}@{node.machine.image(image).info.digests[0].partition('@')[2]}"

    await node.run_pod(pinned(POD))
    await node.reach("old", IMAGE_DIGESTS, "Pulled", seconds=5)
    assert node.condition("old", IMAGE_DIGESTS) == ("True", "Pulled", report_about(OLD))
    pod = announcing(pinned(POD), NEW, pins=(ImagePin(image=NEW),))
    node.put(pod)
    await node.reach("old", UPDATE_READY, "Downloaded", seconds=5)
    assert node.condition("old", UPDATE_DIGESTS) == ("True", "Pulled", f"Update u1: {report_about(NEW)}")
    # During a trial in place, the containers may belong to either revision.
    node.put(on_trial(pod))
    await node.reach("old", IMAGE_DIGESTS, "", seconds=5)


async def test_corrected_pin_ends_the_wait_for_a_moved_tag(node):
    node.start()
    node.put(pinned(POD, digest=f"sha256:{'0' * 64}"))
    await asyncio.sleep(2)
    assert node.machine.history == []
    node.put(pinned(POD))
    await node.runs_only(OLD, seconds=2)


@pytest.mark.parametrize(("has_pins", "keeps_image"), [(True, True), (False, False)])
async def test_only_a_pinned_pod_keeps_its_image_after_an_update(node, has_pins, keeps_image):
    pod = app_pod("old", OLD, container=ALWAYS)
    await node.run_pod(announcing(pod, NEW))
    node.put(pinned(pod) if has_pins else pod)
    await asyncio.sleep(1)
    node.machine.untag(OLD)
    node.machine.power_off()
    await node.until(lambda: len(node.containers()) == 2)
    first, second = node.containers()
    assert (first.image_id == second.image_id) is keeps_image


@cases(
    "owners, fields, phase",
    {
        "DaemonSet": (["DaemonSet"], {}, "Running"),
        "no owner": ([], {}, "Running"),
        "stays on the node": (["ReplicaSet"], {"keeps_node": True}, "Running"),
        "pinned": (["ReplicaSet"], {"pins": (ImagePin(image=NEW),)}, "Running"),
        "scheduled freely": (["ReplicaSet"], {}, "Pending"),
    },
)
async def test_replacement_of_a_deleted_pod_needs_no_registry(node, owners, fields, phase):
    references = tuple(
        meta_v1.OwnerReference(api_version="apps/v1", kind=kind, name="app", uid="app") for kind in owners
    )
    old = replace(POD, metadata=replace(POD.metadata, owner_references=references))
    await node.run_pod(announcing(old, NEW, update_id="next-1", always_pull=(NEW,), **fields))
    await node.reach("old", UPDATE_READY, "Downloaded", seconds=5)
    node.machine.pull_errors[NEW] = "access denied"
    node.delete(old)
    new = app_pod("new", NEW, container=ALWAYS)
    node.put(replace(new, metadata=replace(new.metadata, labels={"pod-template-hash": "next"})))
    await asyncio.sleep(2)
    assert node.reporter.last("new").phase == phase


@pytest.mark.parametrize(("pins", "kept"), [((ImagePin(image=NEW),), {OLD, NEW}), ((), {NEW})])
async def test_image_of_a_deleted_pod_is_kept_if_a_rollback_may_need_it(node, monkeypatch, pins, kept):
    monkeypatch.setattr("edgekube.agent.kubelet.eviction.image_garbage_collection.PERIOD_SECONDS", 2)
    node.settings = {"image_gc": ImageGcSettings(min_age=0, max_age=1)}
    await node.run_pod(announcing(POD, NEW, pins=pins))
    await node.reach("old", UPDATE_READY, "Downloaded", seconds=5)
    node.delete(POD)
    await node.until(lambda: node.reporter.gone == ["old"])
    node.cache.pods.delete(key_of(POD))
    await asyncio.sleep(10)
    assert {name for image in node.machine.images.values() for name in image.info.names} == kept


async def test_metered_hours_interrupt_a_running_download(node, monkeypatch):
    pull = FakeImages.pull

    async def pull_slowly(*arguments, **options):
        if not options.get("max_bytes"):
            await asyncio.sleep(3600)
        return await pull(*arguments, **options)

    await node.run_pod(POD)
    monkeypatch.setattr(FakeImages, "pull", pull_slowly)
    node.machine.download_bytes[NEW] = 10**8
    node.put(announcing(POD, NEW))
    await node.reach("old", UPDATE_READY, "Downloading", seconds=5)
    annotations = {METERED_HOURS: hours_from_now(node, -5, 30)}
    node.cache.nodes.set(core_v1.Node(metadata=meta_v1.ObjectMeta(name="pi", annotations=annotations)))
    await node.reach("old", UPDATE_READY, "DownloadDeferred", seconds=70)


async def test_new_pull_secret_causes_a_single_retry(node):
    for _ in range(10):
        node.machine.fail("pull", RegistryUnavailable("no route to host"))
    node.machine.add_image(OLD)
    await node.run_pod(announcing(POD, NEW, pull_secrets=("login",)))
    metadata = meta_v1.ObjectMeta(name="login", namespace="default")
    node.cache.secrets.set(core_v1.Secret(metadata=metadata))
    await asyncio.sleep(1)
    assert len(node.machine.failures["pull"]) == 8


@pytest.mark.parametrize(("slow_image", "seconds"), [(NEW, 400), ("example.org/second:1", 60)])
async def test_download_that_has_resumed_is_no_longer_reported_as_blocked(
    node, monkeypatch, slow_image, seconds
):
    pull = FakeImages.pull

    async def pull_slowly(images, name, *arguments, **options):
        await asyncio.sleep(3600 if name == slow_image else 0)
        return await pull(images, name, *arguments, **options)

    await node.run_pod(POD)
    node.go_offline()
    node.put(annotated(POD, UPDATE_ANNOTATION, PodUpdate(id="u1", images=(NEW, "example.org/second:1"))))
    await node.reach("old", UPDATE_READY, "DownloadBlocked", seconds=25)
    monkeypatch.setattr(FakeImages, "pull", pull_slowly)
    node.go_online()
    await node.reach("old", UPDATE_READY, "Downloading", seconds=seconds)


async def test_long_pull_backoff_does_not_delay_the_report_of_a_blocked_download(node, monkeypatch):
    await node.run_pod(POD)
    # Earlier failures of the same image raise its backoff to five minutes.
    monkeypatch.setattr("edgekube.lib.backoff.Backoff.next", lambda *_: 300.0)
    node.go_offline()
    node.put(announcing(POD, NEW))
    await node.reach("old", UPDATE_READY, "DownloadBlocked", seconds=25)
