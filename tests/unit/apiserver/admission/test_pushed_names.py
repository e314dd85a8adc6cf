"""Tests which image names a user of one namespace may push."""

import pytest

from edgekube.api.edge.pushed_images import pushed_image_name
from edgekube.apiserver.base.user import User

pytestmark = pytest.mark.attack("user", "pushes an image under the name of a trusted registry")
IMAGES = "/apis/edgekube.io/v1/namespaces/default/pushedimages"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
TENANT = User("tenant", ("system:authenticated",))
GOOD, FORGED = (f"sha256:{digit * 64}" for digit in "12")
RULES = [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}]


async def bind(api, path, role):
    reference = {"kind": "ClusterRole", "name": role, "apiGroup": "rbac.authorization.k8s.io"}
    subjects = [{"kind": "User", "name": "tenant"}]
    await api.post(path, {"metadata": {"name": "tenant"}, "roleRef": reference, "subjects": subjects})
    # A list request waits until the cache contains the binding.
    await api.get(path)


@pytest.fixture(autouse=True)
async def tenant(api):
    await bind(api, f"{RBAC}/namespaces/default/rolebindings", "cluster-admin")


def pushed(image):
    return {"metadata": {"name": pushed_image_name(image)}, "spec": {"image": image, "digest": GOOD}}


async def refusal(api, image):
    return (await api.post(IMAGES, pushed(image), user=TENANT, code=403))["message"]


async def test_name_in_a_registry_needs_a_permission_for_that_registry(api):
    for image in ("app:1", "localhost/app:1", "localhost/a.io/app:1"):
        await api.post(IMAGES, pushed(image), user=TENANT)
    for image in ("docker.io/nginx", "index.docker.io/library/nginx", "grafana/grafana"):
        assert "belongs to the registry docker.io" in await refusal(api, image)
    for host in ("a.io", "A.io", "localhost:5000", "[::1]:5000"):
        assert f"belongs to the registry {host.lower()}" in await refusal(api, f"{host}/app:1")
    rule = {
        "apiGroups": ["edgekube.io"],
        "resources": ["registries"],
        "resourceNames": ["a.io"],
        "verbs": ["push"],
    }
    await api.post(f"{RBAC}/clusterroles", {"metadata": {"name": "push"}, "rules": [rule]})
    await api.get(f"{RBAC}/clusterroles")
    await bind(api, f"{RBAC}/clusterrolebindings", "push")
    await api.post(IMAGES, pushed("a.io/app:1"), user=TENANT)
    assert "belongs to the registry b.io" in await refusal(api, "b.io/app:1")


async def test_user_cannot_add_a_digest_to_the_push_of_an_administrator(api):
    stored = await api.post(IMAGES, pushed("a.io/app:1"))
    path = f"{IMAGES}/{stored['metadata']['name']}"
    for suffix, change in (
        ("", {"spec": stored["spec"] | {"digest": FORGED}}),
        ("", {"spec": stored["spec"] | {"previousDigests": [FORGED]}}),
        ("/status", {"status": {"retainedDigests": [FORGED]}}),
    ):
        response = await api.put(path + suffix, stored | change, user=TENANT, code=403)
        assert "belongs to the registry a.io" in response["message"]
    await api.put(f"{path}/status", stored | {"status": {"retainedDigests": [GOOD]}}, user=TENANT)


@pytest.mark.parametrize("checker", ["policy", "webhook"])
async def test_short_name_belongs_to_docker_hub_if_the_cluster_checks_images(api, checker):
    async def create(plural, name, **fields):
        path = f"/apis/admissionregistration.k8s.io/v1/validating{plural}"
        await api.post(path, {"metadata": {"name": name}, **fields})

    def policy(expression):
        return {"matchConstraints": {"resourceRules": RULES}, "validations": [{"expression": expression}]}

    await create("admissionpolicies", "labels", spec=policy("has(object.metadata.labels)"))
    await api.post(IMAGES, pushed("app:1"), user=TENANT)
    if checker == "policy":
        await create(
            "admissionpolicies", "a", spec=policy("object.spec.containers.all(c, c.image == 'nginx')")
        )
    else:
        webhook = {
            "name": "a.example.com",
            "rules": RULES,
            "clientConfig": {"url": "https://127.0.0.1:1"},
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        }
        await create("webhookconfigurations", "a", webhooks=[webhook])
    for image in ("nginx", "library/nginx"):
        assert "Name the image localhost/nginx" in await refusal(api, image)
    await api.post(IMAGES, pushed("localhost/nginx"), user=TENANT)
    await api.post(IMAGES, pushed("nginx"))
