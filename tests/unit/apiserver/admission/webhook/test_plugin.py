"""Tests of admission webhooks and CEL policies. The webhooks run on a real HTTPS server."""

import asyncio

import msgspec
import pytest

from tests.support.apiserver.admission import MAPS, POLICY, bind, binding, config, put
from tests.support.apiserver.api import JOE
from tests.support.apiserver.webhook_server import CONFIGS, allow, change, deny, register


async def test_validating_webhook_receives_the_request_and_can_warn_or_deny(api, webhooks):
    hook = webhooks.hook(
        "/check",
        lambda request: {
            "allowed": request["operation"] != "UPDATE",
            "warnings": ["careful"],
            "status": {"message": "no updates"},
        },
    )
    await register(api, "Validating", "v", hook)
    response = await api.send("POST", MAPS, config(a="1"))
    assert response.code == 201
    assert ("Warning", '299 - "careful"') in response.headers
    _, review = webhooks.requests[0]
    assert (review["operation"], review["namespace"], review["name"]) == ("CREATE", "default", "c")
    assert review["kind"] == {"group": "", "version": "v1", "kind": "ConfigMap"}
    assert (review["object"]["data"], review["oldObject"]) == ({"a": "1"}, None)
    assert review["userInfo"]["username"] == "admin"
    status = await api.patch(f"{MAPS}/c", {"data": {"a": "2"}}, 400)
    assert status["message"] == 'admission webhook "check.example.com" denied the request: no updates'
    assert webhooks.requests[-1][1]["oldObject"]["data"] == {"a": "1"}
    await api.delete(f"{MAPS}/c")
    assert (webhooks.requests[-1][1]["operation"], webhooks.requests[-1][1]["object"]) == ("DELETE", None)


async def test_mutating_webhooks_are_called_in_order_of_configuration_name(api, webhooks):
    await register(api, "Mutating", "b", webhooks.hook("/second", change(put("who", "second"))))
    await register(
        api, "Mutating", "a", webhooks.hook("/first", change(put("who", "first"), put("first", "1")))
    )
    created = await api.post(MAPS, config(a="1"))
    assert created["data"] == {"a": "1", "who": "second", "first": "1"}
    assert [path for path, _ in webhooks.requests] == ["/first", "/second"]


async def test_webhook_with_reinvocation_policy_if_needed_is_called_again(api, webhooks):
    await register(
        api,
        "Mutating",
        "a",
        webhooks.hook("/first", change(put("first", "1")), reinvocationPolicy="IfNeeded"),
    )
    await register(api, "Mutating", "b", webhooks.hook("/second", change(put("second", "1"))))
    await api.post(MAPS, config(a="1"))
    assert [path for path, _ in webhooks.requests] == ["/first", "/second", "/first"]


async def test_container_added_by_a_webhook_goes_through_built_in_admission(api, webhooks, account, pod):
    """The added container gets the token mount and the default limits, and it must obey the LimitRange."""
    limit = {"type": "Container", "default": {"cpu": "500m"}, "max": {"cpu": "1"}}
    ranges = "/api/v1/namespaces/default/limitranges"
    await api.post(ranges, {"metadata": {"name": "l"}, "spec": {"limits": [limit]}})
    added = {"name": "late", "image": "localhost/x:1"}
    rules = [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}]
    hook = webhooks.hook(
        "/add", change({"op": "add", "path": "/spec/containers/-", "value": added}), rules=rules
    )
    await register(api, "Mutating", "m", hook)
    pods = "/api/v1/namespaces/default/pods"
    created = (await api.post(pods, pod("a")))["spec"]["containers"]
    assert [container["name"] for container in created] == ["c", "late"]
    assert created[1]["resources"] == {"limits": {"cpu": "500m"}, "requests": {"cpu": "500m"}}
    assert created[1]["volumeMounts"] == created[0]["volumeMounts"]
    added["resources"] = {"limits": {"cpu": "2"}, "requests": {"cpu": "2"}}
    webhooks.handlers["/add"] = change({"op": "add", "path": "/spec/containers/-", "value": added})
    status = await api.post(pods, pod("b"), 403)
    assert "maximum cpu usage per Container is 1, but limit is 2" in status["message"]


async def test_unreachable_webhook_is_handled_according_to_failure_policy(api, webhooks):
    unreachable = {"url": "https://127.0.0.1:1/x", "caBundle": webhooks.bundle}
    await register(
        api,
        "Validating",
        "open",
        webhooks.hook("/a", allow, clientConfig=unreachable, failurePolicy="Ignore"),
    )
    await api.post(MAPS, config(a="1"))
    await register(api, "Validating", "closed", webhooks.hook("/b", allow, clientConfig=unreachable))
    status = await api.post(MAPS, config("d"), 500)
    assert 'failed calling webhook "b.example.com": failed to call webhook' in status["message"]
    assert status["message"].endswith('": Connection refused (validatingwebhookconfiguration/closed)')
    # The configuration of the broken webhook can still be deleted.
    await api.delete(f"{CONFIGS}/validatingwebhookconfigurations/closed")
    await api.post(MAPS, config("d"))


