"""Tests of the status, scale, binding, eviction and token subresources, and of the review APIs."""

from edgekube.apiserver.base.user import User

NS = "/api/v1/namespaces/default"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"


async def test_scale_subresource_reads_and_updates_replicas(api, deployment):
    await api.post(DEPLOYMENTS, deployment("a", replicas=2))
    scale = await api.get(f"{DEPLOYMENTS}/a/scale")
    assert (scale["apiVersion"], scale["kind"]) == ("autoscaling/v1", "Scale")
    assert scale["spec"] == {"replicas": 2}
    assert scale["status"]["selector"] == "app=a"
    changed = await api.patch(f"{DEPLOYMENTS}/a/scale", {"spec": {"replicas": 5}})
    assert changed["spec"]["replicas"] == 5
    assert (await api.get(f"{DEPLOYMENTS}/a"))["spec"]["replicas"] == 5
    status = await api.put(f"{DEPLOYMENTS}/a/scale", scale, code=409)
    assert status["message"].startswith('Operation cannot be fulfilled on deployments.apps "a"')
    del scale["metadata"]["resourceVersion"]
    scale["spec"] = {}
    assert (await api.put(f"{DEPLOYMENTS}/a/scale", scale))["spec"] == {}
    assert (await api.get(f"{DEPLOYMENTS}/a"))["spec"]["replicas"] == 0


async def test_unsupported_subresource_returns_404(api, config_map):
    await api.post(f"{NS}/configmaps", config_map("a"))
    await api.get(f"{NS}/configmaps/a/scale", code=404)
    await api.get(f"{NS}/configmaps/a/status", code=404)


async def test_pod_can_be_bound_to_a_node_only_once(api, pod, account):
    owners = (await api.post(f"{NS}/pods", pod("p")))["metadata"]["managedFields"]
    binding = {"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n1"}}
    assert (await api.post(f"{NS}/pods/p/binding", binding))["status"] == "Success"
    bound = await api.get(f"{NS}/pods/p")
    assert bound["spec"]["nodeName"] == "n1"
    # Fields that a binding sets have no manager, so a later apply of the pod does not conflict with them.
    assert bound["metadata"]["managedFields"] == owners
    (condition,) = bound["status"]["conditions"]
    assert (condition["type"], condition["status"]) == ("PodScheduled", "True")
    status = await api.post(f"{NS}/bindings", binding, code=409)
    expected = 'Operation cannot be fulfilled on pods/binding "p": pod p is already assigned to node "n1"'
    assert status["message"] == expected
    await api.post(f"{NS}/pods/q/binding", binding | {"metadata": {"name": "q"}}, code=404)


async def test_eviction_deletes_the_pod_with_the_requested_grace_period(api, pod, account):
    await api.post(f"{NS}/pods", pod("p", nodeName="n"))
    eviction = {"metadata": {"name": "p"}, "deleteOptions": {"gracePeriodSeconds": 7}}
    await api.post(f"{NS}/pods/p/eviction", eviction)
    assert (await api.get(f"{NS}/pods/p"))["metadata"]["deletionGracePeriodSeconds"] == 7
    await api.post(f"{NS}/pods/q/eviction", eviction, code=400)
    await api.post(f"{NS}/pods/q/eviction", {"metadata": {"name": "q"}}, code=404)


async def test_ephemeral_containers_subresource_changes_no_other_pod_field(api, pod, account):
    created = await api.post(f"{NS}/pods", pod("p"))
    created["spec"]["ephemeralContainers"] = [{"name": "debug", "image": "localhost/y:1"}]
    created["spec"]["priority"] = 7
    changed = await api.put(f"{NS}/pods/p/ephemeralcontainers", created)
    assert changed["spec"]["ephemeralContainers"][0]["name"] == "debug"
    assert changed["spec"]["priority"] == 0


async def test_pod_bound_token_authenticates_its_service_account_until_pod_is_deleted(api, pod, account):
    created = await api.post(f"{NS}/pods", pod("p"))
    uid = created["metadata"]["uid"]
    request = {
        "spec": {
            "audiences": [],
            "boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "p", "uid": uid},
        }
    }
    response = await api.post(f"{NS}/serviceaccounts/default/token", request)
    token = response["status"]["token"]
    review = {"spec": {"token": token}}
    path = "/apis/authentication.k8s.io/v1/tokenreviews"
    status = (await api.post(path, review))["status"]
    assert status["authenticated"]
    assert status["user"]["username"] == "system:serviceaccount:default:default"
    assert "system:serviceaccounts:default" in status["user"]["groups"]
    assert status["user"]["extra"]["authentication.kubernetes.io/pod-name"] == ["p"]
    await api.delete(f"{NS}/pods/p")
    assert not (await api.post(path, review))["status"].get("authenticated")


async def test_token_request_validates_expiration_bound_object_and_service_account(api, account):
    path = f"{NS}/serviceaccounts/default/token"
    status = await api.post(path, {"spec": {"expirationSeconds": 60, "audiences": []}}, code=422)
    assert (
        "spec.expirationSeconds: Invalid value: 60: may not specify a duration less than" in status["message"]
    )
    reference = {"kind": "Pod", "apiVersion": "v1", "name": "none"}
    await api.post(path, {"spec": {"boundObjectRef": reference, "audiences": []}}, code=404)
    await api.post(
        path, {"spec": {"boundObjectRef": {"kind": "Service", "name": "n"}, "audiences": []}}, code=400
    )
    await api.post(f"{NS}/serviceaccounts/none/token", {"spec": {"audiences": []}}, code=404)


async def test_self_subject_reviews_report_identity_access_and_rules(api):
    joe = User("joe", ("system:authenticated",))
    me = await api.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", {}, user=joe)
    assert me["status"]["userInfo"] == {"username": "joe", "groups": ["system:authenticated"]}
    access_review = {
        "spec": {"resourceAttributes": {"verb": "get", "resource": "pods", "namespace": "default"}}
    }
    path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
    assert not (await api.post(path, access_review, user=joe))["status"]["allowed"]
    assert (await api.post(path, access_review))["status"]["allowed"]
    rules = await api.post(
        "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", {"spec": {"namespace": "default"}}, user=joe
    )
    assert {name for rule in rules["status"]["resourceRules"] for name in rule["resources"]} == {
        "selfsubjectreviews",
        "selfsubjectaccessreviews",
        "selfsubjectrulesreviews",
    }


async def test_pod_status_with_invalid_ip_addresses_is_rejected(api, pod, account):
    """A stolen node could report such an address to every node that enforces a NetworkPolicy."""
    await api.post(f"{NS}/pods", pod("p", nodeName="n"))
    for status, field in (
        ({"podIP": "x", "podIPs": [{"ip": "x"}]}, "status.podIPs[0]"),
        ({"hostIP": "10.0.0.1/8"}, "status.hostIP"),
        ({"podIPs": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}]}, "status.podIPs"),
    ):
        refused = await api.patch(f"{NS}/pods/p/status", {"status": status}, code=422)
        assert field in {cause["field"] for cause in refused["details"]["causes"]}
    valid = {"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}]}
    await api.patch(f"{NS}/pods/p/status", {"status": valid})


async def test_token_review_is_not_served_under_a_namespace_path(api):
    """Otherwise a RoleBinding in one namespace would be enough to review the tokens of all users."""
    await api.post(
        "/apis/authentication.k8s.io/v1/namespaces/default/tokenreviews", {"spec": {"token": "x"}}, code=404
    )
