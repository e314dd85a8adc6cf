"""Tests the StatefulSet controller with a table of plans, a simulation and the real API server."""

import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.errors import NotFound
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, core_v1, meta_v1, storage_v1
from edgekube.server.controllers.controller_refs import adoption_patch
from edgekube.server.controllers.controller_revisions import REVISION_LABEL, template_patch
from edgekube.server.controllers.statefulset.plan import ObservedStatefulSet, plan, status
from edgekube.server.controllers.statefulset.pods import claim_owners
from tests.support.controllers.statefulsets import NOW, decide, pods_of, stateful


@pytest.mark.parametrize(
    ("spec", "pods", "expected"),
    [
        ({}, "", "+0"),
        ({}, "0:p", ""),
        ({}, "0:u", ""),
        ({}, "0:r", "+1"),
        ({}, "0:r 1:r 2:r", ""),
        ({}, "0:r 2:r", "+1"),
        ({}, "0:f", "-0"),
        ({}, "0:t", ""),
        ({"start": 5}, "", "+5"),
        ({"start": 1}, "0:r 1:r 2:r 3:r", "-0"),
        ({"policy": "Parallel"}, "1:p", "+0 +2"),
        ({"policy": "Parallel", "replicas": 0}, "0:r 1:u 2:r", "-2 -1 -0"),
        ({"replicas": 1}, "0:r 1:r 2:r", "-2"),
        ({"replicas": 1}, "0:r 1:u 2:r", "-2"),
        ({"replicas": 1}, "0:r 1:r 2:u", "-2"),
        ({"replicas": 1}, "0:r 1:u 2:u", ""),
        ({"replicas": 0}, "0:u 1:u 2:u", ""),
        ({"replicas": 0}, "0:u", "-0"),
        ({"replicas": 0}, "0:f 1:f", "-1"),
        ({"replicas": 0}, "0:f 1:u", "-1"),
        ({"replicas": 1}, "0:u 1:r 2:u", ""),
        ({"replicas": 1}, "0:r 1:r 2:t", ""),
        ({}, "0:r' 1:r' 2:r'", "-2"),
        ({}, "0:r' 1:r' 2:u", ""),
        ({}, "0:r' 1:r' 2:r", "-1"),
        ({"partition": 2}, "0:r' 1:r' 2:r", ""),
        ({"partition": 2}, "0:r' 2:r", "+1*"),
        ({"partition": 1}, "0:r' 2:r", "+1"),
        ({"strategy": "OnDelete"}, "0:r' 1:r' 2:r'", ""),
        ({"max_unavailable": 2, "policy": "Parallel"}, "0:r' 1:r' 2:r'", "-2 -1"),
        ({"max_unavailable": "50%", "replicas": 4, "policy": "Parallel"}, "0:r' 1:r' 2:r' 3:t'", "-2"),
    ],
)
def test_stateful_set_controller_chooses_the_expected_pods_to_create_and_delete(make, spec, pods, expected):
    assert decide(make, stateful(make, **spec), pods, current="old") == expected


@pytest.mark.parametrize(("pods", "expected"), [("0:u'", "+2"), ("0:u", ""), ("0:t'", ""), ("0:u' 2:r", "")])
def test_pod_that_a_rollout_has_deleted_does_not_wait_for_a_broken_old_pod(make, pods, expected):
    assert decide(make, stateful(make), pods, replaced={"db-2", "db-3"}) == expected


@pytest.mark.parametrize(
    ("pods", "is_offline", "expected"),
    [("0:r 1:u 2:u", False, "-2"), ("0:r 1:u 2:u", True, ""), ("0:u 1:u 2:u", False, "")],
)
def test_staged_scale_down_does_not_wait_for_broken_surplus_pods(make, pods, is_offline, expected):
    owner = stateful(make, replicas=1)
    offline = {pod.spec.node_name for pod in pods_of(make, owner, pods) if is_offline}
    assert decide(make, owner, pods, is_staged=True, offline_nodes=offline) == expected


