"""Tests the warning about an undo that cannot restore an image."""

import pytest

from edgekube.api.edge.pushed_images import pushed_image_name
from tests.support.tables import cases

APPS = "/apis/apps/v1/namespaces/default"
EARLY = "2000-01-01T00:00:00Z"
LATE = "2100-01-01T00:00:00Z"


def workload(image, restart, *, policy):
    meta = {"labels": {"app": "app"}, "annotations": {"kubectl.kubernetes.io/restartedAt": restart}}
    template = {"metadata": meta, "spec": {"containers": [{"name": "main", "image": image}]}}
    return {
        "metadata": {"name": "app", "annotations": {"edgekube.io/rollout-policy": policy} if policy else {}},
        "spec": {"selector": {"matchLabels": {"app": "app"}}, "template": template},
    }


@pytest.mark.parametrize("plural", ["deployments", "daemonsets"])
@cases(
    "image, pushed_at, policy, expected",
    {
        "pushed again": ("app:1", LATE, "", True),
        "pushed before the revision": ("app:latest", EARLY, "", False),
        "with a policy": ("app:1", LATE, "careful", False),
        "always pulled": ("app:latest", "", "", True),
        "pulled once": ("app:1", "", "", False),
    },
)
async def test_undo_warns_if_the_tag_may_name_another_image(api, plural, image, pushed_at, policy, expected):
    async def is_warned(restart):
        response = await api.send("PUT", f"{APPS}/{plural}/app", workload(image, restart, policy=policy))
        assert response.code == 200
        return any(image in value for name, value in response.headers if name.lower() == "warning")

    first = await api.post(f"{APPS}/{plural}", workload(image, "1", policy=policy))
    owner = {"apiVersion": "apps/v1", "kind": first["kind"], "name": "app", "uid": first["metadata"]["uid"]}
    meta = {"name": "app-1", "ownerReferences": [owner]}
    spec = {key: first["spec"][key] for key in ("selector", "template")}
    if plural == "deployments":
        await api.post(f"{APPS}/replicasets", {"metadata": meta, "spec": spec})
    else:
        await api.post(
            f"{APPS}/controllerrevisions", {"metadata": meta, "revision": 1, "data": {"spec": spec}}
        )
    if pushed_at:
        old, new = (f"sha256:{digit * 64}" for digit in "12")
        push = {"image": image, "digest": new, "previousDigests": [old], "pushedAt": pushed_at}
        await api.post(
            "/apis/edgekube.io/v1/namespaces/default/pushedimages",
            {"metadata": {"name": pushed_image_name(image)}, "spec": push},
        )
    assert not await is_warned("2")
    assert await is_warned("1") == expected
