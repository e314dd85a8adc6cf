"""Tests of what a board keeps from its earlier identity when it joins."""

import pytest

from edgekube.agent.joining import identity
from edgekube.config import membership
from edgekube.config.joining import trust
from edgekube.config.joining.messages import JoinAnswer
from edgekube.config.paths import AgentPaths
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import remove_mirrored
from edgekube.lib.problems import ProblemError
from tests.support.join_objects import AUTHORITY, NOW

FACTS = membership.ClusterFacts(
    cluster="home", brokers=(), cluster_dns="", cluster_domain="", cluster_cidr="", service_cidr=""
)


@pytest.fixture
def paths(tmp_path):
    return AgentPaths(tmp_path)


@pytest.fixture
def join(paths, monkeypatch):
    def join(*, name="pi", serial="s1", authority=AUTHORITY):
        monkeypatch.setattr(identity, "serial_number", lambda _files: serial)
        monkeypatch.setattr(identity, "board_model", lambda _files: "")
        board = identity.Applicant.load(paths, "pi", files=None)
        # The key must survive a restart while the board waits for approval.
        assert identity.Applicant.load(paths, "pi", files=None).key == board.key
        pem = authority.certificate.decode()
        board.save(JoinAnswer(name, "", pem, FACTS, (pem,)), server="")
        assert not membership.is_copied(paths, serial)
        return board.key

    return join


@pytest.mark.parametrize(
    ("changes", "lost", "keeps_key", "keeps_pods"),
    [
        ({}, [], True, True),
        ({}, ["key"], False, True),
        ({}, ["membership"], True, True),
        ({}, ["key", "membership"], False, False),
        ({"name": "other"}, [], True, False),
        ({"serial": "copy"}, [], False, False),
        ({"authority": pki.new_authority("other", NOW)}, [], True, False),
    ],
)
def test_only_the_same_node_keeps_its_pods_and_their_secrets(
    paths, join, changes, lost, keeps_key, keeps_pods
):
    key = join()
    paths.desired_state.mkdir()
    for name in lost:
        remove_mirrored(getattr(paths, name))
    assert (join(**changes) == key) == keeps_key
    assert paths.desired_state.exists() == keeps_pods


def test_board_that_has_only_its_key_left_trusts_no_server(paths, join):
    assert trust.required_authority(paths) == ""
    join()
    remove_mirrored(paths.api_authority)
    remove_mirrored(paths.membership)
    with pytest.raises(ProblemError, match="cannot verify its server"):
        trust.required_authority(paths)
