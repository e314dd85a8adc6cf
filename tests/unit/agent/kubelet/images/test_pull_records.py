"""Test that a pod can use a cached image only if it could have pulled it (KEP-2535)."""

import asyncio
import base64
import json
from dataclasses import replace

import pytest

from edgekube.agent.kubelet.images.pull_records import PulledImages, PullLogin
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.runtime.base import ImageInfo, RegistryCredentials
from edgekube.host.runtime.podman import translate
from tests.support.kubelet.pulled_images import runs, waits_for

IMAGE = "127.0.0.1:5/private:1"
ANN, BOB = (PullLogin(RegistryCredentials(name, "secret"), f"uid-{name}") for name in ("ann", "bob"))


@pytest.fixture
def private(harness):
    """Return a node with a private registry image and pull Secrets in three namespaces.

    Namespaces a and c have valid credentials (ann). Namespace b has invalid ones (bob).
    """
    harness.machine.private[IMAGE] = ANN.credentials
    for namespace, user in (("a", "ann"), ("b", "bob"), ("c", "ann")):
        login = {"auths": {"127.0.0.1:5": {"username": user, "password": "secret"}}}
        data = {".dockerconfigjson": base64.b64encode(json.dumps(login).encode()).decode()}
        meta = meta_v1.ObjectMeta(namespace=namespace, name="pull", uid=f"uid-{namespace}")
        harness.cache.secrets.set(
            core_v1.Secret(metadata=meta, data=data, type="kubernetes.io/dockerconfigjson")
        )
    return harness


def private_image_pod(pod_factory, namespace, policy="IfNotPresent", secret="pull"):
    spec = {
        "containers": [{"name": "main", "image": IMAGE, "imagePullPolicy": policy}],
        "imagePullSecrets": [{"name": secret}],
    }
    return pod_factory(spec, name=policy.lower(), uid=f"uid-{namespace}-{policy}", namespace=namespace)


@pytest.mark.attack("pod", "uses another namespace's private image")
@pytest.mark.looptime
async def test_cached_private_image_requires_valid_pull_credentials(private, pod_factory):
    harness = private
    harness.start()
    first = private_image_pod(pod_factory, "a")
    harness.put(first)
    await harness.until(lambda: runs(harness, first))
    assert harness.machine.pulls == [IMAGE]

    await harness.stop()  # The pull records survive an agent restart.
    harness.start()
    unauthorized = (
        private_image_pod(pod_factory, "b"),
        private_image_pod(pod_factory, "b", "Never"),
        private_image_pod(pod_factory, "d", secret="none"),
    )
    for pod in unauthorized:
        harness.put(pod)
    await harness.until(
        lambda: (
            [waits_for(harness, pod) for pod in unauthorized]
            == ["ErrImagePull", "ErrImageNeverPull", "ErrImagePull"]
        )
    )
    assert any("does not have the proper credentials" in event.message for event in harness.reporter.events)

    # The same credentials from another Secret work without contacting the registry.
    same = private_image_pod(pod_factory, "c", "Never")
    harness.put(same)
    await harness.until(lambda: runs(harness, same))


def load_pulled_images(path):
    return PulledImages(path / "deep" / "pulled.json", lambda: 5.5)


async def test_image_pull_credentials_are_recorded_across_restarts(tmp_path):
    first = load_pulled_images(tmp_path)
    assert await first.may_use(IMAGE, "i", ())  # Every pod may use a preloaded image.
    await first.begin(IMAGE)
    # After a crash at this point, the credentials of the pull are unknown.
    assert not await load_pulled_images(tmp_path).may_use(IMAGE, "i", (ANN,))
    await first.add(IMAGE, "sha256:i", ANN)
    rotated = PullLogin(RegistryCredentials("ann", "new"), ANN.secret)
    for login, allowed in ((ANN, True), (replace(ANN, secret="other"), True), (rotated, True), (BOB, False)):
        assert await load_pulled_images(tmp_path).may_use(IMAGE, "i", (login,)) is allowed, login
    assert not await first.may_use("i", "i", (ANN,))  # Podman accepts an image ID as a name.
    assert b'"secret"' not in (tmp_path / "deep" / "pulled.json").read_bytes()
    await first.add(IMAGE, "i", None)
    assert await load_pulled_images(tmp_path).may_use(IMAGE, "i", ())


