"""Tests of the exact verbs that the node `pi` may use on each object."""

import pytest

from edgekube.api.edge.pushed_images import pushed_image_name
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.kinds.storage_v1 import VOLUME_ATTACHMENTS
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.user import User
from edgekube.apiserver.node.authorizer import NodeAuthorizer
from edgekube.apiserver.node.identity import node_user
from edgekube.apiserver.node.pod_references import PodReferenceCache
from tests.support.fixed_objects import FixedCaches, changed, named

VERBS = ("get", "list", "watch", "create", "update", "patch", "delete", "deletecollection")
PI = node_user("pi")


def objects_of(node, claim_ref=None):
    """Return a pod on a node and the objects that it uses. All are named after the node."""
    volumes = [
        {"name": "s", "secret": {"secretName": node}},
        {"name": "m", "configMap": {"name": node}},
        {"name": "c", "persistentVolumeClaim": {"claimName": node}},
    ]
    claim = {"namespace": "a", "name": node, "uid": f"uid-{node}", **(claim_ref or {})}
    request = named(node, spec={"username": f"system:node:{node}"})
    return (
        (
            core.PODS,
            named(
                node,
                "a",
                spec={"containers": [], "nodeName": node, "serviceAccountName": node, "volumes": volumes},
            ),
        ),
        (core.PERSISTENT_VOLUME_CLAIMS, named(node, "a", spec={"volumeName": node})),
        (core.PERSISTENT_VOLUMES, named(node, spec={"claimRef": claim})),
        (core.EVENTS, named(node, "a", source={"host": node})),
        (CERTIFICATE_SIGNING_REQUESTS, changed(request, {"metadata.annotations.note": "system:node:pi"})),
        (VOLUME_ATTACHMENTS, named(node, spec={"nodeName": node})),
    )


def verbs(resource, namespace, name, *, user=PI, fields="", claim_ref=None):
    authorizer = NodeAuthorizer(FixedCaches(*objects_of("pi", claim_ref), *objects_of("other")))
    resource, _, subresource = resource.partition("/")
    plural, _, group = resource.partition(".")
    target = {"group": group, "plural": plural, "subresource": subresource, "namespace": namespace}
    return " ".join(
        verb
        for verb in VERBS
        if authorizer.allows(user, AccessRequest(verb=verb, name=name, fields=fields, **target))
    )


@pytest.mark.parametrize(
    ("resource", "namespace", "own", "foreign"),
    [
        ("secrets", "a", "get list watch", ""),
        ("secrets", "b", "", ""),
        ("configmaps", "a", "get list watch", ""),
        ("configmaps", "kube-system", "", ""),
        ("persistentvolumeclaims", "a", "get", ""),
        ("persistentvolumeclaims/status", "a", "get update patch", ""),
        ("persistentvolumes", "", "get", ""),
        ("serviceaccounts", "a", "get", ""),
        ("serviceaccounts/token", "a", "create", ""),
        ("pods", "a", "get list watch create delete deletecollection", "create"),
        ("pods/status", "a", "update patch", ""),
        ("pods/eviction", "a", "create", ""),
        ("pods/exec", "a", "", ""),
        ("pods/binding", "a", "", ""),
        ("events", "a", "create update patch", "create"),
        ("services", "a", "get list watch", "get list watch"),
        ("endpoints", "a", "get", "get"),
        ("nodes", "", "get list watch update patch", ""),
        ("nodes/status", "", "get list watch update patch", ""),
        ("nodes/proxy", "", "", ""),
        ("certificatesigningrequests.certificates.k8s.io", "", "get list watch create", "create"),
        ("certificatesigningrequests.certificates.k8s.io/approval", "", "", ""),
        ("leases.coordination.k8s.io", "kube-node-lease", "get create update patch delete", ""),
        ("leases.coordination.k8s.io", "kube-system", "", ""),
        ("csinodes.storage.k8s.io", "", "get create update patch delete", ""),
        ("volumeattachments.storage.k8s.io", "", "get", ""),
        ("localvolumes.edgekube.io", "", "", ""),
        ("localvolumes.edgekube.io/status", "", "", ""),
        ("pushedimages.edgekube.io/registry", "a", "", ""),
    ],
)
def test_verbs_on_own_and_foreign_objects(resource, namespace, own, foreign):
    assert verbs(resource, namespace, "pi") == own
    assert verbs(resource, namespace, "other") == foreign
    for impostor in (User("system:node:pi"), User("pi", ("system:nodes",))):
        assert verbs(resource, namespace, "pi", user=impostor) == ""


def test_node_reads_no_whole_collection_except_its_own_pods():
    assert verbs("secrets", "a", "") == verbs("nodes", "", "") == ""
    assert verbs("leases.coordination.k8s.io", "kube-node-lease", "") == "create"
    assert verbs("csinodes.storage.k8s.io", "", "") == "create"
    assert "list" in verbs("pods", "", "", fields="spec.nodeName=pi")
    for fields in ("", "spec.nodeName=other", "spec.nodeName!=pi", "metadata.namespace=pi"):
        assert "list" not in verbs("pods", "", "", fields=fields)


