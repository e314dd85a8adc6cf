"""Tests field ownership and server-side apply.

Property tests check the laws of set algebra and the rules of the KEP. The examples use the KEP's terms.
"""

import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.managed_fields import entries as managed_fields
from edgekube.api.managed_fields import field_sets
from edgekube.api.managed_fields.compare import SchemaMismatch, compare, fields_of
from edgekube.api.managed_fields.entries import Manager
from edgekube.api.managed_fields.field_schema import of_schema

SCHEMA = {
    "type": "object",
    "properties": {
        "spec": {
            "type": "object",
            "properties": {
                "replicas": {"type": "integer"},
                "image": {"type": "string"},
                "labels": {"type": "object", "additionalProperties": {"type": "string"}},
                "items": {
                    "type": "array",
                    "x-kubernetes-list-type": "map",
                    "x-kubernetes-list-map-keys": ["name"],
                    "items": {
                        "type": "object",
                        "properties": {
                            "name": {"type": "string"},
                            "a": {"type": "string"},
                            "b": {"type": "string"},
                        },
                    },
                },
                "tags": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
                "args": {"type": "array", "items": {"type": "string"}},
                "nested": {
                    "type": "object",
                    "properties": {"x": {"type": "string"}, "y": {"type": "string"}},
                },
                "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": True},
            },
        },
    },
}
SHAPE = of_schema(SCHEMA)
FIRST_APPLIER = Manager(managed_fields.APPLY, "me")
SECOND_APPLIER = Manager(managed_fields.APPLY, "you")
EDITOR = Manager(managed_fields.UPDATE, "editor", "v1")
TEXT = st.sampled_from(["p", "q", "r"])


def unique_items(keys):
    item = st.fixed_dictionaries({"name": keys}, optional={"a": TEXT, "b": TEXT})
    return st.lists(item, max_size=3, unique_by=lambda one: one["name"])


SPEC = st.fixed_dictionaries(
    {},
    optional={
        "replicas": st.integers(0, 2),
        "image": TEXT,
        "labels": st.dictionaries(TEXT, TEXT, min_size=1, max_size=3),
        "items": unique_items(TEXT).filter(bool),
        "tags": st.lists(TEXT, unique=True, min_size=1),
        "args": st.lists(TEXT, min_size=1, max_size=2),
        "nested": st.fixed_dictionaries({}, optional={"x": TEXT, "y": TEXT}).filter(bool),
        "free": st.dictionaries(TEXT, TEXT, min_size=1, max_size=2),
    },
)
OBJECT = SPEC.map(lambda spec: {"spec": spec} if spec else {})
FIELDS = OBJECT.map(lambda tree: fields_of(tree, SHAPE))


def flat(fields):
    return set(field_sets.paths(fields))


@given(FIELDS, FIELDS)
def test_field_set_union_difference_and_intersection_match_python_sets(left, right):
    a = flat(left)
    b = flat(right)
    assert flat(field_sets.union(left, right)) == a | b
    assert flat(field_sets.difference(left, right)) == a - b
    assert flat(field_sets.intersection(left, right)) == a & b


@given(OBJECT, OBJECT)
def test_managed_fields_comparison_of_two_objects_finds_added_and_removed_fields(old, new):
    change = compare(old, new, SHAPE)
    assert bool(change) == (normal(old) != normal(new))
    old_fields = flat(fields_of(old, SHAPE))
    new_fields = flat(fields_of(new, SHAPE))
    assert flat(change.removed) >= old_fields - new_fields
    assert flat(change.changed) >= new_fields - old_fields
    assert not flat(change.removed) & new_fields


def normal(value):
    """Sort the keyed lists and sets in a value, because their order has no meaning."""
    if isinstance(value, dict):
        return {
            k: sorted(map(repr, map(normal, v))) if k in {"items", "tags"} else normal(v)
            for k, v in value.items()
        }
    return value


