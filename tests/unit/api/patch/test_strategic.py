"""Tests strategic merge patch with the real merge rules of the built-in kinds."""

import copy
from functools import cache

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.errors import BadRequest
from edgekube.api.patch import strategic_patch
from edgekube.api.patch.patch_meta import PatchMeta
from edgekube.api.schema import Schemas
from tests.support.pods import pod_manifest


@cache
def patch_meta(api_version, kind):
    schemas = Schemas.load()
    return schemas.patch_meta(schemas.definition_of(api_version, kind))


def patched(tree, patch, *, of=("v1", "Pod")):
    """Apply a patch, and assert that the inputs are unchanged and share no values with the result."""
    before = copy.deepcopy((tree, patch))
    result = strategic_patch(tree, patch, patch_meta(*of))
    assert (tree, patch) == before
    result_copy = copy.deepcopy(result)
    scramble(result)
    assert (tree, patch) == before
    return result_copy


def scramble(tree):
    """Modify every dict and list in a tree, to reveal values that it shares with another tree."""
    if isinstance(tree, dict):
        for value in tree.values():
            scramble(value)
        tree["scrambled"] = True
    elif isinstance(tree, list):
        for value in tree:
            scramble(value)
        tree.append("scrambled")


def pod(*containers, **spec):
    return pod_manifest("p", {"containers": list(containers), **spec}, with_kind=False)


A, B, C = ({"name": name, "image": f"{name}:1"} for name in "abc")

