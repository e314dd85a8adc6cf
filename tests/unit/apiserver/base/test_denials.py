"""Tests the table of denied requests."""

import pytest

from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.denials import MAX_PER_NAMESPACE, POD_NAME_EXTRA, Denials
from edgekube.apiserver.base.user import service_account

LIST = AccessRequest(verb="list", plural="pods")


def user(namespace="shop", pod="web"):
    return service_account(namespace, "default", "", {POD_NAME_EXTRA: [pod]})


@pytest.mark.parametrize(
    ("times", "now", "expected"),
    [([0, 30, 60], 70, 1), ([0, 1, 2, 3], 10, 0), ([0, 60], 70, 0), ([0, 30, 60], 200, 0)],
)
def test_only_a_recurring_denial_counts(times, now, expected):
    denials = Denials(iter([*times, now]).__next__)
    for _ in times:
        denials.record(user(), LIST)
    assert len(list(denials.lasting())) == expected


def test_flood_is_bounded_and_does_not_hide_another_namespace():
    clock = [0]
    denials = Denials(lambda: clock[0])
    for _ in range(3):
        clock[0] += 30
        for number in range(100):
            denials.record(user("flood", str(number)), LIST)
        denials.record(user(), LIST)
    found = [each.pod.namespace for each in denials.lasting()]
    assert (found.index("shop"), found.count("flood")) == (1, MAX_PER_NAMESPACE)