def leaves(tree):
    """Return the values of an OBJECT by path, without using the code under test."""
    found = {}
    for name, value in tree.get("spec", {}).items():
        if name == "items":
            found |= {(name, item["name"], key): item[key] for item in value for key in item}
        elif name == "tags":
            found |= {(name, tag): tag for tag in value}
        elif isinstance(value, dict):
            found |= {(name, key): value[key] for key in value}
        else:
            found[(name,)] = value
    return found


def apply(managers, live, config, writer=FIRST_APPLIER, *, force=True, now="t"):
    result = managed_fields.applied(
        managers, live, config, field_schema=SHAPE, writer=writer, version="v1", now=now, force=force
    )
    return result.tree, result.managers


@given(OBJECT, OBJECT)
def test_server_side_apply_sets_the_fields_and_gives_the_manager_ownership(live, config):
    before = (copy.deepcopy(live), copy.deepcopy(config))
    tree, owners = apply({}, live, config)
    assert (live, config) == before
    assert flat(fields_of(config, SHAPE)) == (
        flat(owners[FIRST_APPLIER].fields) if FIRST_APPLIER in owners else set()
    )
    # A second apply changes nothing, and every applied value is present.
    assert apply(owners, tree, config, now="later") == (tree, owners)
    assert leaves(tree) == leaves(live) | leaves(config)


@given(OBJECT, OBJECT, OBJECT)
def test_field_omitted_from_apply_is_removed_unless_another_manager_owns_it(first, second, other_config):
    tree, owners = apply({}, {}, first)
    tree, owners = apply(owners, tree, other_config, SECOND_APPLIER)
    tree, owners = apply(owners, tree, second)
    assert leaves(tree) == leaves(other_config) | leaves(second)
    present = flat(fields_of(tree, SHAPE))
    other_fields = flat(owners[SECOND_APPLIER].fields) if SECOND_APPLIER in owners else set()
    assert present == flat(fields_of(second, SHAPE)) | other_fields
    assert (
        flat(
            field_sets.union(
                *(owners[w].fields if w in owners else {} for w in (FIRST_APPLIER, SECOND_APPLIER))
            )
        )
        == present
    )


@given(unique_items(TEXT).filter(bool))
def test_apply_deletes_omitted_list_item_even_if_another_manager_owns_one_of_its_fields(items):
    tree, owners = apply({}, {}, {"spec": {"image": "p", "items": items}})
    edited = copy.deepcopy(tree)
    edited["spec"]["items"][0]["a"] = "edited"
    owners = managed_fields.updated(owners, tree, edited, field_schema=SHAPE, writer=EDITOR, now="t2")
    tree, _ = apply(owners, edited, {"spec": {"image": "p"}})
    assert leaves(tree) == {("image",): "p"}


@given(OBJECT, OBJECT)
def test_server_side_apply_conflicts_only_on_fields_with_different_values(first_config, other_config):
    tree, owners = apply({}, {}, first_config)
    differing = {
        path for path, value in leaves(other_config).items() if leaves(first_config).get(path, value) != value
    }
    try:
        merged, after = apply(owners, tree, other_config, SECOND_APPLIER, force=False)
    except managed_fields.Conflicts as error:
        conflicting = {conflict.path for conflict in error.found}
        assert len(conflicting) == len(differing) > 0
        assert conflicting <= flat(owners[FIRST_APPLIER].fields) & flat(fields_of(other_config, SHAPE))
        forced, after = apply(owners, tree, other_config, SECOND_APPLIER)
        assert leaves(forced) == leaves(first_config) | leaves(other_config)
        assert not conflicting & flat(after[FIRST_APPLIER].fields if FIRST_APPLIER in after else {})
        assert conflicting <= flat(after[SECOND_APPLIER].fields)
        return
    assert not differing
    # The first manager's fields are unchanged, and it still owns them.
    assert not flat(compare(tree, merged, SHAPE).changed) & flat(
        owners.get(FIRST_APPLIER).fields if FIRST_APPLIER in owners else {}
    )
    assert after.get(FIRST_APPLIER) == owners.get(FIRST_APPLIER)