VALID_PATCHES = {
    "maps merge and null removes": (
        {"metadata": {"labels": {"a": "1", "b": "2"}, "annotations": {"x": "y"}}},
        {"metadata": {"labels": {"a": "3", "b": None, "c": "4"}, "annotations": None}},
        {"metadata": {"labels": {"a": "3", "c": "4"}}},
    ),
    "null for a missing key is ignored": (
        {"metadata": {}},
        {"metadata": {"labels": {"a": None}}, "spec": None},
        {"metadata": {"labels": {}}},
    ),
    "containers merge by name": (
        pod(A, B),
        {"spec": {"containers": [{"name": "b", "image": "b:2"}]}},
        pod(A, {"name": "b", "image": "b:2"}),
    ),
    "new items come first when no order is given": (pod(A), {"spec": {"containers": [B]}}, pod(B, A)),
    "an item is deleted": (pod(A, B), {"spec": {"containers": [{"$patch": "delete", "name": "a"}]}}, pod(B)),
    "deleting a missing item is ignored": (
        pod(A),
        {"spec": {"containers": [{"$patch": "delete", "name": "z"}]}},
        pod(A),
    ),
    "a list is replaced": (pod(A, B), {"spec": {"containers": [C, {"$patch": "replace"}]}}, pod(C)),
    "a list is emptied": (pod(A, B), {"spec": {"containers": [{"$patch": "replace"}]}}, pod()),
    "a map is replaced": (
        {"metadata": {"labels": {"a": "1"}}},
        {"metadata": {"labels": {"$patch": "replace", "b": "2"}}},
        {"metadata": {"labels": {"b": "2"}}},
    ),
    "a map is emptied": (
        {"metadata": {"labels": {"a": "1"}}},
        {"metadata": {"labels": {"$patch": "delete"}}},
        {"metadata": {"labels": {}}},
    ),
    "a map is merged with the merge directive": (
        {"metadata": {"labels": {"a": "1"}}},
        {"metadata": {"labels": {"$patch": "merge", "b": "2"}}},
        {"metadata": {"labels": {"a": "1", "b": "2"}}},
    ),
    "an atomic list is replaced": (
        pod(A, tolerations=[{"key": "x"}]),
        {"spec": {"tolerations": [{"key": "y"}]}},
        pod(A, tolerations=[{"key": "y"}]),
    ),
    "primitive lists are merged as sets": (
        {"metadata": {"finalizers": ["a", "b"]}},
        {"metadata": {"finalizers": ["b", "c"]}},
        {"metadata": {"finalizers": ["a", "b", "c"]}},
    ),
    "primitive values are deleted": (
        {"metadata": {"finalizers": ["a", "b", "c"]}},
        {"metadata": {"$deleteFromPrimitiveList/finalizers": ["a", "c", "z"]}},
        {"metadata": {"finalizers": ["b"]}},
    ),
    "deleting from a missing primitive list is ignored": (
        {"metadata": {}},
        {"metadata": {"$deleteFromPrimitiveList/finalizers": ["a"]}},
        {"metadata": {}},
    ),
    "primitive values are deleted, added and reordered": (
        {"metadata": {"finalizers": ["a", "b", "server"]}},
        {
            "metadata": {
                "$deleteFromPrimitiveList/finalizers": ["a"],
                "$setElementOrder/finalizers": ["c", "b"],
                "finalizers": ["c"],
            }
        },
        {"metadata": {"finalizers": ["c", "b", "server"]}},
    ),
    "owner references merge by uid": (
        {"metadata": {"ownerReferences": [{"uid": "1", "name": "a"}]}},
        {"metadata": {"ownerReferences": [{"uid": "1", "controller": True}, {"uid": "2"}]}},
        {"metadata": {"ownerReferences": [{"uid": "1", "name": "a", "controller": True}, {"uid": "2"}]}},
    ),
    "setElementOrder alone reorders items": (
        pod(A, B, C),
        {"spec": {"$setElementOrder/containers": [{"name": "c"}, {"name": "a"}, {"name": "b"}]}},
        pod(C, A, B),
    ),
    "a server-only item is kept when others are reordered": (
        pod(A, {"name": "injected"}, B),
        {"spec": {"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}]}},
        pod({"name": "injected"}, B, A),
    ),
    "a leading server-only item stays first": (
        pod({"name": "injected"}, A, B),
        {
            "spec": {
                "$setElementOrder/containers": [{"name": "a"}, {"name": "b"}, {"name": "c"}],
                "containers": [C],
            }
        },
        pod({"name": "injected"}, A, B, C),
    ),
    "setElementOrder for a deleted list is ignored": (
        pod(A, tolerations=[], volumes=[{"name": "v"}]),
        {"spec": {"$setElementOrder/volumes": [], "volumes": None}},
        pod(A, tolerations=[]),
    ),
    "setElementOrder for a missing list is ignored": (
        pod(A),
        {"spec": {"$setElementOrder/volumes": [{"name": "v"}]}},
        pod(A),
    ),
    "a new list with its order": (
        pod(A),
        {"spec": {"$setElementOrder/volumes": [{"name": "v"}], "volumes": [{"name": "v", "emptyDir": {}}]}},
        pod(A, volumes=[{"name": "v", "emptyDir": {}}]),
    ),
    "a volume's source changes": (
        pod(A, volumes=[{"name": "v", "emptyDir": {}}, {"name": "w"}]),
        {
            "spec": {
                "$setElementOrder/volumes": [{"name": "v"}, {"name": "w"}],
                "volumes": [
                    {
                        "$retainKeys": ["name", "configMap"],
                        "name": "v",
                        "configMap": {"name": "c"},
                        "emptyDir": None,
                    }
                ],
            }
        },
        pod(A, volumes=[{"name": "v", "configMap": {"name": "c"}}, {"name": "w"}]),
    ),
    "retainKeys removes the other keys": (
        pod(A, volumes=[{"name": "v", "emptyDir": {}}]),
        {"spec": {"volumes": [{"$retainKeys": ["name", "configMap"], "name": "v", "configMap": {}}]}},
        pod(A, volumes=[{"name": "v", "configMap": {}}]),
    ),
    "directives are stripped from new values": (
        {"metadata": {}},
        {
            "spec": {
                "$setElementOrder/containers": [{"name": "a"}, {"name": "gone"}],
                "containers": [
                    {
                        "name": "a",
                        "env": [{"name": "X", "value": None}],
                        "resources": {"$patch": "replace", "limits": {}},
                    },
                    {"$patch": "delete", "name": "gone"},
                ],
                "$deleteFromPrimitiveList/x": ["y"],
            }
        },
        {
            "metadata": {},
            "spec": {"containers": [{"name": "a", "env": [{"name": "X"}], "resources": {"limits": {}}}]},
        },
    ),
    "new items with the same merge key are both kept": (
        pod({"name": "a"}),
        {
            "spec": {
                "containers": [
                    {
                        "name": "a",
                        "ports": [
                            {"containerPort": 53, "protocol": "TCP"},
                            {"containerPort": 53, "protocol": "UDP"},
                        ],
                    }
                ]
            }
        },
        pod(
            {
                "name": "a",
                "ports": [{"containerPort": 53, "protocol": "TCP"}, {"containerPort": 53, "protocol": "UDP"}],
            }
        ),
    ),
    "a value changes its type": (
        {"spec": {"hostname": "x"}},
        {"spec": {"hostname": {"a": 1}}},
        {"spec": {"hostname": {"a": 1}}},
    ),
    "unknown fields merge or are replaced": (
        {"spec": {"odd": {"a": 1, "l": [1]}}},
        {"spec": {"odd": {"b": 2, "l": [2]}}},
        {"spec": {"odd": {"a": 1, "b": 2, "l": [2]}}},
    ),
}


@pytest.mark.parametrize(("tree", "patch", "expected"), VALID_PATCHES.values(), ids=VALID_PATCHES)
def test_strategic_merge_patch_gives_the_expected_result(tree, patch, expected):
    assert patched(tree, patch) == expected


INVALID_PATCHES = {
    "not an object": (["x"], "must be a JSON object"),
    "an unknown directive": ({"metadata": {"$patch": "frobnicate"}}, "unknown patch type"),
    "a directive that is not a string": ({"metadata": {"$patch": ["x"]}}, "unknown patch type"),
    "an unknown directive in a list": (
        {"spec": {"containers": [{"$patch": "merge", "name": "a"}]}},
        "unknown patch type",
    ),
    "an item without its key": (
        {"spec": {"containers": [{"image": "x"}]}},
        "does not contain declared merge key: name",
    ),
    "a deletion without its key": (
        {"spec": {"containers": [{"$patch": "delete"}]}},
        "does not contain declared merge key: name",
    ),
    "primitive values in a list of objects": ({"spec": {"containers": ["a"]}}, "mixes objects and scalar"),
    "lists in a list": ({"spec": {"containers": [["a"]]}}, "lists of lists"),
    "setElementOrder that is not a list": ({"spec": {"$setElementOrder/containers": {}}}, "is not a list"),
    "setElementOrder that omits an item": (
        {"spec": {"$setElementOrder/containers": [{"name": "b"}], "containers": [{"name": "a"}]}},
        "doesn't match",
    ),
    "setElementOrder that contradicts the patch order": (
        {
            "spec": {
                "$setElementOrder/containers": [{"name": "b"}, {"name": "a"}],
                "containers": [{"name": "a"}, {"name": "b"}],
            }
        },
        "doesn't match",
    ),
    "retainKeys that is not a list": ({"spec": {"$retainKeys": "x"}}, "is not a list"),
    "a key that is not retained": (
        {"spec": {"$retainKeys": ["a"], "b": 1}},
        "b is set but not in $retainKeys",
    ),
    "deleteFromPrimitiveList that is not a list": (
        {"metadata": {"$deleteFromPrimitiveList/finalizers": "a"}},
        "is not a list",
    ),
}


@pytest.mark.parametrize(("patch", "message"), INVALID_PATCHES.values(), ids=INVALID_PATCHES)
def test_malformed_strategic_merge_patch_is_a_bad_request(patch, message):
    with pytest.raises(BadRequest) as caught:
        strategic_patch(pod(A, B), patch, patch_meta("v1", "Pod"))
    assert message in caught.value.message


DEPLOYMENT = ("apps/v1", "Deployment")


def deployment(*containers, **spec):
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web", "annotations": {"deployment.kubernetes.io/revision": "1", "last": "old"}},
        "spec": {
            "replicas": 2,
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": list(containers)}},
            **spec,
        },
        "status": {"replicas": 2},
    }


WEB = {
    "name": "web",
    "image": "web:1",
    "imagePullPolicy": "IfNotPresent",
    "env": [{"name": "A", "value": "1"}, {"name": "B", "value": "2"}],
    "ports": [{"containerPort": 80, "protocol": "TCP"}, {"containerPort": 443, "protocol": "TCP"}],
}


def test_kubectl_apply_patch_changes_the_image_environment_and_ports():
    """kubectl apply sends only the changes, plus the element order of every list that contains one."""
    patch = {
        "metadata": {"annotations": {"last": "new"}},
        "spec": {
            "replicas": None,
            "template": {
                "spec": {
                    "$setElementOrder/containers": [{"name": "web"}],
                    "containers": [
                        {
                            "$setElementOrder/env": [{"name": "C"}, {"name": "B"}],
                            "$setElementOrder/ports": [{"containerPort": 80}],
                            "env": [{"name": "C", "value": "3"}, {"$patch": "delete", "name": "A"}],
                            "image": "web:2",
                            "name": "web",
                            "ports": [{"$patch": "delete", "containerPort": 443}],
                        }
                    ],
                }
            },
        },
    }
    result = patched(deployment(WEB), patch, of=DEPLOYMENT)
    (container,) = result["spec"]["template"]["spec"]["containers"]
    assert container == {
        **WEB,
        "image": "web:2",
        "env": [{"name": "C", "value": "3"}, {"name": "B", "value": "2"}],
        "ports": [{"containerPort": 80, "protocol": "TCP"}],
    }
    assert "replicas" not in result["spec"]
    assert result["metadata"]["annotations"] == {"deployment.kubernetes.io/revision": "1", "last": "new"}
    assert result["status"] == {"replicas": 2}


def test_kubectl_apply_patch_adds_and_removes_containers():
    side = {"name": "side", "image": "side:1"}
    patch = {
        "spec": {
            "template": {
                "spec": {
                    "$setElementOrder/containers": [{"name": "side"}, {"name": "web"}],
                    "containers": [side, {"$patch": "delete", "name": "old"}],
                }
            }
        }
    }
    result = patched(deployment(WEB, {"name": "old"}), patch, of=DEPLOYMENT)
    assert result["spec"]["template"]["spec"]["containers"] == [side, WEB]


def test_kubectl_apply_patch_switches_the_deployment_strategy_to_recreate():
    before = deployment(WEB, strategy={"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}})
    patch = {"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate"}}}
    assert patched(before, patch, of=DEPLOYMENT)["spec"]["strategy"] == {"type": "Recreate"}
    patch = {"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate", "rollingUpdate": None}}}
    assert patched(before, patch, of=DEPLOYMENT)["spec"]["strategy"] == {"type": "Recreate"}
    fresh = deployment(WEB)
    assert patched(fresh, patch, of=DEPLOYMENT)["spec"]["strategy"] == {"type": "Recreate"}


