"""Tests background, foreground and orphan deletion on a real cluster."""

import pytest

from tests.support.e2e.manifests import IDLE_COMMAND, IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def names(k, what):
    return k("get", what, "-o", "name").split()


@pytest.fixture
def web(k):
    k("create", "deployment", "web", f"--image={IMAGE}", "--replicas=1", "--", *IDLE_COMMAND)
    k("rollout", "status", "deployment/web", "--timeout=60s")


def test_background_deletion_removes_dependents(web, k):
    k("delete", "deployment", "web", "--cascade=background")
    eventually(lambda: names(k, "rs,pods") == [], "the ReplicaSet and pods are deleted")


def test_foreground_deletion_keeps_owner_until_dependents_are_gone(web, k):
    k(
        "patch",
        "pod",
        "-p",
        '{"metadata":{"finalizers":["example.com/hold"]}}',
        names(k, "pods")[0].split("/")[1],
    )
    k("delete", "deployment", "web", "--cascade=foreground", "--wait=false")
    eventually(lambda: "deletionTimestamp" in k("get", "rs", "-o", "yaml"), "the ReplicaSet is being deleted")
    assert names(k, "deploy") == ["deployment.apps/web"]
    k(
        "patch",
        "pod",
        "--type=json",
        "-p",
        '[{"op":"remove","path":"/metadata/finalizers"}]',
        names(k, "pods")[0].split("/")[1],
    )
    eventually(lambda: names(k, "deploy,rs,pods") == [], "the Deployment and its dependents are deleted")


def test_orphan_deletion_keeps_dependents_and_removes_owner_references(web, k):
    k("delete", "deployment", "web", "--cascade=orphan")
    eventually(lambda: "ownerReferences" not in k("get", "rs", "-o", "yaml"), "the ReplicaSet has no owner")
    assert len(names(k, "pods")) == 1