async def test_webhook_timeout_fails_the_request(api, webhooks):
    async def sleep(_review):
        await asyncio.sleep(30)
        return {"allowed": True}

    await register(api, "Validating", "slow", webhooks.hook("/slow", sleep, timeoutSeconds=1))
    status = await api.post(MAPS, config(), 500)
    assert 'failed to call webhook: Post "https://' in status["message"]
    assert '/slow?timeout=1s": context deadline exceeded' in status["message"]


@pytest.mark.parametrize(
    ("more", "is_called"),
    [
        ({"objectSelector": {"matchLabels": {"watch": "me"}}}, False),
        ({"objectSelector": {"matchLabels": {"a": "b"}}}, True),
        ({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}}}, True),
        ({"namespaceSelector": {"matchExpressions": [{"key": "x", "operator": "Exists"}]}}, False),
        ({"matchConditions": [{"name": "big", "expression": "size(object.data) > 1"}]}, False),
        (
            {"matchConditions": [{"name": "admin", "expression": "request.userInfo.username == 'admin'"}]},
            True,
        ),
        (
            {
                "rules": [
                    {"operations": ["UPDATE"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"]}
                ]
            },
            False,
        ),
        (
            {
                "rules": [
                    {"operations": ["CREATE"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]}
                ]
            },
            True,
        ),
        (
            {
                "rules": [
                    {
                        "operations": ["CREATE"],
                        "apiGroups": ["*"],
                        "apiVersions": ["*"],
                        "resources": ["*"],
                        "scope": "Cluster",
                    }
                ]
            },
            False,
        ),
    ],
)
async def test_webhook_is_called_only_if_its_rules_selectors_and_conditions_match(
    api, webhooks, more, is_called
):
    await register(api, "Validating", "v", webhooks.hook("/check", allow, **more))
    await api.post(MAPS, config(labels={"a": "b"}, a="1"))
    assert bool(webhooks.requests) == is_called


async def test_dry_run_calls_webhook_with_the_dry_run_flag(api, webhooks):
    await register(api, "Validating", "v", webhooks.hook("/check", allow, sideEffects="NoneOnDryRun"))
    await api.post(f"{MAPS}?dryRun=All", config())
    assert webhooks.requests[0][1]["dryRun"] is True


async def test_object_is_validated_after_a_mutating_webhook_changes_it(api, webhooks):
    await register(
        api,
        "Mutating",
        "m",
        webhooks.hook("/bad", change({"op": "add", "path": "/data/bad key", "value": "x"})),
    )
    status = await api.post(MAPS, config(a="1"), 422)
    assert "data[bad key]" in status["message"]


async def test_webhook_for_status_subresource_is_called_only_for_status_updates(api, webhooks):
    rules = [
        {
            "operations": ["UPDATE"],
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "resources": ["namespaces/status"],
        }
    ]
    await register(
        api, "Validating", "v", webhooks.hook("/check", deny("not the status", code=409), rules=rules)
    )
    status = await api.patch("/api/v1/namespaces/default/status", {"metadata": {"labels": {"a": "b"}}}, 409)
    assert "not the status" in status["message"]
    await api.patch("/api/v1/namespaces/default", {"metadata": {"labels": {"a": "b"}}})


async def test_validating_policy_with_deny_action_rejects_the_request(api):
    await bind(api, POLICY, binding("Deny"))
    await api.post(MAPS, config(a="1"))
    status = await api.post(MAPS, config("d", a="1", b="2"), 422)
    assert "ValidatingAdmissionPolicy 'few' with binding 'b' denied request: too many: 2" in status["message"]
    await api.patch(f"{MAPS}/c", {"data": {"b": "2"}}, 422)


async def test_validating_policy_with_warn_action_returns_a_warning(api):
    await bind(api, POLICY, binding("Warn"))
    response = await api.send("POST", MAPS, config(a="1", b="2"))
    assert response.code == 201
    assert any(
        "Validation failed for ValidatingAdmissionPolicy 'few'" in value for _, value in response.headers
    )