def test_kubectl_set_image_and_rollout_restart_patches_update_the_pod_template():
    result = patched(
        deployment(WEB),
        {
            "spec": {
                "template": {
                    "spec": {
                        "$setElementOrder/containers": [{"name": "web"}],
                        "containers": [{"image": "web:3", "name": "web"}],
                    }
                }
            }
        },
        of=DEPLOYMENT,
    )
    assert result["spec"]["template"]["spec"]["containers"] == [{**WEB, "image": "web:3"}]
    restart = {
        "spec": {"template": {"metadata": {"annotations": {"kubectl.kubernetes.io/restartedAt": "now"}}}}
    }
    result = patched(deployment(WEB), restart, of=DEPLOYMENT)
    assert result["spec"]["template"]["metadata"] == {
        "labels": {"app": "web"},
        "annotations": {"kubectl.kubernetes.io/restartedAt": "now"},
    }


def test_kubectl_apply_patch_merges_service_ports_and_selector():
    service = {
        "spec": {
            "ports": [{"port": 80, "targetPort": 80, "protocol": "TCP"}],
            "selector": {"app": "a"},
            "clusterIP": "10.0.0.1",
        }
    }
    patch = {
        "spec": {
            "$setElementOrder/ports": [{"port": 80}, {"port": 443}],
            "ports": [{"port": 80, "targetPort": 8080}, {"port": 443}],
            "selector": {"app": None, "new": "b"},
        }
    }
    assert patched(service, patch, of=("v1", "Service")) == {
        "spec": {
            "ports": [{"port": 80, "targetPort": 8080, "protocol": "TCP"}, {"port": 443}],
            "selector": {"new": "b"},
            "clusterIP": "10.0.0.1",
        }
    }


