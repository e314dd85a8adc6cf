"""Runs a test once for each named row of a table."""

import pytest


def cases(names, table):
    """Parametrize a test. `table` maps the description of each case to the values for `names`."""
    return pytest.mark.parametrize(names, list(table.values()), ids=list(table))
