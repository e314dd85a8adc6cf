"""The checker of `make system-test SUITE=high_availability` finds each kind of violation that is planted in a good history."""

import pytest

from tests.system.high_availability.history import Access, History, Reign, Watch, violations

PLANTED = [
    ("lost", lambda history: history.stored.remove("a")),
    ("applied twice", lambda history: history.stored.append("unacknowledged")),
    ("revision given twice", lambda history: history.revisions.append(11)),
    ("two increments won", lambda history: history.increments.append(Access(0, 9, 2))),
    ("stale", lambda history: history.reads.append(Access(5, 6, 1))),
    ("out of order", lambda history: history.watches[0].revisions.append(14)),
    ("not watched", lambda history: history.watches[0].revisions.remove(12)),
    ("not watched", lambda history: history.watches[0].revisions.remove(14)),
    ("two leaders", lambda history: history.reigns["operator"].append(Reign(3, 4, "c"))),
    ("no answer", lambda history: history.answers["writer"].append(30)),
]


@pytest.mark.parametrize(("words", "plant"), PLANTED)
def test_a_planted_violation_is_found(words, plant):
    history = History(
        created=["a"],
        stored=["a", "unacknowledged"],
        revisions=[11, 13, 14],
        increments=[Access(0, 1, 1), Access(2, 4, 2)],
        reads=[Access(3, 5, 1), Access(6, 7, 2)],
        watches=[Watch(10, [11, 12, 13, 14]), Watch(10, [11, 12], expired=True), Watch(13, [14])],
        reigns={"operator": [Reign(0, 5, "a"), Reign(1, 2, "a"), Reign(6, 7, "b")]},
        answers={"writer": [0, 9, 18]},
    )
    assert violations(history) == []
    plant(history)
    (found,) = violations(history)
    assert found.startswith(words)