def test_strategic_merge_patch_merges_node_conditions_by_type():
    node = {
        "status": {
            "conditions": [
                {"type": "Ready", "status": "True", "reason": "r"},
                {"type": "Disk", "status": "False"},
            ]
        }
    }
    patch = {
        "status": {
            "$setElementOrder/conditions": [{"type": "Ready"}, {"type": "Disk"}],
            "conditions": [{"type": "Ready", "status": "Unknown"}],
        }
    }
    assert patched(node, patch, of=("v1", "Node"))["status"]["conditions"] == [
        {"type": "Ready", "status": "Unknown", "reason": "r"},
        {"type": "Disk", "status": "False"},
    ]


def test_strategic_merge_patch_without_schema_metadata_replaces_lists_and_merges_maps():
    tree = {"spec": {"list": [{"name": "a"}], "map": {"x": 1}}}
    patch = {"spec": {"list": [{"name": "b"}], "map": {"y": 2}}}
    assert strategic_patch(tree, patch, None) == {"spec": {"list": [{"name": "b"}], "map": {"x": 1, "y": 2}}}


class FixedPatchMeta:
    """A patch metadata lookup with a fixed set of fields."""

    def __init__(self, **fields):
        self.fields = fields

    def field(self, name):
        return self.fields.get(name)


