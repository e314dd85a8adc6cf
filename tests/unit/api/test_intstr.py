"""Tests that validation accepts only the percentages that controllers can read."""

import pytest

from edgekube.api.field_errors import FieldErrors
from edgekube.api.intstr import scaled
from edgekube.api.validation.workloads.deployment import int_or_percent, share_of_pods


@pytest.mark.parametrize("check", [int_or_percent, share_of_pods])
def test_unreadable_percentage_is_invalid_and_counts_as_zero(check):
    for text, count in (("50%", 2), ("9" * 5000 + "%", 0), ("0" * 5000 + "1%", 0), ("²%", 0), ("5%\n", 0)):
        errors = FieldErrors()
        check(text, "maxSurge", errors)
        assert ["a valid percent string" in each.message for each in errors.causes] == (
            [] if count else [True]
        )
        assert scaled(text, 4, round_up=True) == count
