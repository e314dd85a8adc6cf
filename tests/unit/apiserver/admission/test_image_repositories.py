"""Tests that a user cannot choose the repository of a namespace or of a pushed image."""

import pytest

from edgekube.api.edge.pushed_images import pushed_image_name
from edgekube.api.kinds import core_v1 as core
from edgekube.apiserver.base.user import User
from tests.support.store.damage import damage

pytestmark = pytest.mark.attack("user", "downloads the pushed images of a deleted namespace")
NAMESPACES = "/api/v1/namespaces"
IMAGES = "/apis/edgekube.io/v1/namespaces/shop/pushedimages"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
TENANT = User("tenant", ("system:authenticated",))
ANNOTATION = "edgekube.io/image-repository"
FORMER = "shop.11111111-2222-3333-4444-555555555555"
NAME = pushed_image_name("app:1")


@pytest.fixture(autouse=True)
async def tenant(api):
    """Let the tenant write all namespaces and PushedImages, but not read the content of images."""
    resources = ["namespaces", "namespaces/status", "pushedimages", "pushedimages/status"]
    rule = {"apiGroups": ["*"], "resources": resources, "verbs": ["*"]}
    await api.post(f"{RBAC}/clusterroles", {"metadata": {"name": "tenant"}, "rules": [rule]})
    binding = {
        "metadata": {"name": "tenant"},
        "roleRef": {"kind": "ClusterRole", "name": "tenant", "apiGroup": "rbac.authorization.k8s.io"},
        "subjects": [{"kind": "User", "name": "tenant"}],
    }
    await api.post(f"{RBAC}/clusterrolebindings", binding)
    # A list request waits until the cache contains the binding.
    await api.get(f"{RBAC}/clusterrolebindings")


def with_repository(tree, repository):
    return tree | {"metadata": tree["metadata"] | {"annotations": {ANNOTATION: repository}}}


async def push(api):
    pushed = {"metadata": {"name": NAME}, "spec": {"image": "app:1", "digest": f"sha256:{'1' * 64}"}}
    return await api.post(IMAGES, with_repository(pushed, FORMER), user=TENANT)


@pytest.mark.parametrize("subresource", ["", "/status"])
async def test_user_cannot_set_or_change_a_repository(api, subresource):
    namespace = await api.post(NAMESPACES, {"metadata": {"name": "shop"}}, user=TENANT)
    await api.put(f"{NAMESPACES}/shop{subresource}", with_repository(namespace, FORMER), user=TENANT)
    own = {ANNOTATION: f"shop.{namespace['metadata']['uid']}"}
    pushed = await push(api)
    assert pushed["metadata"]["annotations"] == own
    changed = await api.put(f"{IMAGES}/{NAME}{subresource}", with_repository(pushed, FORMER), user=TENANT)
    assert changed["metadata"]["annotations"] == own


async def test_only_a_user_who_may_download_all_images_can_create_a_namespace_with_a_repository(api):
    namespace = {"metadata": {"name": "shop"}}
    refusal = await api.post(NAMESPACES, with_repository(namespace, FORMER), user=TENANT, code=403)
    assert "pushedimages/registry" in refusal["message"]
    for invalid in (FORMER.replace("shop", "bank"), f"{FORMER}/../bank"):
        refusal = await api.post(NAMESPACES, with_repository(namespace, invalid), code=403)
        assert "must be shop.UID" in refusal["message"]
    await api.post(NAMESPACES, with_repository(namespace, FORMER))
    await api.put(f"{NAMESPACES}/shop", namespace, user=TENANT)
    assert (await push(api))["metadata"]["annotations"] == {ANNOTATION: FORMER}


async def test_replacement_of_a_quarantined_namespace_keeps_the_repository_of_its_images(api):
    namespace = {"metadata": {"name": "shop"}}
    uid = (await api.post(NAMESPACES, namespace))["metadata"]["uid"]
    await push(api)
    await damage(api.server, core.NAMESPACES, "shop")
    replaced = await api.put(f"{NAMESPACES}/shop", namespace, code=201)
    assert replaced["metadata"].get("annotations") == {ANNOTATION: f"shop.{uid}"}
    await api.delete(f"{IMAGES}/{NAME}")
    assert (await push(api))["metadata"]["annotations"] == {ANNOTATION: f"shop.{uid}"}
