"""Tests which objects of a deleted namespace are created again."""

import pytest

from edgekube.server.backups.recovery.objects import as_new, plan_objects


def saved(kind, owner="", **fields):
    version, _, kind = kind.rpartition("/")
    owners = [saved(owner) | {"controller": True}] if owner else []
    return {
        "apiVersion": version,
        "kind": kind,
        "metadata": {"name": "a", "ownerReferences": owners},
        **fields,
    }


@pytest.mark.parametrize(
    ("tree", "is_restored"),
    [
        (saved("v1/Pod"), True),
        (saved("v1/Pod", "example.com/v1/Database"), False),
        (saved("v1/Pod", status={"phase": "Succeeded"}), False),
        (saved("batch/v1/Job"), True),
        (saved("batch/v1/Job", status={"conditions": [{"type": "Complete", "status": "True"}]}), False),
        (saved("apps/v1/ReplicaSet", "apps/v1/Deployment"), False),
        (saved("v1/Secret", "example.com/v1/Database"), True),
        (saved("v1/PersistentVolumeClaim", "apps/v1/StatefulSet"), True),
        (saved("v1/PersistentVolumeClaim", "v1/Pod"), False),
    ],
)
def test_derived_objects_and_finished_work_are_omitted(tree, is_restored):
    assert bool(plan_objects([tree])) == is_restored


def test_operators_and_workloads_find_their_claims_images_policies_and_passwords():
    kinds = (
        "v1/PersistentVolumeClaim",
        "edgekube.io/v1/PushedImage",
        "networking.k8s.io/v1/NetworkPolicy",
        "v1/Secret",
        "example.com/v1/Database",
        "apps/v1/Deployment",
        "v1/ResourceQuota",
    )
    assert plan_objects(map(saved, reversed(kinds))) == list(map(saved, kinds))


def test_job_loses_the_selector_for_its_earlier_uid():
    template = {"metadata": {"labels": {"controller-uid": "1", "app": "a"}}}
    job = saved("batch/v1/Job", spec={"selector": {}, "template": template})
    assert as_new(job)["spec"] == {"template": {"metadata": {"labels": {"app": "a"}}}}