async def test_validating_policy_reads_parameters_and_denies_if_they_are_missing(api):
    policy = msgspec.json.decode(msgspec.json.encode(POLICY))
    policy["spec"]["paramKind"] = {"apiVersion": "v1", "kind": "Secret"}
    policy["spec"]["validations"] = [
        {"expression": "string(size(object.data)) == string(params.type)", "message": "as the Secret says"}
    ]
    await bind(
        api,
        policy,
        binding(
            "Deny", paramRef={"name": "limits", "namespace": "default", "parameterNotFoundAction": "Deny"}
        ),
    )
    status = await api.post(MAPS, config(a="1"), 422)
    assert "no params found" in status["message"]
    await api.post("/api/v1/namespaces/default/secrets", {"metadata": {"name": "limits"}, "type": "1"})
    await api.post(MAPS, config(a="1"))
    await api.post(MAPS, config("d", a="1", b="2"), 422)


async def test_validating_admission_policy_can_query_the_authorizer(api):
    policy = msgspec.json.decode(msgspec.json.encode(POLICY))
    allowed = "authorizer.group('').resource('pods').namespace('default').check('delete').allowed()"
    policy["spec"]["validations"] = [{"expression": allowed, "message": "only for those who may delete pods"}]
    await bind(api, policy, binding("Deny"))
    await api.post(MAPS, config(a="1"))
    await allow_joe_to_create_config_maps(api)
    status = await api.post(MAPS, config("d", a="1"), 422, user=JOE)
    assert "only for those who may delete pods" in status["message"]


async def test_validating_policy_expression_error_is_handled_according_to_failure_policy(api):
    policy = msgspec.json.decode(msgspec.json.encode(POLICY))
    policy["spec"]["validations"] = [{"expression": "object.nothing == 1"}]
    await bind(api, policy, binding("Deny"))
    status = await api.post(MAPS, config(a="1"), 422)
    assert "resulted in error: no such key: nothing" in status["message"]
    await api.patch(f"{CONFIGS}/validatingadmissionpolicies/few", {"spec": {"failurePolicy": "Ignore"}})
    await api.post(MAPS, config(a="1"))


async def test_conversion_webhook_converts_custom_resources_between_versions(api, webhooks):
    def convert(review):
        objects = [
            {
                **o,
                "apiVersion": review["desiredAPIVersion"],
                "spec": {"v": review["desiredAPIVersion"][-2:], **o["spec"]},
            }
            for o in review["objects"]
        ]
        return {"convertedObjects": objects, "result": {"status": "Success"}}

    webhooks.handlers["/convert"] = convert
    free = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    client = {"url": f"{webhooks.url}/convert", "caBundle": webhooks.bundle}
    await api.post(
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        {
            "metadata": {"name": "things.example.com"},
            "spec": {
                "group": "example.com",
                "scope": "Namespaced",
                "names": {"plural": "things", "kind": "Thing"},
                "conversion": {
                    "strategy": "Webhook",
                    "webhook": {"clientConfig": client, "conversionReviewVersions": ["v1"]},
                },
                "versions": [
                    {"name": "v1", "served": True, "storage": True, "schema": free},
                    {"name": "v2", "served": True, "storage": False, "schema": free},
                ],
            },
        },
    )
    path = "/apis/example.com/{}/namespaces/default/things"
    async with asyncio.timeout(10):
        while (await api.send("GET", path.format("v2"))).code != 200:
            await asyncio.sleep(0.01)
    thing = {"apiVersion": "example.com/v2", "kind": "Thing", "metadata": {"name": "t"}, "spec": {"x": 1}}
    created = await api.post(path.format("v2"), thing)
    assert (created["apiVersion"], created["spec"]["x"]) == ("example.com/v2", 1)
    stored = await api.get(path.format("v1") + "/t")
    assert (stored["apiVersion"], stored["spec"]["v"]) == ("example.com/v1", "v1")
    webhooks.handlers["/convert"] = lambda _review: {
        "result": {"status": "Failed", "message": "out of order"}
    }
    status = await api.get(path.format("v2") + "/t", 500)
    assert "out of order" in status["message"]


async def test_webhook_match_conditions_can_query_the_authorizer(api, webhooks):
    allowed = "!authorizer.requestResource.check('delete').allowed() && request.operation == 'CREATE'"
    hook = webhooks.hook("/no", deny(), matchConditions=[{"name": "only-some", "expression": allowed}])
    await register(api, "Validating", "v", hook)
    await api.post(MAPS, config())
    await allow_joe_to_create_config_maps(api)
    status = await api.post(MAPS, config("d"), 400, user=JOE)
    assert status["message"] == 'admission webhook "no.example.com" denied the request: no'
    assert len(webhooks.requests) == 1