@pytest.mark.parametrize(
    ("pods", "is_staged", "expected"),
    [
        ("0:p' 1:u", True, "-1"),
        ("0:p' 1:u", False, ""),
        ("0:p' 1:r", True, ""),
        ("0:p' 1:u'", True, ""),
        ("0:p' 1:u 2:r", True, "-1"),
        ("0:p' 1:u 2:u", True, "-2"),
        ("0:p' 1:u 2:t", True, ""),
    ],
)
def test_surplus_pod_that_a_rollout_has_broken_does_not_wait_for_earlier_pods(
    make, pods, is_staged, expected
):
    assert decide(make, stateful(make, replicas=1), pods, current="old", is_staged=is_staged) == expected


def test_stateful_set_waits_for_min_ready_seconds_before_creating_the_next_pod(make):
    owner = stateful(make, min_ready_seconds=30)
    pod = make.pod("db-0", owner=owner, ready=NOW - 10, labels={"app": "web", REVISION_LABEL: "new"})
    facts = ObservedStatefulSet(
        owner=owner, pods=[pod], current_revision="new", update_revision="new", now=NOW
    )
    decided = plan(facts)
    assert (decided.create, decided.requeue_after) == ([], 20.0)
    assert status(facts, 0).available_replicas == 0


def test_stateful_set_current_revision_advances_only_when_the_update_is_complete(make):
    owner = stateful(make, replicas=2)
    half = ObservedStatefulSet(
        owner=owner,
        pods=pods_of(make, owner, "0:r' 1:r"),
        current_revision="old",
        update_revision="new",
        now=NOW,
    )
    found = status(half, 0)
    assert (
        found.current_revision,
        found.update_revision,
        found.current_replicas,
        found.updated_replicas,
    ) == (
        "old",
        "new",
        1,
        1,
    )
    done = ObservedStatefulSet(
        owner=owner,
        pods=pods_of(make, owner, "0:r 1:r"),
        current_revision="old",
        update_revision="new",
        now=NOW,
    )
    assert status(done, 0).current_revision == "new"


@given(
    replicas=st.integers(0, 5),
    policy=st.sampled_from(["OrderedReady", "Parallel"]),
    partition=st.integers(0, 3),
    first=st.dictionaries(st.integers(0, 7), st.sampled_from(["r", "r'", "p", "f", "u'"]), max_size=6),
    order=st.randoms(use_true_random=False),
)
def test_stateful_set_converges_from_any_state_and_changes_one_pod_at_a_time_if_ordered(
    make_any, replicas, policy, partition, first, order
):
    owner = stateful(make_any, replicas=replicas, policy=policy, partition=partition)
    state = dict(first)
    for _ in range(80):
        text = " ".join(f"{ordinal}:{letter}" for ordinal, letter in state.items())
        facts = ObservedStatefulSet(
            owner=owner,
            pods=pods_of(make_any, owner, text),
            current_revision="old",
            update_revision="new",
            now=NOW,
        )
        decided = plan(facts)
        if policy == "OrderedReady":
            assert len(decided.create) + len(decided.delete) <= 1
        for pod in decided.delete:
            state.pop(int(pod.metadata.name.rpartition("-")[2]))
        for ordinal, revision in decided.create:
            assert ordinal not in state
            state[ordinal] = "p'" if revision == "old" else "p"
        unready = [ordinal for ordinal, letter in state.items() if letter[0] in "pu"]
        if unready and not decided.has_changes:
            ordinal = order.choice(unready)
            state[ordinal] = "r" + state[ordinal][1:]
        elif not decided.has_changes:
            break
    assert sorted(state) == list(range(replicas))
    assert all(letter[0] == "r" for letter in state.values())
    assert all(state[ordinal] == "r" for ordinal in range(min(partition, replicas), replicas))


# Tests against the API server.


async def create(control_plane, **spec):
    labels = {"app": "db"}
    template = core_v1.PodTemplateSpec(
        metadata=meta_v1.ObjectMeta(labels=labels),
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="db", image="db:1"),)),
    )
    found = apps_v1.StatefulSet(
        metadata=meta_v1.ObjectMeta(name="db", namespace="default"),
        spec=apps_v1.StatefulSetSpec(
            selector=meta_v1.LabelSelector(match_labels=labels), service_name="db", template=template, **spec
        ),
    )
    return await control_plane.client.create(apps.STATEFUL_SETS, found)


