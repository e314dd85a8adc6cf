"""Tests for the revision history of StatefulSets and DaemonSets."""

import pytest

from edgekube.api.types.apps_v1 import ControllerRevision
from edgekube.api.types.meta_v1 import ObjectMeta
from edgekube.server.controllers.controller_revisions import RevisionHistory, revisions_to_delete


@pytest.mark.parametrize(("limit", "expected"), [(0, [1, 2]), (1, [1]), (-1, [])])
def test_oldest_revisions_above_the_limit_are_deleted_unless_the_limit_is_negative(limit, expected):
    *old, current = (
        ControllerRevision(metadata=ObjectMeta(name=f"web-{number}"), data={}, revision=number)
        for number in (1, 2, 3)
    )
    history = RevisionHistory(current=current, old=tuple(old))
    assert [each.revision for each in revisions_to_delete(history, limit, live=())] == expected