async def allow_joe_to_create_config_maps(api):
    rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default"
    rule = {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["create"]}
    await api.post(f"{rbac}/roles", {"metadata": {"name": "w"}, "rules": [rule]})
    joe = {"kind": "User", "name": "joe", "apiGroup": "rbac.authorization.k8s.io"}
    ref = {"kind": "Role", "name": "w", "apiGroup": "rbac.authorization.k8s.io"}
    await api.post(f"{rbac}/rolebindings", {"metadata": {"name": "w"}, "roleRef": ref, "subjects": [joe]})
    # A list request waits until the caches contain the writes, so the permissions apply from here on.
    await api.get(f"{rbac}/roles")
    await api.get(f"{rbac}/rolebindings")


async def test_only_a_v1beta1_response_may_omit_the_uid_and_the_patch_type(api, webhooks):
    def respond(review):
        return {"uid": "", "allowed": True, "patch": change(put("who", "old"))(review)["patch"]}

    await register(api, "Mutating", "a", webhooks.hook("/old", respond, admissionReviewVersions=["v1beta1"]))
    assert (await api.post(MAPS, config(a="1")))["data"] == {"a": "1", "who": "old"}
    assert webhooks.review_versions == ["admission.k8s.io/v1beta1"]
    await register(api, "Mutating", "b", webhooks.hook("/new", respond))
    status = await api.patch(f"{MAPS}/c", {"data": {"a": "2"}}, 500)
    assert "uid of the request" in status["message"]


async def test_selector_of_a_mutating_webhook_sees_the_labels_that_an_earlier_webhook_added(api, webhooks):
    selector = {"matchLabels": {"inject": "yes"}}
    await register(api, "Mutating", "b", webhooks.hook("/b", change(put("b", "1")), objectSelector=selector))
    assert (await api.post(MAPS, config("before", a="1")))["data"] == {"a": "1"}
    label = change({"op": "add", "path": "/metadata/labels", "value": {"inject": "yes"}})
    await register(api, "Mutating", "a", webhooks.hook("/a", label))
    assert (await api.post(MAPS, config("after", a="1")))["data"] == {"a": "1", "b": "1"}


def rules_for(group, version, resource):
    return [
        {"operations": ["CREATE"], "apiGroups": [group], "apiVersions": [version], "resources": [resource]}
    ]


async def test_built_in_plugins_run_again_after_a_webhook_has_changed_a_pod(api, webhooks, account, pod):
    runtime = {"metadata": {"name": "kata"}, "handler": "kata", "overhead": {"podFixed": {"memory": "9Mi"}}}
    await api.post("/apis/node.k8s.io/v1/runtimeclasses", runtime)
    respond = change(
        {"op": "add", "path": "/spec/runtimeClassName", "value": "kata"},
        {"op": "add", "path": "/spec/priorityClassName", "value": "system-cluster-critical"},
        {"op": "remove", "path": "/spec/priority"},
        {"op": "remove", "path": "/spec/tolerations"},
    )
    await register(api, "Mutating", "a", webhooks.hook("/a", respond, rules=rules_for("", "v1", "pods")))
    spec = (await api.post("/api/v1/namespaces/default/pods", pod("p")))["spec"]
    assert (spec["overhead"], spec["priority"]) == ({"memory": "9Mi"}, 2_000_000_000)
    assert len(spec["tolerations"]) == 2


async def test_limit_range_is_checked_after_webhooks(api, webhooks, account, pod):
    namespace = "/api/v1/namespaces/default"
    limits = {"limits": [{"type": "Container", "max": {"cpu": "1"}}]}
    await api.post(f"{namespace}/limitranges", {"metadata": {"name": "small"}, "spec": limits})
    large = pod("p")
    large["spec"]["containers"][0]["resources"] = {"limits": {"cpu": "2"}}
    assert "maximum cpu" in (await api.post(f"{namespace}/pods", large, code=403))["message"]
    shrink = change({"op": "add", "path": "/spec/containers/0/resources", "value": {"limits": {"cpu": "1"}}})
    await register(api, "Mutating", "a", webhooks.hook("/a", shrink, rules=rules_for("", "v1", "pods")))
    await api.post(f"{namespace}/pods", large)


async def test_webhook_for_an_older_version_of_a_built_in_kind_changes_that_version(api, webhooks):
    respond = change({"op": "add", "path": "/spec/targetCPUUtilizationPercentage", "value": 55})
    rules = rules_for("autoscaling", "v1", "horizontalpodautoscalers")
    await register(api, "Mutating", "a", webhooks.hook("/a", respond, rules=rules))
    spec = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
        "maxReplicas": 2,
    }
    created = await api.post(
        "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers",
        {"metadata": {"name": "web"}, "spec": spec},
    )
    assert created["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"] == 55
