"""Two living agents with one key are told from one that was restarted."""

import pytest

from edgekube.hub.sessions.duplicates import DuplicateDetector


@pytest.mark.parametrize(
    ("epochs", "seconds_apart", "duplicate"),
    [
        ("abababa", 1, "b"),
        ("xyabababa", 1, "b"),
        ("abcdefghijklmnop", 5, ""),
        ("ababababab", 0.01, ""),
        ("abab", 5, ""),
    ],
)
def test_who_is_refused(epochs, seconds_apart, duplicate):
    detector = DuplicateDetector()
    told = [detector.observe(epoch, number * seconds_apart) for number, epoch in enumerate(epochs)]
    assert (detector.duplicate, told[-1]) == (duplicate, bool(duplicate))
    assert not detector.observe("a", 100), "the first one is told once"