async def test_repeated_identical_image_pull_does_not_rewrite_the_record_of_its_credentials(tmp_path):
    pulled = load_pulled_images(tmp_path)
    await pulled.begin(IMAGE)
    await pulled.add(IMAGE, "i", ANN)
    before = (tmp_path / "deep" / "pulled.json").stat()
    await pulled.begin(IMAGE)
    await pulled.add(IMAGE, "i", ANN)
    assert (tmp_path / "deep" / "pulled.json").stat() == before


async def test_records_of_image_pull_credentials_are_dropped_when_the_image_is_removed(tmp_path):
    pulled = load_pulled_images(tmp_path)
    other = "127.0.0.1:5/other:1"
    for name, image_id in ((IMAGE, "i"), (other, "o")):
        await pulled.begin(name)
        await pulled.add(name, image_id, ANN)
    assert ("i" in pulled, pulled.at("i"), pulled.at("x")) == (True, 5.0, None)
    await pulled.keep(())
    assert "o" not in load_pulled_images(tmp_path)


async def test_damaged_records_of_image_pull_credentials_deny_access_to_cached_images(tmp_path):
    pulled = load_pulled_images(tmp_path)
    await pulled.begin(IMAGE)
    for file in tmp_path.rglob("pulled.json"):
        file.write_bytes(b"{torn")
    assert not await load_pulled_images(tmp_path).may_use("127.0.0.1:5/other:1", "i", ())


@pytest.mark.looptime
@pytest.mark.parametrize("is_pulled", [False, True])
async def test_preloaded_image_stays_usable_without_credentials_after_a_pod_tries_to_pull_it(
    private, pod_factory, is_pulled
):
    harness = private
    harness.machine.add_image(IMAGE)
    harness.start()
    first = private_image_pod(pod_factory, "a" if is_pulled else "b", "Always")
    harness.put(first)
    await harness.until(
        lambda: runs(harness, first) if is_pulled else waits_for(harness, first) == "ErrImagePull"
    )
    await harness.stop()
    harness.start()
    other = private_image_pod(pod_factory, "d", "Never", secret="none")
    harness.put(other)
    await harness.until(lambda: runs(harness, other))


async def test_newly_pulled_private_image_is_not_treated_as_preloaded(tmp_path):
    pulled = load_pulled_images(tmp_path)
    by_digest = f"127.0.0.1:5/private@sha256:{'a' * 64}"
    await pulled.begin(IMAGE, public=ImageInfo(id="old", names=(IMAGE,)))
    await pulled.begin(by_digest, public=ImageInfo(id="new", names=(IMAGE,), digests=(by_digest,)))
    await pulled.add(IMAGE, "new", ANN)
    assert await pulled.may_use(IMAGE, "old", ())
    assert not await pulled.may_use(IMAGE, "new", ())
    assert not await pulled.may_use(by_digest, "new", ())


async def test_loss_of_the_pull_records_is_remembered_after_the_next_pull(tmp_path):
    await load_pulled_images(tmp_path).begin(IMAGE)
    assert await load_pulled_images(tmp_path).may_use("127.0.0.1:5/other:1", "i", ())
    for file in tmp_path.rglob("pulled.json"):
        file.write_bytes(b"")
    await load_pulled_images(tmp_path).begin(IMAGE)
    assert not await load_pulled_images(tmp_path).may_use("127.0.0.1:5/other:1", "i", ())


