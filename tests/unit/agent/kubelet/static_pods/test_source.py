"""Test static pod manifests, static pod lifecycles without a server, and mirror pods."""

import asyncio
import json
import os

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.kubelet.static_pods.manifest import InvalidManifest, read_manifest
from edgekube.api.types import core_v1
from tests.support.kubelet.static_pods import POD, runs, write


def read(text, path="/m/web.yaml", node="pi"):
    return read_manifest(text.encode(), path=path, node=node, now=1e9)


def test_static_pod_manifest_gets_api_defaults_and_annotations():
    pod = read(POD)
    meta = pod.metadata
    spec = pod.spec
    assert (meta.name, meta.namespace, spec.node_name) == ("web-pi", "default", "pi")
    assert meta.annotations == {
        "kubernetes.io/config.hash": meta.uid,
        "kubernetes.io/config.seen": "2001-09-09T01:46:40Z",
        "kubernetes.io/config.source": "file",
    }
    assert spec.tolerations[-1] == core_v1.Toleration(operator="Exists", effect="NoExecute")
    assert spec.containers[0].resources.requests == {"cpu": "500m"}
    assert (spec.restart_policy, spec.dns_policy) == ("Always", "ClusterFirst")
    assert (spec.containers[0].termination_message_path, spec.priority) == (
        "/dev/termination-log",
        2_000_001_000,
    )


def test_static_pod_uid_depends_on_content_path_and_node():
    assert read(POD).metadata.uid == read(POD).metadata.uid
    others = {
        read(POD + "# x\n").metadata.uid,
        read(POD, path="/m/y").metadata.uid,
        read(POD, node="b").metadata.uid,
    }
    assert len(others | {read(POD).metadata.uid}) == 4


def test_static_pod_manifest_can_be_json():
    tree = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "j", "namespace": "x"},
        "spec": {"containers": [{"name": "a", "image": "b"}]},
    }
    assert read(json.dumps(tree)).metadata.namespace == "x"


def spec(**changes):
    fields = {"containers": [{"name": "a", "image": "b"}], **changes}
    return json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": fields})


