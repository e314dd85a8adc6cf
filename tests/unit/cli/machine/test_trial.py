"""Tests which changes of settings are made on trial."""

from edgekube.cli.machine.trial import is_reversible
from edgekube.install.settings import Settings


def test_change_that_moves_the_data_of_a_server_is_never_rolled_back():
    assert is_reversible(Settings("both"), Settings("both", {"max-pods": 20}))
    assert is_reversible(Settings("agent"), Settings("agent", {"server": "https://hq:6443"}))
    assert not is_reversible(Settings("both"), Settings("both", {"cluster-init": True}))
    assert not is_reversible(Settings("agent"), Settings("both"))
