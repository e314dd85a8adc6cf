"""Tests the annotations and conditions with which a pod is updated."""

import time

import pytest
from msgspec.structs import replace

from edgekube.api.edge.pod_rollouts import (
    UPDATE_ANNOTATION,
    UPDATE_READY,
    MaintenanceWindow,
    is_replaced_by,
    update_condition,
    update_of,
)
from edgekube.api.helpers.pod_references import pod_secret_names
from edgekube.api.types import core_v1, meta_v1
from tests.support.rollout_states import pod, successor


def annotated(text, message=""):
    condition = core_v1.PodCondition(type=UPDATE_READY, status="True", message=message)
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(annotations={UPDATE_ANNOTATION: text}),
        spec=core_v1.PodSpec(),
        status=core_v1.PodStatus(conditions=(condition,)),
    )


@pytest.mark.parametrize(
    ("moment", "is_open"),
    [
        ("Sat 11:59", False),
        ("Sat 12:00", True),
        ("Sat 13:00", False),
        ("Sun 12:30", False),
        ("Sat 01:00", False),
        ("Sat 23:00", True),
        ("Sun 01:59", True),
        ("Sun 02:00", False),
        ("Sun 23:00", False),
    ],
)
def test_range_that_spans_midnight_belongs_to_the_day_on_which_it_starts(moment, is_open):
    window = MaintenanceWindow(hours="12:00-13:00,22:00-02:00", days=("Sat",))
    assert window.is_open(time.strptime(moment, "%a %H:%M")) is is_open


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        '{"id": "a"}',
        '{"id": "a", "images": [], "window": {"hours": "x"}}',
        '{"x": ' + "[" * 100_000,
    ],
    ids=["empty", "list", "incomplete", "invalid window", "deep"],
)
def test_malformed_update_is_ignored(text):
    assert update_of(annotated(text)) is None
    assert update_of(annotated('{"id": "a", "images": []}')).id == "a"


def test_condition_counts_only_for_the_update_that_it_names():
    text = '{"id": "a-1", "images": []}'
    assert update_condition(annotated(text, "Update a-1: Done.")).status == "True"
    assert update_condition(annotated(text, "Update a-10: Done.")) is None


def test_node_may_read_the_pull_secrets_of_an_update():
    assert pod_secret_names(annotated('{"id": "a", "images": [], "pullSecrets": ["login"]}')) == {"login"}


@pytest.mark.parametrize("field", ["name", "uid", "namespace"])
def test_successor_replaces_exactly_one_pod(field):
    old = pod("a")
    assert is_replaced_by(old, successor("a"))
    assert not is_replaced_by(
        replace(old, metadata=replace(old.metadata, **{field: "other"})), successor("a")
    )