async def settled(control_plane, *, ready, revision=None):
    async def check():
        found = await control_plane.client.get(apps.STATEFUL_SETS, Key("default", "db"))
        status = found.status
        done = status is not None and (
            status.observed_generation == found.metadata.generation
            and (status.ready_replicas or 0) == ready == status.replicas
            and status.current_revision == status.update_revision
            and status.current_revision != revision
        )
        return found if done else None

    return await control_plane.eventually(check)


def claim_template(kind):
    return core_v1.PersistentVolumeClaim(
        metadata=meta_v1.ObjectMeta(name="data"),
        spec=core_v1.PersistentVolumeClaimSpec(
            access_modes=("ReadWriteOnce",),
            resources=core_v1.VolumeResourceRequirements(requests={"storage": "1Gi"}),
            storage_class_name=kind,
        ),
    )


async def test_stateful_set_pod_gets_a_stable_name_hostname_and_claim(control_plane):
    await control_plane.node("n1")
    # Claims for pre-created volumes need no provisioner.
    claim = claim_template("")
    policy = apps_v1.StatefulSetPersistentVolumeClaimRetentionPolicy(
        when_deleted="Delete", when_scaled="Delete"
    )
    # No volume exists, so the pod cannot be scheduled. It must still be created.
    await create(
        control_plane,
        replicas=1,
        volume_claim_templates=(claim,),
        persistent_volume_claim_retention_policy=policy,
    )

    async def created():
        return await control_plane.list(core.PODS, namespace="default")

    (pod,) = await control_plane.eventually(created)
    assert pod.metadata.name == "db-0"
    assert pod.spec.hostname == "db-0"
    assert pod.spec.subdomain == "db"
    assert pod.metadata.labels["apps.kubernetes.io/pod-index"] == "0"
    assert pod.spec.volumes[0].persistent_volume_claim.claim_name == "data-db-0"
    (made_claim,) = await control_plane.list(core.PERSISTENT_VOLUME_CLAIMS, namespace="default")
    assert made_claim.metadata.name == "data-db-0"
    assert [ref.kind for ref in made_claim.metadata.owner_references] == ["StatefulSet"]


async def test_stateful_set_repairs_claim_owner_references_and_yields_to_another_controller(control_plane):
    policy = apps_v1.StatefulSetPersistentVolumeClaimRetentionPolicy(when_deleted="Delete")
    await create(
        control_plane,
        replicas=1,
        volume_claim_templates=(claim_template(""),),
        persistent_volume_claim_retention_policy=policy,
    )
    await control_plane.eventually(lambda: control_plane.list(core.PODS, namespace="default"))
    (claim,) = await control_plane.list(core.PERSISTENT_VOLUME_CLAIMS, namespace="default")
    demoted = msgspec.to_builtins(claim.metadata.owner_references[0]) | {"controller": False}
    other = await control_plane.client.create(
        core.CONFIG_MAPS, {"metadata": {"name": "o", "namespace": "default"}}
    )
    foreign = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "name": "o",
        "uid": other.metadata.uid,
        "controller": True,
    }

    async def owners_after(*references):
        key = Key("default", "data-db-0")
        patch = {"metadata": {"ownerReferences": references}}
        await control_plane.client.patch(core.PERSISTENT_VOLUME_CLAIMS, key, patch)
        await control_plane.quiet()
        found = await control_plane.client.get(core.PERSISTENT_VOLUME_CLAIMS, key)
        return [(each.kind, each.controller) for each in found.metadata.owner_references]

    assert await owners_after(demoted) == [("StatefulSet", True)]
    assert await owners_after(demoted, foreign) == [("ConfigMap", True)]


def test_pod_that_is_scaled_down_becomes_the_controller_of_its_claim(make):
    policy = apps_v1.StatefulSetPersistentVolumeClaimRetentionPolicy(when_scaled="Delete")
    owner = stateful(make, persistent_volume_claim_retention_policy=policy)
    pod = core_v1.Pod(metadata=make.meta("db-3"), spec=core_v1.PodSpec(containers=()))
    (reference,) = claim_owners(owner, claim_template(""), pod, condemned=True)
    assert (reference.api_version, reference.kind, reference.controller) == ("v1", "Pod", True)


