"""Tests of MutatingAdmissionPolicies, which modify objects with apply configurations and JSON patches."""

import pytest

from tests.support.apiserver.mutating_policies import (
    BINDINGS,
    DEFAULT,
    MAPS,
    POLICIES,
    apply,
    bound,
    config,
    policy,
)

PODS = f"{DEFAULT}/pods"


def json_patch(expression):
    return {"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}


async def test_mutating_admission_policy_changes_objects_on_create_and_update(api):
    await bound(
        api,
        policy("p", apply("Object{metadata: Object.metadata{labels: {'by': request.userInfo.username}}}")),
    )
    created = await api.post(MAPS, config(a="1"))
    assert created["metadata"]["labels"] == {"by": "admin"}
    assert created["data"] == {"a": "1"}
    created["metadata"]["labels"] = {"own": "x"}
    assert (await api.put(f"{MAPS}/c", created))["metadata"]["labels"] == {"own": "x", "by": "admin"}
    await api.delete(f"{MAPS}/c")


async def test_mutating_admission_policy_merges_list_items_by_their_key(api, account, pod):
    sidecar = """
        Object{spec: Object.spec{initContainers: [
            Object.spec.initContainers{name: "mesh", image: "localhost/mesh:1", restartPolicy: "Always"}
        ]}}"""
    conditions = [{"name": "once", "expression": "!has(object.spec.initContainers)"}]
    image = (
        "Object{spec: Object.spec{containers: object.spec.containers.map(c, "
        "Object.spec.containers{name: c.name, image: c.image + '-slim'})}}"
    )
    await bound(
        api,
        policy("p", apply(sidecar), apply(image), resource="pods", matchConditions=conditions),
    )
    created = (await api.post(PODS, pod("a")))["spec"]
    assert [(c["name"], c["image"], c["restartPolicy"]) for c in created["initContainers"]] == [
        ("mesh", "localhost/mesh:1", "Always")
    ]
    assert created["initContainers"][0]["imagePullPolicy"] == "IfNotPresent", (
        "the added container should get default values"
    )
    assert [(c["name"], c["image"]) for c in created["containers"]] == [("c", "localhost/x:1-slim")]


async def test_mutating_policy_applies_a_json_patch(api):
    patch = """
        has(object.metadata.labels) ? [] : [
            JSONPatch{op: "add", path: "/metadata/labels", value: {}},
            JSONPatch{op: "add", path: "/metadata/labels/" + jsonpatch.escapeKey("a.io/b"), value: "c"}
        ]"""
    await bound(api, policy("p", json_patch(patch)))
    assert (await api.post(MAPS, config()))["metadata"]["labels"] == {"a.io/b": "c"}
    own = config("d") | {"metadata": {"name": "d", "labels": {"x": "y"}}}
    assert (await api.post(MAPS, own))["metadata"]["labels"] == {"x": "y"}


async def test_mutating_policies_run_in_order_and_are_reinvoked_if_needed(api):
    count = "Object{data: {'n': string(size(object.data))}}"
    await bound(api, policy("a", apply(count), reinvocationPolicy="IfNeeded"))
    await bound(api, policy("b", apply("Object{data: {'more': 'x'}}")))
    assert (await api.post(MAPS, config(k="1")))["data"] == {"k": "1", "n": "3", "more": "x"}


async def test_mutating_admission_policy_can_use_variables_and_parameters(api):
    await api.post(MAPS, config("limits", tier="gold"))
    tree = policy(
        "p",
        apply("Object{data: {'tier': variables.tier}}"),
        paramKind={"apiVersion": "v1", "kind": "ConfigMap"},
        variables=[{"name": "tier", "expression": "params.data.tier"}],
    )
    ref = {"name": "limits", "namespace": "default", "parameterNotFoundAction": "Deny"}
    await bound(api, tree, paramRef=ref)
    assert (await api.post(MAPS, config()))["data"] == {"tier": "gold"}


@pytest.mark.parametrize(
    ("mutation", "message"),
    [
        (apply("Object{data: {'a': object.nothing}}"), "no such key: nothing"),
        (apply("'text'"), "must evaluate to an Object"),
        (json_patch("{'a': 1}"), "must evaluate to a list of JSONPatch"),
        (json_patch("[JSONPatch{op: 'remove', path: '/nothing'}]"), "resulted in error"),
    ],
)
async def test_mutating_admission_policy_error_is_handled_according_to_failure_policy(api, mutation, message):
    await bound(api, policy("p", mutation))
    status = await api.post(MAPS, config(), 422)
    assert "MutatingAdmissionPolicy 'p' with binding 'p' denied request" in status["message"]
    assert message in status["message"]
    await api.patch(f"{POLICIES}/p", {"spec": {"failurePolicy": "Ignore"}})
    await api.post(MAPS, config())


async def test_apply_configuration_of_mutating_admission_policy_cannot_change_atomic_lists(api, account, pod):
    await bound(api, policy("p", apply("Object{spec: Object.spec{tolerations: []}}"), resource="pods"))
    status = await api.post(PODS, pod("a"), 422)
    assert "may not mutate atomic arrays, maps or structs: .spec.tolerations" in status["message"]


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"mutations": []}, "spec.mutations"),
        ({"mutations": [{"patchType": "Other"}]}, "spec.mutations[0].patchType"),
        ({"mutations": [{"patchType": "JSONPatch"}]}, "spec.mutations[0].jsonPatch"),
        ({"mutations": [json_patch("[")]}, "spec.mutations[0].jsonPatch.expression"),
        ({"reinvocationPolicy": "Often"}, "spec.reinvocationPolicy"),
        ({"matchConstraints": {}}, "spec.matchConstraints.resourceRules"),
    ],
)
async def test_invalid_mutating_admission_policy_is_rejected(api, change, field):
    tree = policy("p", apply("Object{}"))
    tree["spec"] |= change
    status = await api.post(POLICIES, tree, 422)
    assert field in {cause["field"] for cause in status["details"]["causes"]}