@given(OBJECT, OBJECT)
def test_update_takes_ownership_of_the_fields_that_it_changes(first_config, updated_object):
    tree, owners = apply({}, {}, first_config)
    after = managed_fields.updated(owners, tree, updated_object, field_schema=SHAPE, writer=EDITOR, now="t2")
    change = compare(tree, updated_object, SHAPE)
    editors = flat(after[EDITOR].fields) if EDITOR in after else set()
    assert editors == flat(change.changed)
    remaining = flat(after[FIRST_APPLIER].fields) if FIRST_APPLIER in after else set()
    assert remaining == (flat(owners[FIRST_APPLIER].fields) if FIRST_APPLIER in owners else set()) - flat(
        change.changed
    ) - flat(change.removed)
    assert managed_fields.decode(managed_fields.encode(after)) == after


def test_first_apply_assigns_untracked_fields_to_the_before_first_apply_manager():
    live = {"metadata": {"uid": "u"}, "spec": {"replicas": 1, "image": "p"}}
    field_schema = of_schema(
        {**SCHEMA, "properties": {**SCHEMA["properties"], "metadata": {"type": "object"}}}
    )
    with pytest.raises(managed_fields.Conflicts) as error:
        managed_fields.applied(
            {},
            live,
            {"spec": {"replicas": 2}},
            field_schema=field_schema,
            writer=FIRST_APPLIER,
            version="v1",
            now="t",
            force=False,
        )
    assert [field_sets.text(one.path) for one in error.value.found] == [".spec.replicas"]
    found = managed_fields.applied(
        {},
        live,
        {"spec": {"replicas": 1}},
        field_schema=field_schema,
        writer=FIRST_APPLIER,
        version="v1",
        now="t",
        force=False,
    )
    assert {manager.name for manager in found.managers} == {"me", "before-first-apply"}


def test_oldest_field_managers_are_merged_when_there_are_more_than_ten():
    tree = {"spec": {}}
    owners = {}
    for number in range(30):
        new = {"spec": {"labels": {**tree["spec"].get("labels", {}), f"l{number:02}": "x"}}}
        manager = Manager(managed_fields.UPDATE, f"w{number:02}", "v1")
        owners = managed_fields.updated(
            owners, tree, new, field_schema=SHAPE, writer=manager, now=f"2026-01-01T00:00:{number:02}Z"
        )
        tree = new
    assert len(owners) == 10
    ancient = next(owned for manager, owned in owners.items() if manager.name == "ancient-changes")
    assert len(flat(ancient.fields)) >= 20


def test_server_side_apply_rejects_unknown_fields():
    with pytest.raises(SchemaMismatch, match=r"\.spec\.color: field not declared in schema"):
        apply({}, {}, {"spec": {"color": "red"}})


def test_server_side_apply_inserts_new_list_items_in_the_applied_order():
    live = {"spec": {"items": [{"name": "p"}, {"name": "r"}]}}
    tree, _ = apply({}, live, {"spec": {"items": [{"name": "q"}, {"name": "r", "a": "p"}]}})
    assert tree["spec"]["items"] == [{"name": "p"}, {"name": "q"}, {"name": "r", "a": "p"}]


def test_managed_field_path_is_formatted_as_readable_text():
    path = ("f:spec", "f:ports", 'k:{"containerPort":80,"protocol":"TCP"}', "f:name")
    assert field_sets.text(path) == '.spec.ports[containerPort=80,protocol="TCP"].name'
    assert field_sets.text(("f:tags", 'v:"x"')) == '.tags[="x"]'


@pytest.mark.parametrize(
    "invalid_fields",
    [
        {"fieldsV1": {"f:data": 5}},
        {"fieldsV1": {"data": {}}},
        {"apiVersion": ""},
        {"fieldsType": "FieldsV2"},
        {"operation": "Take"},
    ],
)
def test_malformed_managed_fields_entry_is_rejected(invalid_fields):
    entry = {
        "manager": "m",
        "operation": "Update",
        "apiVersion": "v1",
        "fieldsType": "FieldsV1",
        "fieldsV1": {},
    }
    assert managed_fields.decode([entry])
    with pytest.raises(managed_fields.InvalidManagedFields):
        managed_fields.decode([{**entry, **invalid_fields}])