def test_adoption_replaces_an_owner_reference_that_is_not_a_controller(make):
    owner = stateful(make)
    weak = meta_v1.OwnerReference(
        api_version="apps/v1", kind="StatefulSet", name="db", uid=owner.metadata.uid
    )
    pod = core_v1.Pod(
        metadata=meta_v1.ObjectMeta(owner_references=(weak,)), spec=core_v1.PodSpec(containers=())
    )
    references = adoption_patch(pod, owner)["metadata"]["ownerReferences"]
    assert [each.get("controller") for each in references] == [True]


@pytest.mark.parametrize("first", ["claim", "pod"])
async def test_stateful_set_recreates_pod_and_claim_when_both_are_deleted_in_either_order(
    control_plane, first
):
    await control_plane.node("n1")
    found = storage_v1.StorageClass(
        metadata=meta_v1.ObjectMeta(name="lp"),
        provisioner="edgekube.io/local-path",
        volume_binding_mode="WaitForFirstConsumer",
        reclaim_policy="Delete",
    )
    await control_plane.client.create(storage.STORAGE_CLASSES, found)
    await create(control_plane, replicas=1, volume_claim_templates=(claim_template("lp"),))
    await settled(control_plane, ready=1)
    reset = [
        (core.PERSISTENT_VOLUME_CLAIMS, Key("default", "data-db-0")),
        (core.PODS, Key("default", "db-0")),
    ]
    old = [(await control_plane.client.get(*each)).metadata.uid for each in reset]
    for each in reset if first == "claim" else reversed(reset):
        await control_plane.client.delete(*each)

    async def running():
        new = [await control_plane.client.get(*each) for each in reset]
        return new[1].status.phase == "Running" and all(
            obj.metadata.uid != uid for obj, uid in zip(new, old, strict=True)
        )

    async def replaced():
        try:
            return await running()
        except NotFound:
            return False

    await control_plane.eventually(replaced)


async def test_stateful_set_rolls_out_and_rolls_back_by_reusing_the_old_revision(control_plane):
    await control_plane.node("n1")
    await create(control_plane, replicas=3)
    first = await settled(control_plane, ready=3)
    order = [
        pod.metadata.name
        for pod in sorted(
            await control_plane.list(core.PODS, namespace="default"),
            key=lambda p: int(p.metadata.resource_version),
        )
    ]
    assert sorted(order) == ["db-0", "db-1", "db-2"]
    patch = {"spec": {"template": {"spec": {"containers": [{"name": "db", "image": "db:2"}]}}}}
    await control_plane.client.patch(apps.STATEFUL_SETS, Key("default", "db"), patch)
    second = await settled(control_plane, ready=3, revision=first.status.current_revision)
    images = {p.spec.containers[0].image for p in await control_plane.list(core.PODS, namespace="default")}
    assert images == {"db:2"}
    back = {"spec": {"template": {"spec": {"containers": [{"name": "db", "image": "db:1"}]}}}}
    await control_plane.client.patch(apps.STATEFUL_SETS, Key("default", "db"), back)
    third = await settled(control_plane, ready=3, revision=second.status.current_revision)
    assert third.status.current_revision == first.status.current_revision
    revisions = await control_plane.list(apps.CONTROLLER_REVISIONS, namespace="default")
    assert sorted(r.revision for r in revisions) == [2, 3]
    before = len(await control_plane.quiet())
    for reader in control_plane.informers:
        for obj in reader:
            reader._notify(obj, obj)
    assert (await control_plane.quiet())[before:] == []


async def test_stateful_set_scale_down_removes_the_highest_ordinals(control_plane):
    await control_plane.node("n1")
    await create(control_plane, replicas=3, pod_management_policy="Parallel")
    found = await settled(control_plane, ready=3)
    await control_plane.client.update(
        apps.STATEFUL_SETS,
        msgspec.structs.replace(found, spec=msgspec.structs.replace(found.spec, replicas=1)),
    )
    await settled(control_plane, ready=1)
    (pod,) = await control_plane.list(core.PODS, namespace="default")
    assert pod.metadata.name == "db-0"


def test_controller_revision_data_is_encoded_with_sorted_keys_like_in_go(make):
    template = make.template(labels={"b": "1", "a": "2"})
    raw = msgspec.json.encode(template_patch(template))
    assert raw.decode() == json.dumps(json.loads(raw), sort_keys=True, separators=(",", ":"))
