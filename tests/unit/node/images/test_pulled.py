"""An image that is on the node is for pods that could have pulled it (KEP-2535)."""

import base64
import json
from dataclasses import replace

import pytest

from edgekube.api.types import core_v1, meta_v1
from edgekube.node.images.pulled import PulledImages, PullLogin
from edgekube.runtime.base import ImageInfo, RegistryCredentials
from tests.support.node.pulled_images import runs, waits_for

IMAGE = "127.0.0.1:5/private:1"
ANN, BOB = (PullLogin(RegistryCredentials(name, "secret"), f"uid-{name}") for name in ("ann", "bob"))


@pytest.fixture
def private(rig):
    """A node where `ann` of namespace a pulled a private image, which is there; c has her login too."""
    rig.machine.private[IMAGE] = ANN.credentials
    for namespace, user in (("a", "ann"), ("b", "bob"), ("c", "ann")):
        login = {"auths": {"127.0.0.1:5": {"username": user, "password": "secret"}}}
        data = {".dockerconfigjson": base64.b64encode(json.dumps(login).encode()).decode()}
        meta = meta_v1.ObjectMeta(namespace=namespace, name="pull", uid=f"uid-{namespace}")
        rig.cache.secrets.set(core_v1.Secret(metadata=meta, data=data, type="kubernetes.io/dockerconfigjson"))
    return rig


def wants(pod_of, namespace, policy="IfNotPresent", secret="pull"):
    spec = {
        "containers": [{"name": "main", "image": IMAGE, "imagePullPolicy": policy}],
        "imagePullSecrets": [{"name": secret}],
    }
    return pod_of(spec, name=policy.lower(), uid=f"uid-{namespace}-{policy}", namespace=namespace)


@pytest.mark.attack("pod", "uses another namespace's private image")
@pytest.mark.looptime
async def test_a_private_image_is_for_those_who_can_pull_it(private, pod_of):
    rig = private
    rig.start()
    first = wants(pod_of, "a")
    rig.put(first)
    await rig.until(lambda: runs(rig, first))
    assert rig.machine.pulls == [IMAGE]

    await rig.stop()  # What is known outlives the agent.
    rig.start()
    strangers = wants(pod_of, "b"), wants(pod_of, "b", "Never"), wants(pod_of, "d", secret="none")
    for pod in strangers:
        rig.put(pod)
    await rig.until(
        lambda: (
            [waits_for(rig, pod) for pod in strangers]
            == ["ErrImagePull", "ErrImageNeverPull", "ErrImagePull"]
        )
    )
    assert any("does not have the proper credentials" in event.message for event in rig.notes.events)

    # The same login from another Secret needs no registry.
    same = wants(pod_of, "c", "Never")
    rig.put(same)
    await rig.until(lambda: runs(rig, same))


def images(path):
    return PulledImages(path / "deep" / "pulled.json", lambda: 5.5)


async def test_who_pulled_is_remembered(tmp_path):
    first = images(tmp_path)
    assert await first.may_use(IMAGE, "i", ())  # Preloaded: for all.
    await first.begin(IMAGE)
    # A crash now: nobody knows whose it is.
    assert not await images(tmp_path).may_use(IMAGE, "i", (ANN,))
    await first.add(IMAGE, "sha256:i", ANN)
    rotated = PullLogin(RegistryCredentials("ann", "new"), ANN.secret)
    for login, may in ((ANN, True), (replace(ANN, secret="other"), True), (rotated, True), (BOB, False)):
        assert await images(tmp_path).may_use(IMAGE, "i", (login,)) is may, login
    assert not await first.may_use("i", "i", (ANN,))  # By its id, which podman takes for a name.
    assert b'"secret"' not in (tmp_path / "deep" / "pulled.json").read_bytes()
    await first.add(IMAGE, "i", None)
    assert await images(tmp_path).may_use(IMAGE, "i", ())


async def test_a_pull_that_tells_nothing_new_writes_nothing(tmp_path):
    kept = images(tmp_path)
    await kept.begin(IMAGE)
    await kept.add(IMAGE, "i", ANN)
    before = (tmp_path / "deep" / "pulled.json").stat()
    await kept.begin(IMAGE)
    await kept.add(IMAGE, "i", ANN)
    assert (tmp_path / "deep" / "pulled.json").stat() == before


async def test_images_that_are_gone_are_forgotten(tmp_path):
    kept = images(tmp_path)
    other = "127.0.0.1:5/other:1"
    for name, identity in ((IMAGE, "i"), (other, "o")):
        await kept.begin(name)
        await kept.add(name, identity, ANN)
    assert ("i" in kept, kept.at("i"), kept.at("x")) == (True, 5.0, None)
    await kept.keep(())
    assert "o" not in images(tmp_path)


async def test_a_damaged_file_opens_nothing(tmp_path):
    kept = images(tmp_path)
    await kept.begin(IMAGE)
    (tmp_path / "deep" / "pulled.json").write_bytes(b"{torn")
    assert not await images(tmp_path).may_use("127.0.0.1:5/other:1", "i", ())


@pytest.mark.looptime
@pytest.mark.parametrize("is_pulled", [False, True])
async def test_a_pull_takes_a_preloaded_image_from_nobody(private, pod_of, is_pulled):
    rig = private
    rig.machine.add_image(IMAGE)
    rig.start()
    first = wants(pod_of, "a" if is_pulled else "b", "Always")
    rig.put(first)
    await rig.until(lambda: runs(rig, first) if is_pulled else waits_for(rig, first) == "ErrImagePull")
    await rig.stop()
    rig.start()
    other = wants(pod_of, "d", "Never", secret="none")
    rig.put(other)
    await rig.until(lambda: runs(rig, other))


async def test_what_a_pull_has_just_brought_is_not_preloaded(tmp_path):
    kept = images(tmp_path)
    by_digest = f"127.0.0.1:5/private@sha256:{'a' * 64}"
    await kept.begin(IMAGE, public=ImageInfo(id="old", names=(IMAGE,)))
    await kept.begin(by_digest, public=ImageInfo(id="new", names=(IMAGE,), digests=(by_digest,)))
    await kept.add(IMAGE, "new", ANN)
    assert await kept.may_use(IMAGE, "old", ())
    assert not await kept.may_use(IMAGE, "new", ())
    assert not await kept.may_use(by_digest, "new", ())
