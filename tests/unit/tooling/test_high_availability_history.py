"""Tests that the high availability suite's checker finds each violation injected into a valid history."""

import pytest

from tests.system.high_availability.history import Access, History, LeaderTerm, Watch, violations

INJECTED_VIOLATIONS = [
    ("lost", lambda history: history.stored.remove("a")),
    ("applied twice", lambda history: history.stored.append("unacknowledged")),
    ("revision given twice", lambda history: history.revisions.append(11)),
    ("two increments won", lambda history: history.increments.append(Access(0, 9, 2))),
    ("stale", lambda history: history.reads.append(Access(5, 6, 1))),
    ("out of order", lambda history: history.watches[0].revisions.append(14)),
    ("not watched", lambda history: history.watches[0].revisions.remove(12)),
    ("not watched", lambda history: history.watches[0].revisions.remove(14)),
    ("two leaders", lambda history: history.leader_terms["operator"].append(LeaderTerm(3, 4, "c"))),
    ("no answer", lambda history: history.response_times["writer"].append(30)),
]


@pytest.mark.parametrize(("expected_prefix", "inject"), INJECTED_VIOLATIONS)
def test_high_availability_test_checker_reports_exactly_the_injected_invariant_violation(
    expected_prefix, inject
):
    history = History(
        created=["a"],
        stored=["a", "unacknowledged"],
        revisions=[11, 13, 14],
        increments=[Access(0, 1, 1), Access(2, 4, 2)],
        reads=[Access(3, 5, 1), Access(6, 7, 2)],
        watches=[Watch(10, [11, 12, 13, 14]), Watch(10, [11, 12], expired=True), Watch(13, [14])],
        leader_terms={"operator": [LeaderTerm(0, 5, "a"), LeaderTerm(1, 2, "a"), LeaderTerm(6, 7, "b")]},
        response_times={"writer": [0, 9, 18]},
    )
    assert violations(history) == []
    inject(history)
    (found,) = violations(history)
    assert found.startswith(expected_prefix)
