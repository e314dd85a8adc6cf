"""Tests field ownership when managers use different API versions of a kind.

The field `size` in v1 is `dimensions.size` in v2. The same applies to `width` and `depth`.
"""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.managed_fields import entries as managed_fields
from edgekube.api.managed_fields import field_sets, versioned_entries
from edgekube.api.managed_fields.entries import Manager
from edgekube.api.managed_fields.field_schema import DEDUCED

NAMES = ("size", "width", "depth")


async def to_v1(tree):
    if tree["apiVersion"] == "v1":
        return tree
    spec = dict(tree.get("spec") or {})
    spec |= spec.pop("dimensions", {})
    return {**tree, "apiVersion": "v1", "spec": spec}


async def to_v2(tree):
    if tree["apiVersion"] == "v2":
        return tree
    spec = dict(tree.get("spec") or {})
    sizes = {name: spec.pop(name) for name in NAMES if name in spec}
    return {**tree, "apiVersion": "v2", "spec": {**spec, **({"dimensions": sizes} if sizes else {})}}


FORMS = {
    "v1": versioned_entries.VersionedSchema(DEDUCED, to_v1),
    "v2": versioned_entries.VersionedSchema(DEDUCED, to_v2),
}


def config(version, **sizes):
    tree = {"apiVersion": "v1", "kind": "Box", "metadata": {"name": "b"}, "spec": sizes}
    return asyncio.run(FORMS[version].convert(tree))


def apply(managers, live, applied_config, name, *, force=False, now="t"):
    """Apply `applied_config` to `live`, which is stored as v1. Return the managers and the v1 object."""
    version = applied_config["apiVersion"]

    async def run():
        converted = await FORMS[version].convert(live) if live else {}
        found = await versioned_entries.applied(
            managers,
            converted,
            applied_config,
            forms=FORMS,
            writer=managed_fields.manager(managed_fields.APPLY, name, version),
            version=version,
            now=now,
            force=force,
        )
        return found.managers, await to_v1(found.tree)

    return asyncio.run(run())


def owned(managers, name):
    return next((one for manager, one in managers.items() if manager.name == name), None)


@pytest.mark.parametrize(("first", "second"), [("v1", "v2"), ("v2", "v1"), ("v1", "v1"), ("v2", "v2")])
def test_field_omitted_from_apply_is_removed_in_any_api_version(first, second):
    managers, live = apply({}, {}, config(first, size=1, width=2), "me")
    managers, live = apply(managers, live, config(second, size=1), "me")
    assert live["spec"] == {"size": 1}
    assert [one.api_version for one in managers.values()] == [second]
    expected = {"f:size": {}} if second == "v1" else {"f:dimensions": {".": {}, "f:size": {}}}
    assert owned(managers, "me").fields["f:spec"] == {".": {}, **expected}


@pytest.mark.parametrize(("owner_version", "applier_version"), [("v1", "v2"), ("v2", "v1")])
def test_apply_conflict_is_reported_in_the_api_version_of_the_owning_field_manager(
    owner_version, applier_version
):
    managers, live = apply({}, {}, config(owner_version, size=1), "they")
    with pytest.raises(managed_fields.Conflicts) as caught:
        apply(managers, live, config(applier_version, size=2), "me")
    path = ".spec.size" if owner_version == "v1" else ".spec.dimensions.size"
    assert [field_sets.text(one.path) for one in caught.value.found] == [path]
    managers, live = apply(managers, live, config(applier_version, size=2), "me", force=True)
    assert live["spec"] == {"size": 2}
    assert "size" not in str(owned(managers, "they"))


@pytest.mark.parametrize(("owner_version", "applier_version"), [("v1", "v2"), ("v2", "v1")])
def test_managers_that_apply_the_same_value_in_different_api_versions_share_ownership(
    owner_version, applier_version
):
    managers, live = apply({}, {}, config(owner_version, size=1), "they")
    managers, live = apply(managers, live, config(applier_version, size=1, width=3), "me")
    managers, live = apply(managers, live, config(applier_version, width=3), "me")
    assert live["spec"] == {"size": 1, "width": 3}, "a field that the other manager owns must be kept"
    managers, live = apply(managers, live, config(owner_version), "they")
    assert live["spec"] == {"width": 3}


@pytest.mark.parametrize(("owner_version", "version"), [("v1", "v2"), ("v2", "v1")])
def test_update_takes_ownership_of_changed_fields_in_any_api_version(owner_version, version):
    managers, live = apply({}, {}, config(owner_version, size=1, width=2), "they")
    new = {**live, "spec": {"size": 5, "width": 2}}
    manager = Manager(managed_fields.UPDATE, "me", version)
    found = asyncio.run(versioned_entries.updated(managers, live, new, forms=FORMS, writer=manager, now="u"))
    assert "size" not in str(owned(found, "they").fields)
    assert "width" in str(owned(found, "they").fields)
    assert owned(found, "they").api_version == owner_version
    assert owned(found, "me").api_version == version
    inner = {"f:size": {}} if version == "v1" else {"f:dimensions": {"f:size": {}}}
    assert owned(found, "me").fields["f:spec"] == inner
    without_width = {**live, "spec": {"size": 1}}
    found = asyncio.run(
        versioned_entries.updated(managers, live, without_width, forms=FORMS, writer=manager, now="u")
    )
    assert "width" not in str(owned(found, "they").fields)


def test_field_managers_of_a_removed_api_version_are_dropped():
    managers, live = apply({}, {}, config("v1", size=1), "they")
    stale = {
        manager: managed_fields.OwnedFields(one.fields, one.time, "v0") for manager, one in managers.items()
    }
    found, live = apply(stale, live, config("v2", size=2), "me")
    assert (live["spec"], [manager.name for manager in found]) == ({"size": 2}, ["me"])


SIZES = st.dictionaries(st.sampled_from(NAMES), st.integers(0, 2))
STEPS = st.lists(st.tuples(st.sampled_from("ab"), SIZES, st.sampled_from(["v1", "v2"])), max_size=6)


@given(STEPS)
def test_applying_in_mixed_api_versions_gives_the_same_result_as_in_one_version(steps):
    managers = {}
    live = {}
    v1_managers = {}
    v1_live = {}
    for name, sizes, version in steps:
        managers, live = apply(managers, live, config(version, **sizes), name, force=True)
        v1_managers, v1_live = apply(v1_managers, v1_live, config("v1", **sizes), name, force=True)
        assert (live.get("spec") or {}) == (v1_live.get("spec") or {})
        for manager in "ab":
            leaves = [
                {part for part in NAMES if f"f:{part}" in str(found.fields)}
                if (found := owned(all_, manager))
                else set()
                for all_ in (managers, v1_managers)
            ]
            assert leaves[0] == leaves[1]
