"""Tests how the supervisor of an etcd member recognizes damaged data."""

import pytest

from edgekube.server.ha.etcd_process import EtcdExited
from edgekube.server.ha.etcd_supervisor import Comparison, plan_comparison, suggests_damage


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        (1, [], Comparison.INTACT),
        (1, [1, 1], Comparison.INTACT),
        (1, [1, 2], Comparison.INTACT),
        (1, [1, None], Comparison.INTACT),
        (1, [2, 2], Comparison.OUTVOTED),
        (None, [2, 2], Comparison.OUTVOTED),
        (1, [2], Comparison.DIVERGED),
        (1, [2, None], Comparison.DIVERGED),
        (1, [2, 3], Comparison.DIVERGED),
        (None, [2, 3], Comparison.DIVERGED),
        (1, [2, 2, None, None], Comparison.DIVERGED),
        (1, [None, None], Comparison.UNKNOWN),
        (None, [2], Comparison.UNKNOWN),
        (None, [], Comparison.UNKNOWN),
    ],
)
def test_member_is_outvoted_only_by_a_majority_of_all_members(own, others, expected):
    assert plan_comparison(own, others) is expected


@pytest.mark.parametrize(
    ("code", "line", "expected"),
    [
        (1, "walpb: crc mismatch", True),
        (2, "panic: invalid freelist page: 0, page type is unknown<00>", True),
        (1, "listen tcp 10.0.0.1:2380: bind: address already in use", False),
        (1, "write member/wal/0.tmp: no space left on device", False),
        (-9, "", False),
    ],
)
def test_exit_suggests_damage_unless_a_signal_or_the_environment_caused_it(code, line, expected):
    assert suggests_damage(EtcdExited(code, [line])) is expected