def test_node_may_only_read_the_client_ca():
    assert verbs("configmaps", "kube-system", "extension-apiserver-authentication") == "get"


@pytest.mark.parametrize("field", ["namespace", "name", "uid"])
def test_claim_gives_no_access_to_the_volume_of_another_claim(field):
    assert verbs("persistentvolumes", "", "pi") == "get"
    assert verbs("persistentvolumes", "", "pi", claim_ref={field: "other"}) == ""


def test_access_ends_when_the_pod_is_replaced_by_one_without_the_secret():
    caches = FixedCaches(*objects_of("pi"))
    authorizer = NodeAuthorizer(caches)
    access = AccessRequest(verb="get", plural="secrets", namespace="a", name="pi")
    assert authorizer.allows(PI, access)
    caches.replace((core.PODS, named("pi", "a", spec={"containers": [], "nodeName": "pi"})))
    assert not authorizer.allows(PI, access)


@pytest.mark.parametrize(
    ("role", "namespace", "expected"), [("Standby", "a", ["get"]), ("Standby", "b", []), ("Retired", "a", [])]
)
def test_standby_may_download_the_pushed_images_of_the_pod(role, namespace, expected):
    spec = {
        "claimNamespace": "a",
        "placements": [{"node": "pi", "path": "/v", "role": role}],
        "standbyImages": {"id": "standby", "images": ["db"], "pullSecrets": ["pull"]},
    }
    authorizer = NodeAuthorizer(FixedCaches((LOCAL_VOLUMES, named("pv", spec=spec))))
    target = {
        "group": "edgekube.io",
        "plural": "pushedimages",
        "subresource": "registry",
        "namespace": namespace,
    }
    requests = (AccessRequest(verb=verb, name=pushed_image_name("db"), **target) for verb in VERBS)
    assert [each.verb for each in requests if authorizer.allows(PI, each)] == expected


@pytest.mark.parametrize(
    ("resource", "changes"),
    [
        (core.PERSISTENT_VOLUME_CLAIMS, {"metadata.name": "unrelated"}),
        (core.PERSISTENT_VOLUME_CLAIMS, {"spec": {}}),
        (core.PERSISTENT_VOLUMES, {"spec": {}}),
        (core.PODS, {"spec.volumes": [{"name": "s", "secret": {"secretName": "pi"}}]}),
    ],
    ids=["missing claim", "unbound claim", "unbound volume", "secret with the name of a claim"],
)
def test_pod_without_a_bound_claim_gives_access_to_its_secret_but_not_to_the_volume(resource, changes):
    objects = dict(objects_of("pi"))
    objects[resource] = changed(objects[resource], changes)
    authorizer = NodeAuthorizer(FixedCaches(*objects.items()))
    assert authorizer.allows(PI, AccessRequest(verb="get", plural="secrets", namespace="a", name="pi"))
    assert not authorizer.allows(PI, AccessRequest(verb="get", plural="persistentvolumes", name="pi"))


def test_reference_without_a_name_does_not_allow_listing_all_secrets():
    spec = {"containers": [], "nodeName": "pi", "imagePullSecrets": [{"name": ""}, {"name": "pull"}]}
    authorizer = NodeAuthorizer(FixedCaches((core.PODS, named("web", "a", spec=spec))))
    assert authorizer.allows(PI, AccessRequest(verb="list", plural="secrets", namespace="a", name="pull"))
    assert not authorizer.allows(PI, AccessRequest(verb="list", plural="secrets", namespace="a"))


def test_only_the_node_of_a_pod_may_download_its_pushed_image():
    pod = named("db", "a", spec={"containers": [{"name": "c", "image": "db"}], "nodeName": "pi"})
    authorizer = NodeAuthorizer(FixedCaches((core.PODS, pod)))
    target = {"group": "edgekube.io", "plural": "pushedimages", "subresource": "registry"}
    access = AccessRequest(verb="get", namespace="a", name=pushed_image_name("db"), **target)
    assert authorizer.allows(PI, access)
    assert not authorizer.allows(node_user("other"), access)


def test_update_of_an_expired_event_is_authorized_so_that_the_node_receives_not_found():
    assert verbs("events", "a", "expired") == "create update patch"


def test_references_of_deleted_pods_use_limited_memory(monkeypatch):
    monkeypatch.setattr("edgekube.apiserver.node.pod_references.MAX_CACHED_PODS", 2)
    caches = FixedCaches()
    references = PodReferenceCache(caches)
    for node in "abc":
        caches.replace(*objects_of(node))
        assert references.refers(node, ("secrets", "a", node))
    assert len(references._pods) <= 2