async def test_mutating_admission_policy_and_its_binding_have_the_expected_kubectl_get_columns(api):
    await bound(api, policy("p", apply("Object{}")))
    table = "application/json;as=Table;v=v1;g=meta.k8s.io"
    result = await api.get(POLICIES, accept=table)
    assert [column["name"] for column in result["columnDefinitions"]] == [
        "Name",
        "Mutations",
        "ParamKind",
        "Age",
    ]
    assert result["rows"][0]["cells"][:3] == ["p", 1, "<unset>"]
    result = await api.get(BINDINGS, accept=table)
    assert result["rows"][0]["cells"][:3] == ["p", "p", "<unset>"]


@pytest.mark.attack("user", "bypasses an admission policy by exhausting the CEL budget of another one")
async def test_expensive_policy_does_not_use_up_the_budget_of_other_policies(api):
    expensive = "Object{data: {'size': string(size(object.data.text.replace('', object.data.text)))}}"
    await bound(api, policy("a", apply(expensive), failurePolicy="Ignore"))
    await bound(api, policy("b", apply("Object{data: {'checked': 'yes'}}"), failurePolicy="Ignore"))
    assert set((await api.post(MAPS, config("small", text="a")))["data"]) == {"text", "size", "checked"}
    assert set((await api.post(MAPS, config("large", text="a" * 8000)))["data"]) == {"text", "checked"}


async def test_failed_policy_with_failure_policy_ignore_leaves_no_partial_changes(api):
    mutations = [
        apply("Object{data: {'first': '1'}}"),
        apply("Object{data: {'second': object.data.needed}}"),
        apply("Object{data: {'third': object.data.first}}"),
    ]
    await bound(api, policy("p", *mutations, failurePolicy="Ignore"))
    complete = await api.post(MAPS, config("complete", needed="x"))
    assert complete["data"] == {"needed": "x", "first": "1", "second": "x", "third": "1"}
    assert (await api.post(MAPS, config("failed", other="x")))["data"] == {"other": "x"}
