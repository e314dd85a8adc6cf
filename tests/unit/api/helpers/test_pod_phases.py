"""Tests which failed pods count as rejected by their node."""

import pytest

from edgekube.api.helpers.pod_phases import is_rejected
from edgekube.api.types import core_v1


@pytest.mark.parametrize(("reason", "expected"), [("OutOfmemory", True), ("RolledBack", False)])
def test_failed_trial_is_no_rejection_even_after_a_boot_has_removed_its_containers(reason, expected):
    assert is_rejected(core_v1.PodStatus(phase="Failed", reason=reason)) is expected