def test_strategic_merge_patch_replaces_a_map_whose_patch_strategy_is_replace():
    rules = FixedPatchMeta(
        whole=PatchMeta(("replace",), "", None), both=PatchMeta(("merge", "retainKeys"), "", None)
    )
    tree = {"whole": {"a": 1}, "both": {"a": 1}}
    patch = {"whole": {"b": 2, "$retainKeys": ["b"]}, "both": {"b": 2}}
    assert strategic_patch(tree, patch, rules) == {"whole": {"b": 2}, "both": {"a": 1, "b": 2}}


def test_strategic_merge_of_a_list_of_objects_requires_a_merge_key():
    rules = FixedPatchMeta(items=PatchMeta(("merge",), "", None))
    with pytest.raises(BadRequest, match="without merge key"):
        strategic_patch({"items": []}, {"items": [{"a": 1}]}, rules)


NAMES = st.sampled_from("abcdef")
ITEMS = st.lists(
    st.builds(lambda name, image: {"name": name, "image": image}, NAMES, st.integers(0, 3)),
    unique_by=lambda item: item["name"],
)


@given(ITEMS, ITEMS)
def test_strategic_merge_patch_can_turn_any_container_list_into_any_other(before, desired):
    """The patch contains the deletions, the changes and the element order."""
    names = {item["name"] for item in desired}
    deletions = [{"$patch": "delete", "name": item["name"]} for item in before if item["name"] not in names]
    order = [{"name": item["name"]} for item in desired]
    patch = {"spec": {"$setElementOrder/containers": order, "containers": [*desired, *deletions]}}
    assert patched(pod(*before), patch) == pod(*desired)


@given(ITEMS, ITEMS)
def test_strategic_merge_patch_is_idempotent(before, changes):
    patch = {"spec": {"containers": changes}}
    once = patched(pod(*before), patch)
    assert patched(once, patch) == once
    found = {item["name"]: item["image"] for item in once["spec"]["containers"]}
    assert found == {item["name"]: item["image"] for item in [*before, *changes]}


@given(ITEMS, st.permutations("abcdef"))
def test_set_element_order_directive_changes_only_the_order_of_items(before, order):
    known = [{"name": name} for name in order[:4]]
    result = patched(pod(*before), {"spec": {"$setElementOrder/containers": known}})["spec"]["containers"]
    assert sorted(result, key=lambda item: item["name"]) == sorted(before, key=lambda item: item["name"])
    ordered = [item["name"] for item in result if item["name"] in order[:4]]
    assert ordered == [name for name in order[:4] if name in ordered]
    others = [item["name"] for item in result if item["name"] not in order[:4]]
    assert others == [item["name"] for item in before if item["name"] not in order[:4]]


TREES = st.recursive(
    st.one_of(st.none(), st.booleans(), st.text(max_size=2)),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.dictionaries(
            st.sampled_from(
                [
                    "name",
                    "spec",
                    "containers",
                    "$patch",
                    "$retainKeys",
                    "$setElementOrder/containers",
                    "metadata",
                ]
            ),
            inner,
            max_size=3,
        ),
    ),
    max_leaves=10,
)


@given(st.dictionaries(st.sampled_from(["metadata", "spec"]), TREES), TREES)
def test_arbitrary_strategic_merge_patch_applies_or_is_a_bad_request(tree, patch):
    before = copy.deepcopy((tree, patch))
    try:
        result = strategic_patch(tree, patch, patch_meta("v1", "Pod"))
    except BadRequest:
        pass
    else:
        assert isinstance(result, dict)
    assert (tree, patch) == before