@pytest.mark.parametrize(
    ("text", "expected_error"),
    [
        ("a: [", "invalid YAML"),
        ("", "must contain exactly one Pod"),
        (POD + "---" + POD, "2 documents"),
        ("[1]", "must contain exactly one Pod"),
        ("apiVersion: apps/v1\nkind: Deployment", "got apps/v1 Deployment"),
        (
            "apiVersion: v1\nkind: Pod\nspec: {containers: [{name: a, image: b}]}",
            "metadata.name: Required value",
        ),
        (POD.replace("name: web", "name: Web_1"), "metadata.name"),
        (POD.replace("image:", "imagee:"), "unknown field spec.containers[0].imagee"),
        (POD.replace("fake/sleep", "''"), "spec.containers[0].image"),
        (spec(containers=[]), "spec.containers"),
        (spec(serviceAccountName="x"), "serviceaccounts"),
        (spec(imagePullSecrets=[{"name": "x"}]), "secrets"),
        (spec(volumes=[{"name": "v", "configMap": {"name": "c"}}]), "configmaps"),
        (
            spec(volumes=[{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]),
            "persistentvolumeclaims",
        ),
        ("\x00\xff", "invalid YAML"),
    ],
)
def test_invalid_static_pod_manifest_gets_descriptive_error(text, expected_error):
    with pytest.raises(InvalidManifest) as caught:
        read(text)
    assert expected_error in str(caught.value)


@given(st.one_of(st.binary(max_size=60), st.text(max_size=60).map(str.encode)))
def test_arbitrary_bytes_as_static_pod_manifest_raise_invalid_manifest(data):
    with pytest.raises(InvalidManifest):
        read_manifest(data, path="x", node="n", now=0.0)


# The following tests run the kubelet with in-memory fakes.

pytest_looptime = pytest.mark.looptime


def uid_of(harness, name="web-pi"):
    return next((p.metadata.uid for p in harness.assembly._static if p.metadata.name == name), "")


def mirror_of(harness, pod, uid, **meta):
    annotations = {**pod.metadata.annotations, "kubernetes.io/config.mirror": pod.metadata.uid}
    fields = {"uid": uid, "annotations": annotations, "creation_timestamp": "", **meta}
    return msgspec.structs.replace(pod, metadata=msgspec.structs.replace(pod.metadata, **fields))


@pytest_looptime
async def test_static_pod_runs_without_server_and_stops_when_manifest_is_removed(harness):
    harness.cache.pods.synced.clear()
    path = write(harness, "web.yaml")
    harness.start()
    await runs(harness)
    assert harness.reporter.mirrors == []
    path.unlink()
    await runs(harness, 0)
    await harness.until(lambda: not harness.containers())
    assert not list((harness.folder / "pods").iterdir())


@pytest_looptime
async def test_a_restarted_agent_adopts_static_pods(harness):
    write(harness, "web.yaml")
    harness.start()
    await runs(harness)
    before = harness.containers()
    await harness.stop()
    harness.start()
    await asyncio.sleep(120)
    assert harness.containers() == before


@pytest_looptime
async def test_changing_a_static_pod_manifest_starts_the_new_pod_only_after_the_old_pod_stops(harness):
    write(harness, "web.yaml", POD.replace("fake/sleep", "fake/stubborn"))
    harness.start()
    await runs(harness)
    [old] = harness.containers()
    write(harness, "web.yaml")
    await asyncio.sleep(20)
    assert [i.id for i in harness.containers()] == [old.id]
    await harness.until(lambda: harness.containers() and harness.containers()[0].id != old.id, 60)
    await runs(harness)
    assert harness.containers()[0].image == "fake/sleep"


@pytest_looptime
async def test_invalid_static_pod_manifest_is_reported_and_other_static_pods_still_run(harness):
    write(harness, "bad.yaml", "kind: [")
    write(harness, "web.yaml")
    write(harness, "twin.yaml")
    harness.start()
    await runs(harness)
    await asyncio.sleep(60)
    invalid, twin = harness.hooks.problems.current
    assert invalid.reason == twin.reason == "StaticPodInvalid"
    assert "bad.yaml: invalid YAML" in invalid.message
    assert "web.yaml: twin.yaml already defines a pod with the same name" in twin.message
    assert len(harness.containers()) == 1
    (harness.folder / "manifests" / "twin.yaml").unlink()
    await harness.until(
        lambda: (
            uid_of(harness)
            == read(POD, path=str(harness.folder / "manifests" / "web.yaml"), node="pi").metadata.uid
        ),
        60,
    )


@pytest_looptime
async def test_agent_requests_a_mirror_pod_and_reports_the_static_pod_status_on_it(harness):
    write(harness, "web.yaml")
    harness.start()
    await harness.until(lambda: harness.reporter.mirrors)
    [pod] = harness.reporter.mirrors
    await runs(harness)
    assert harness.reporter.statuses == {}
    await asyncio.sleep(130)
    assert len(harness.reporter.mirrors) == 3
    harness.cache.pods.set(mirror_of(harness, pod, "mirror-1"))
    await harness.until(lambda: "mirror-1" in harness.reporter.statuses)
    assert harness.reporter.last("mirror-1").phase == "Running"
    assert len(harness.containers()) == 1
    await asyncio.sleep(130)
    assert len(harness.reporter.mirrors) == 3


@pytest_looptime
async def test_deleting_mirror_pod_does_not_stop_static_pod(harness):
    write(harness, "web.yaml")
    harness.start()
    await harness.until(lambda: harness.reporter.mirrors)
    pod = harness.reporter.mirrors.pop()
    mirror = mirror_of(harness, pod, "mirror-1")
    harness.cache.pods.set(mirror)
    await runs(harness)
    [before] = harness.containers()
    harness.cache.pods.set(mirror_of(harness, pod, "mirror-1", deletion_timestamp="2023-11-14T22:14:00Z"))
    await harness.until(lambda: "mirror-1" in harness.reporter.gone)
    harness.cache.pods.delete(("default", "web-pi"))
    await harness.until(lambda: harness.reporter.mirrors)
    harness.cache.pods.set(mirror_of(harness, pod, "mirror-2"))
    await harness.until(lambda: "mirror-2" in harness.reporter.statuses)
    assert [i.id for i in harness.containers()] == [before.id]
    assert pod.metadata.uid not in harness.reporter.gone


@pytest_looptime
async def test_mirror_pod_is_deleted_when_manifest_is_removed(harness):
    path = write(harness, "web.yaml")
    harness.start()
    await harness.until(lambda: harness.reporter.mirrors)
    harness.cache.pods.set(mirror_of(harness, harness.reporter.mirrors[0], "mirror-1"))
    await runs(harness)
    path.unlink()
    await harness.until(lambda: "mirror-1" in harness.reporter.gone)


@pytest_looptime
async def test_static_pod_source_ignores_directories_fifos_and_hidden_files(harness):
    write(harness, ".web.yaml.swp")
    (harness.folder / "manifests" / "more").mkdir()
    os.mkfifo(harness.folder / "manifests" / "pipe")
    harness.start()
    await asyncio.sleep(30)
    assert harness.containers() == []
    assert harness.reporter.reasons("v1/pods") == []


@pytest_looptime
async def test_regular_pod_with_static_pod_annotations_is_not_treated_as_a_static_pod(harness, pod_factory):
    harness.start()
    pod = pod_factory(
        {"containers": [{"name": "main", "resources": {"requests": {"cpu": "64"}}}]},
        annotations={"kubernetes.io/config.source": "file"},
    )
    harness.put(pod)
    await harness.until(
        lambda: "uid-web" in harness.reporter.statuses and harness.reporter.last().phase == "Failed"
    )
    assert harness.reporter.last().reason == "OutOfcpu"
    fake = pod_factory(name="fake", uid="uid-fake", annotations={"kubernetes.io/config.mirror": "x"})
    harness.put(fake)
    await harness.until(lambda: "uid-fake" in harness.reporter.gone)
    assert harness.containers() == []
