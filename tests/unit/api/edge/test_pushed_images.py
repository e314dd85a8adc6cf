"""Tests the names and the validation of PushedImages."""

import json

import pytest

from edgekube.api import names
from edgekube.api.edge.pushed_images import pushed_image_name, pushed_image_names
from edgekube.api.errors import BadRequest, Invalid
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.client.base import ApiRequest
from tests.support.pods import build_pod
from tests.support.rollout_states import in_place

DIGEST = "sha256:" + "a" * 64


def test_spellings_of_one_image_name_share_a_pushed_image():
    same = ("app", "app:latest", "library/app")
    different = ("app:1", "app-latest", "me/app", "library/me/app", "localhost:5000/app", "example.org/app")
    different += ("localhost/app", "docker.io/library/app", "localhost/example.org/app")
    assert pushed_image_name("docker.io/app") == pushed_image_name("index.docker.io/library/app:latest")
    assert len(pushed_image_name("app").rpartition("-")[2]) >= 40
    assert len(set(map(pushed_image_name, same))) == 1
    assert len(set(map(pushed_image_name, (same[0], *different)))) == 1 + len(different)
    assert pushed_image_name(f"app:1@{DIGEST}") == ""


@pytest.mark.parametrize("image", ["app:1", "App.Example:5000/a_b/c:V1_", "a/" * 100 + "b:" + "_" * 100])
def test_name_of_a_pushed_image_is_a_dns_label(image):
    assert names.label(pushed_image_name(image)) == []


def test_pod_uses_the_images_of_all_its_containers_and_volumes_unless_it_is_a_mirror_pod():
    spec = {
        "initContainers": [{"name": "a", "image": "a:1"}],
        "containers": [{"name": "b", "image": "b:1"}, {"name": "pinned", "image": f"b@{DIGEST}"}],
        "ephemeralContainers": [{"name": "c", "image": "c:1"}],
        "volumes": [{"name": "d", "image": {"reference": "d:1"}}],
    }
    assert sorted(name[:4] for name in pushed_image_names(build_pod("p", spec))) == [
        "a-1-",
        "b-1-",
        "c-1-",
        "d-1-",
    ]
    assert not pushed_image_names(build_pod("p", spec, annotations={"kubernetes.io/config.mirror": "x"}))


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"image": "other:1"}, "metadata.name.*must be other-1-"),
        ({"image": f"app@{DIGEST}"}, "spec.image.*without a digest"),
        ({"image": None}, "spec.image: Required value"),
        ({"digest": "sha256:../../key"}, "spec.digest.*64 lowercase"),
        ({"previousDigests": ["../key"]}, r"spec.previousDigests\[0\]"),
        ({"previousDigests": [DIGEST] * 3}, "spec.previousDigests: Too many"),
        ({"pushedAt": "today"}, "spec.pushedAt.*RFC 3339"),
        ({"sizeBytes": "large"}, "sizeBytes"),
    ],
)
async def test_invalid_pushed_image_is_refused_with_the_name_of_the_field(api_transport, change, error):
    def create(spec):
        body = json.dumps({"metadata": {"name": pushed_image_name("app:1")}, "spec": spec}).encode()
        return api_transport.do(
            ApiRequest(verb="create", resource=PUSHED_IMAGES, namespace="default", body=body)
        )

    valid = {"image": "app:1", "digest": DIGEST}
    with pytest.raises((Invalid, BadRequest), match=error):
        await create(valid | change)
    await create(valid)


def test_pod_on_trial_still_uses_the_image_to_which_it_may_return():
    assert pushed_image_names(in_place("a", "Trial")) == set(map(pushed_image_name, ("app:old", "app:new")))
