"""Tests which images and pull Secrets the standby nodes of a volume receive."""

import pytest

from edgekube.server.controllers.volumes.local_volumes.images import standby_images
from tests.support.controllers.local_volumes import CLAIM, pod, state, volume
from tests.support.tables import cases


def pod_with(image, digest=""):
    pins = f'{{"pins": [{{"image": "{image}", "digest": "{digest}"}}]}}' if digest else "{}"
    return pod("", containers=[{"name": "db", "image": image}], annotations={"edgekube.io/images": pins})


def test_one_forbidden_standby_withholds_the_pull_secrets():
    current = volume(roles={"c": "Standby"})
    trusted = {"labels": {"trusted": "yes"}}
    user = pod(nodeSelector=trusted["labels"], imagePullSecrets=[{"name": "pull"}])
    fields = {"claim": CLAIM, "pods": [user], "b": trusted}
    assert standby_images(state(current, c=trusted, **fields)).pull_secrets == ("pull",)
    assert standby_images(state(current, **fields)) is None


@pytest.mark.parametrize(
    ("claim", "copies", "is_kept"), [(CLAIM, 2, True), (None, 2, False), (CLAIM, 1, False)]
)
def test_images_are_withdrawn_with_the_claim_or_the_copies(claim, copies, is_kept):
    previous = standby_images(state(claim=CLAIM, pods=[pod()]))
    assert bool(standby_images(state(volume(standbyImages=previous, copies=copies), claim=claim))) is is_kept


def test_each_image_keeps_its_pull_policy():
    policies = {"a": "Always", "b": "IfNotPresent", "c": "Never"}
    containers = [{"name": name, "image": name, "imagePullPolicy": each} for name, each in policies.items()]
    found = standby_images(state(claim=CLAIM, pods=[pod(containers=containers)]))
    assert (found.images, found.always_pull, found.never_pull) == (("a", "b", "c"), ("a",), ("c",))


@cases(
    "pods, template, image, digests",
    {
        "template is not rolled out yet": ([pod_with("v1", "old")], "v2", "v1", ["old"]),
        "pod has no pin anymore": ([pod_with("v1")], "v1", "v1", []),
        "no pod": ([], "v1", "v1", ["old"]),
        "no pod and a new template": ([], "v2", "v2", []),
    },
)
def test_standby_has_the_image_of_the_pod_or_else_of_its_template(pods, template, image, digests):
    current = volume(standbyImages=standby_images(state(claim=CLAIM, pods=[pod_with("v1", "old")])))
    found = standby_images(state(current, claim=CLAIM, pods=pods, next_pods=[pod_with(template)]))
    assert (found.images, [each.digest for each in found.pins]) == ((image,), digests)
