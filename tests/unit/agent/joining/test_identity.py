"""Tests of what a board keeps from its earlier identity when it joins."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from edgekube.agent.joining import identity
from edgekube.agent.joining.credential_repair import repair_credentials
from edgekube.config import membership
from edgekube.config.joining import trust
from edgekube.config.joining.join_tokens import JoinToken
from edgekube.config.joining.messages import JoinAnswer
from edgekube.config.paths import AgentPaths
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import remove_mirrored
from edgekube.lib.problems import ProblemError
from tests.support.file_damage import DAMAGES, flip_bit
from tests.support.join_objects import AUTHORITY, NOW

ROTATED = pki.new_authority("rotated", NOW)
FACTS = membership.ClusterFacts(
    cluster="home", brokers=(), cluster_dns="", cluster_domain="", cluster_cidr="", service_cidr=""
)


@pytest.fixture
def paths(tmp_path):
    return AgentPaths(tmp_path)


@pytest.fixture
def join(paths, monkeypatch):
    def join(*, name="pi", serial="s1", authority=AUTHORITY, former=(), replace_key=False):
        monkeypatch.setattr(identity, "serial_number", lambda _files: serial)
        monkeypatch.setattr(identity, "board_model", lambda _files: "")
        board = identity.Applicant.load(paths, "pi", files=None, replace_key=replace_key)
        # The key must survive a restart while the board waits for approval.
        assert identity.Applicant.load(paths, "pi", files=None).key == board.key
        pem = authority.certificate.decode()
        authorities = (pem, *(each.certificate.decode() for each in former))
        board.save(JoinAnswer(name, "", pem, FACTS, authorities), server="")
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


def test_node_that_has_switched_to_a_new_ca_accepts_its_old_token_but_not_the_old_ca(paths, join):
    join()
    join(authority=ROTATED, former=[AUTHORITY])
    token = JoinToken.new(pki.fingerprint(AUTHORITY.certificate))
    assert trust.pinned_authority(token, paths) == pki.fingerprint(ROTATED.certificate)
    assert trust.token_mismatch(token, paths) is None
    assert identity.read_credential(paths.broker_authority) == ROTATED.certificate


def test_node_that_has_lost_its_new_ca_certificate_accepts_its_old_token_but_not_the_old_ca(paths, join):
    join()
    join(authority=ROTATED, former=[AUTHORITY])
    remove_mirrored(paths.api_authority)
    token = JoinToken.new(pki.fingerprint(AUTHORITY.certificate))
    assert trust.pinned_authority(token, paths) == pki.fingerprint(ROTATED.certificate)
    assert trust.token_mismatch(token, paths) is None


@pytest.mark.parametrize("damage", DAMAGES)
def test_no_single_damaged_file_makes_a_node_trust_its_old_ca_or_accept_a_foreign_token(paths, join, damage):
    join()
    join(authority=ROTATED, former=[AUTHORITY])
    old_token = JoinToken.new(pki.fingerprint(AUTHORITY.certificate))
    for file in list(filter(Path.is_file, paths.root.rglob("*"))):
        intact = file.read_bytes()
        damage(file)
        assert trust.pinned_authority(old_token, paths) == pki.fingerprint(ROTATED.certificate), file
        assert trust.token_mismatch(old_token, paths) is None, file
        assert trust.token_mismatch(JoinToken.new("0" * 64), paths), file
        file.write_bytes(intact)


def test_node_repairs_every_file_that_it_saves_when_it_joins(paths, join):
    join()
    join(authority=ROTATED, former=[AUTHORITY])
    for file in list(filter(Path.is_file, paths.root.rglob("*"))):
        flip_bit(file)
        assert repair_credentials(paths).restored == (file,)


def test_each_key_replacement_creates_a_new_key(join):
    assert len({join(), join(replace_key=True), join(replace_key=True)}) == 3


def test_next_key_survives_damage_to_its_file(paths, join):
    join()
    key = identity.Applicant.load(paths, "pi", files=None, replace_key=True).key
    paths.next_key.write_bytes(b"")
    assert join() == key


def test_board_without_a_membership_applies_as_a_new_node(paths, join):
    join()
    assert identity.Applicant.load(paths, "pi", files=None).is_member
    remove_mirrored(paths.membership)
    assert not identity.Applicant.load(paths, "pi", files=None).is_member


def test_copied_card_is_detected_after_a_join_without_a_serial_number(paths, join):
    join()
    join(serial="")
    assert membership.is_copied(paths, "copy")


def test_lost_serial_number_of_the_key_is_recorded_again(paths, join):
    join()
    remove_mirrored(paths.key_serial)
    join()
    assert membership.is_copied(paths, "copy")


@pytest.mark.parametrize(
    ("serial", "is_member", "broker"), [("s1", True, AUTHORITY), ("copy", False, ROTATED)]
)
def test_crash_before_the_membership_is_saved_makes_the_board_repeat_its_request(
    paths, join, monkeypatch, serial, is_member, broker
):
    join()
    monkeypatch.setattr(membership, "save", Mock(side_effect=InterruptedError))
    with pytest.raises(InterruptedError):
        join(serial=serial, authority=ROTATED, former=[AUTHORITY])
    assert paths.membership.exists() == is_member
    # A member repeats its request only while it cannot verify the broker.
    assert identity.read_credential(paths.broker_authority) == broker.certificate