@pytest.mark.looptime
async def test_name_of_a_failed_pull_is_dropped_once_its_image_can_no_longer_arrive(tmp_path):
    async def is_recorded_after(seconds):
        await asyncio.sleep(seconds)
        await pulled.keep(())
        return not await load_pulled_images(tmp_path).may_use(IMAGE, "i", ())

    pulled = load_pulled_images(tmp_path)
    await pulled.begin(IMAGE)
    assert await is_recorded_after(86400)
    pulled.end(IMAGE)
    assert await is_recorded_after(590)
    assert not await is_recorded_after(20)


@pytest.mark.looptime
async def test_failed_pull_does_not_expose_the_image_of_a_slower_pull_of_the_same_name(tmp_path):
    pulled = load_pulled_images(tmp_path)
    await pulled.begin(IMAGE)
    await pulled.begin(IMAGE)
    pulled.end(IMAGE)
    await asyncio.sleep(86400)
    await pulled.keep(())
    assert not await load_pulled_images(tmp_path).may_use(IMAGE, "i", ())


async def test_pull_of_a_copy_does_not_make_a_preloaded_image_private(tmp_path):
    records = PulledImages(tmp_path / "pulled", lambda: 0.0)
    names = ("localhost/app:1", "private.example/app:1", "hostile.example/copy:1")
    for name in names[1:]:
        await records.begin(name)
    await records.add(names[2], "id", None, names=names)
    assert [await records.may_use(name, "id", ()) for name in names] == [True, False, True]
    assert records.never_pulled() == {names[0]}


@pytest.mark.looptime
@pytest.mark.parametrize("is_preloaded", [False, True])
async def test_image_of_an_unfinished_pull_is_not_usable_by_its_id_or_digest(
    private, pod_factory, is_preloaded
):
    harness = private
    harness.start()
    if not is_preloaded:
        first = private_image_pod(pod_factory, "b")
        harness.put(first)
        await harness.until(lambda: waits_for(harness, first) == "ErrImagePull")
    image = harness.machine.image(harness.machine.add_image(IMAGE)).info
    for name, alias in (("id", f"sha256:{image.id}"), ("digest", image.digests[0])):
        spec = {"containers": [{"name": "main", "image": alias, "imagePullPolicy": "Never"}]}
        pod = pod_factory(spec, name=name, uid=name, namespace="d")
        harness.put(pod)
        await harness.until(
            lambda pod=pod: runs(harness, pod) or waits_for(harness, pod) == "ErrImageNeverPull"
        )
        assert bool(runs(harness, pod)) == is_preloaded


@pytest.mark.parametrize("name", ["a.example/app:edgekube-digest-sha256-0a", "127.0.0.1:9/edgekube-pull:1"])
def test_unrecorded_image_stays_private_after_its_tag_has_moved(tmp_path, name):
    for tags, is_private in (([name], True), ([name, "localhost/built:1"], False), ([], False)):
        image = translate.image({"Id": "i", "Size": 1, "RepoTags": tags})
        assert load_pulled_images(tmp_path).is_unrecorded_pull(image) == is_private


@pytest.mark.attack("user", "fills a node's memory with the records of changing pull credentials")
async def test_changing_credentials_replace_only_the_oldest_records_of_their_own_namespace(tmp_path):
    pulled = load_pulled_images(tmp_path)
    await pulled.add(IMAGE, "i", ANN, namespace="a")
    logins = [PullLogin(RegistryCredentials("bob", str(number)), f"uid-{number}") for number in range(33)]
    for login in logins:
        await pulled.add(IMAGE, "i", login, namespace="b")
    pulled = load_pulled_images(tmp_path)
    for login, allowed in ((ANN, True), (logins[0], False), (logins[1], True), (logins[-1], True)):
        assert await pulled.may_use(IMAGE, "i", (replace(login, secret=""),)) is allowed
        assert await pulled.may_use(IMAGE, "i", (replace(BOB, secret=login.secret),)) is allowed
