"""Tests how a joining board gets its node name.

A Node and its name belong to one key. Another board cannot take them over by requesting the same name.
"""

import dataclasses

import pytest

from edgekube.api.edge.board_annotations import KEY_ANNOTATION, SERIAL_ANNOTATION
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib import pki
from edgekube.server.controllers.certificates.join_plan import decide, distinct_name

REQUEST = pki.CertificateRequestInfo(name="system:node:pi", key="k1", serial="s1")


def node(name, key="", serial=""):
    annotations = {KEY_ANNOTATION: key, SERIAL_ANNOTATION: serial}
    non_empty = {note: value for note, value in annotations.items() if value}
    return core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, annotations=non_empty))


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ([], ("pi", "", "")),
        ([node("pi")], ("pi", "", "")),
        ([node("pi", "k1", "s1")], ("pi", "KnownKey", "")),
        ([node("pi", "k2", "s2")], ("pi-s1", "NameTaken", "")),
        ([node("pi", "k2")], ("pi-s1", "NameTaken", "")),
        ([node("pi", "k2", "s1")], ("pi-s1", "NewCard", "")),
        ([node("other", "k2", "s1")], ("pi", "NewCard", "")),
        ([node("other", "k2", "s1"), node("pi", "k3", "s3")], ("pi-s1", "NewCard", "")),
        ([node("other", "k2", "s1"), node("pi", "k1", "s1")], ("pi", "KnownKey", "")),
        ([node("other", "k1", "s1")], ("other", "KnownKey", "")),
        ([node("other", "k2", "s2")], ("pi", "", "")),
    ],
)
def test_name_given_to_a_joining_node_depends_on_its_public_key_and_board_serial_number(nodes, expected):
    decision = decide(REQUEST, nodes)
    assert (decision.node, decision.reason, decision.replaces) == expected


def test_boards_without_a_serial_number_are_not_treated_as_the_same_board():
    nameless = dataclasses.replace(REQUEST, serial="")
    assert not decide(nameless, [node("other", "k2")]).needs_manual_approval
    assert decide(nameless, [node("pi", "k2")]).node == "pi-k1"


def test_node_name_with_a_serial_number_suffix_is_truncated_to_fit_the_certificate_common_name():
    request = dataclasses.replace(REQUEST, name="system:node:" + "a" * 52, serial="10000000:ABCDEF12")
    assert distinct_name(request) == "a" * 43 + "-abcdef12"


@pytest.mark.parametrize(("is_reserved", "name"), [(False, "pi"), (True, "pi-s1")])
def test_known_serial_number_does_not_give_a_board_a_reserved_name(is_reserved, name):
    assert decide(REQUEST, [node("other", "k2", "s1")], is_reserved=is_reserved).node == name


def test_requested_node_is_offered_for_replacement_if_several_have_the_serial_number():
    nodes = [node("attic", "k2", "s1"), node("pi", "k3", "s1")]
    assert decide(REQUEST, nodes).existing_node == "pi"
