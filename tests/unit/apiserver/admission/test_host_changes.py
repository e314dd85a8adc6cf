"""Tests that only an administrator controls the DaemonSet that changes the machines."""

import logging
from unittest.mock import Mock

import pytest

from edgekube.api.edge.host_changes import Change, Request
from edgekube.api.edge.pushed_images import pushed_image_name
from edgekube.api.errors import Forbidden
from edgekube.apiserver.base.request import Request as ApiRequest
from edgekube.apiserver.base.user import User
from edgekube.apiserver.kubelet.pod_streams import PodStreamHandler
from edgekube.install.host_changes import manifests

pytestmark = pytest.mark.attack("user", "starts or alters a change to the machines")
USER = User("deployer", ("system:authenticated",))
CORE, APPS, EDGE, RBAC = (
    f"{root}/v1/namespaces/kube-system"
    for root in ("/api", "/apis/apps", "/apis/edgekube.io", "/apis/rbac.authorization.k8s.io")
)
IMAGE = "localhost/host-changes:0123456789"
CARRIER = manifests.daemon_set(Request(changes=(Change(id="patches", kind="updates"),)), IMAGE)
ADOPTABLE = {"name": "other", "labels": CARRIER["spec"]["selector"]["matchLabels"]}
POD = {
    "metadata": {"name": "host-changes-x"},
    "spec": {"nodeName": "pi", "containers": [{"name": "host", "image": IMAGE}]},
}
OBJECTS = {
    f"{APPS}/daemonsets": CARRIER,
    f"{APPS}/controllerrevisions": {"metadata": ADOPTABLE, "revision": 1, "data": {}},
    f"{EDGE}/rolloutpolicies": manifests.policy(),
    f"{EDGE}/stagedrollouts": {
        "metadata": {"name": "daemonset-host-changes"},
        "spec": {"attempt": 1},
    },
    f"{EDGE}/pushedimages": {
        "metadata": {"name": pushed_image_name(IMAGE)},
        "spec": {"image": IMAGE, "digest": f"sha256:{'1' * 64}"},
    },
    f"{CORE}/secrets": {
        "metadata": {
            "name": "other",
            "annotations": manifests.profile_secret("pi")["metadata"]["annotations"],
        }
    },
}


@pytest.fixture(autouse=True)
async def owner_of_the_namespace(api):
    role = {"kind": "ClusterRole", "name": "cluster-admin", "apiGroup": "rbac.authorization.k8s.io"}
    binding = {
        "metadata": {"name": "all"},
        "roleRef": role,
        "subjects": [{"kind": "User", "name": USER.name}],
    }
    await api.post(f"{RBAC}/rolebindings", binding)
    # A list request waits until the cache contains the binding.
    await api.get(f"{RBAC}/rolebindings")


async def refused(send, *arguments):
    assert "only an administrator" in (await send(*arguments, user=USER, code=403))["message"]


async def test_only_an_administrator_writes_what_the_carrier_depends_on(api):
    await api.post(f"{CORE}/secrets", {"metadata": {"name": "unrelated"}}, user=USER)
    for path, body in OBJECTS.items():
        await refused(api.post, path, body)
        stored = await api.post(path, body)
        stored["metadata"] |= {"labels": {"changed": "yes"}, "annotations": {}}
        await refused(api.put, f"{path}/{body['metadata']['name']}", stored)
        await refused(api.delete, f"{path}/{body['metadata']['name']}")


async def test_others_can_report_on_a_pod_and_remove_it_but_cannot_change_or_enter_it(api):
    await api.post(f"{CORE}/serviceaccounts", {"metadata": {"name": "default"}})
    await refused(api.post, f"{CORE}/pods", POD)
    stored = await api.post(f"{CORE}/pods", POD)
    path = f"{CORE}/pods/host-changes-x"
    stored["spec"]["containers"][0]["image"] = "other"
    await refused(api.put, path, stored)
    with pytest.raises(Forbidden, match="only an administrator"):
        await PodStreamHandler(api.server.handler, None).serve(
            Mock(headers={}, query={}), ApiRequest(method="POST", path=f"{path}/exec", user=USER)
        )
    await api.put(f"{path}/status", stored | {"status": {"phase": "Running"}}, user=USER)
    await api.delete(path, user=USER)


async def test_change_is_logged_with_its_user_without_an_audit_log(api, caplog):
    caplog.set_level(logging.INFO, "edgekube.apiserver.admission.host_changes")
    await api.post(f"{APPS}/daemonsets?dryRun=All", CARRIER)
    await api.post(f"{APPS}/daemonsets", CARRIER, user=User("owner", ("system:masters",)))
    (line,) = caplog.messages
    assert "user 'owner' has created the DaemonSet" in line
    assert '"id":"patches"' in line
