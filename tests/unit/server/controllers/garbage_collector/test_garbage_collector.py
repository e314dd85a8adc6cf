"""Tests the garbage collector's ownership graph and its decisions about which objects to delete."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.server.controllers.garbage_collector.graph import (
    FOREGROUND,
    ORPHAN,
    Decision,
    ObjectNode,
    OwnershipGraph,
    OwnerState,
    decide_deletion,
)

GONE = "2026-01-01T00:00:00Z"


def item(uid, *owners, block=True, **fields):
    references = tuple(
        meta_v1.OwnerReference(
            api_version="v1", kind="ConfigMap", name=owner, uid=owner, block_owner_deletion=block
        )
        for owner in owners
    )
    return ObjectNode(
        core.CONFIG_MAPS,
        Key("default", uid),
        meta_v1.ObjectMeta(name=uid, uid=uid, owner_references=references, **fields),
    )


owners = st.dictionaries(st.sampled_from("abcde"), st.sampled_from(list(OwnerState)))


@given(
    owners=owners,
    has_dependents=st.booleans(),
    finalizers=st.sets(st.sampled_from([FOREGROUND, ORPHAN, "x"])),
)
def test_garbage_collector_never_deletes_an_object_with_a_live_owner(owners, has_dependents, finalizers):
    decided = decide_deletion(
        item("it", *owners, finalizers=tuple(finalizers)), owners, has_dependents=has_dependents
    )
    live_owners = {uid for uid, state in owners.items() if state is OwnerState.EXISTS}
    if live_owners or not owners:
        assert decided.propagation == ""
        assert decided.drop.isdisjoint(live_owners)
    else:
        assert decided.propagation


def test_reference_to_a_deleted_owner_is_removed_when_another_owner_exists():
    decided = decide_deletion(
        item("it", "a", "b"), {"a": OwnerState.EXISTS, "b": OwnerState.ABSENT}, has_dependents=False
    )
    assert decided == Decision(drop=frozenset({"b"}))


def test_foreground_deletion_propagates_to_dependents_that_have_dependents():
    assert (
        decide_deletion(
            item("it", "a"), {"a": OwnerState.DELETING_DEPENDENTS}, has_dependents=True
        ).propagation
        == "Foreground"
    )
    assert (
        decide_deletion(
            item("it", "a"), {"a": OwnerState.DELETING_DEPENDENTS}, has_dependents=False
        ).propagation
        == "Background"
    )


def test_garbage_collector_ignores_an_object_that_is_already_being_deleted():
    assert (
        decide_deletion(
            item("it", "a", deletion_timestamp=GONE), {"a": OwnerState.ABSENT}, has_dependents=False
        )
        == Decision()
    )


links = st.lists(
    st.tuples(st.sampled_from(["set", "drop"]), st.sampled_from("abc"), st.sets(st.sampled_from("abcd")))
)


@given(links)
def test_ownership_graph_returns_the_correct_dependents_after_any_sequence_of_changes(script):
    graph = OwnershipGraph()
    model = {}
    for step, uid, owners in script:
        if step == "set":
            graph.set(item(uid, *owners))
            model[uid] = owners
        else:
            graph.drop(uid)
            model.pop(uid, None)
    for owner in "abcd":
        assert {i.uid for i in graph.dependents(owner)} == {
            uid for uid, owners in model.items() if owner in owners
        }


def test_only_dependents_with_block_owner_deletion_block_their_owner():
    graph = OwnershipGraph()
    graph.set(item("x", "a"))
    graph.set(item("y", "a", block=False))
    assert [i.uid for i in graph.blocking("a")] == ["x"]


def test_dependent_in_another_namespace_cannot_block_deletion_of_its_owner():
    graph = OwnershipGraph()
    own = item("own", "owner")
    foreign = ObjectNode(core.CONFIG_MAPS, Key("other", "foreign"), item("foreign", "owner").meta)
    for each in (item("owner"), own, foreign):
        graph.set(each)
    assert graph.blocking("owner") == [own]


@pytest.mark.looptime
async def test_foreground_deletion_proceeds_when_a_lower_level_is_already_in_foreground_deletion(
    control_plane,
):
    client = control_plane.client
    owners = ()
    for name in "abcd":
        finalizers = ("example.com/hold",) if name == "d" else ()
        meta = meta_v1.ObjectMeta(
            name=name,
            namespace="default",
            labels={"chain": ""},
            owner_references=owners,
            finalizers=finalizers,
        )
        uid = (await client.create(core.CONFIG_MAPS, core_v1.ConfigMap(metadata=meta))).metadata.uid
        owners = (
            meta_v1.OwnerReference(
                api_version="v1", kind="ConfigMap", name=name, uid=uid, block_owner_deletion=True
            ),
        )
    for name in "ca":
        await client.delete(core.CONFIG_MAPS, Key("default", name), propagation="Foreground")
        await control_plane.quiet()
    remaining = await control_plane.list(core.CONFIG_MAPS, labels="chain")
    assert [each.metadata.name for each in remaining if each.metadata.deletion_timestamp] == ["b", "c", "d"]
