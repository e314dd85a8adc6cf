"""Joining: a Node and its name belong to the key of one board, and nobody becomes it by saying so."""

import dataclasses

import pytest

from edgekube.api.edge.boards import KEY_ANNOTATION, SERIAL_ANNOTATION
from edgekube.api.types import core_v1, meta_v1
from edgekube.controllers.certificates.join_plan import decide, distinct_name
from edgekube.lib import pki

ASKED = pki.CertificateRequestInfo(name="system:node:pi", key="k1", serial="s1")


def node(name, key="", serial=""):
    notes = {KEY_ANNOTATION: key, SERIAL_ANNOTATION: serial}
    kept = {note: value for note, value in notes.items() if value}
    return core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, annotations=kept))


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ([], ("pi", "", "")),
        ([node("pi")], ("pi", "", "")),
        ([node("pi", "k1", "s1")], ("pi", "KnownKey", "")),
        ([node("pi", "k2", "s2")], ("pi-s1", "NameTaken", "")),
        ([node("pi", "k2")], ("pi-s1", "NameTaken", "")),
        ([node("pi", "k2", "s1")], ("pi", "NewCard", "k2")),
        ([node("other", "k2", "s1")], ("other", "NewCard", "k2")),
        ([node("other", "k2", "s1"), node("pi", "k3", "s3")], ("other", "NewCard", "k2")),
        ([node("other", "k2", "s1"), node("pi", "k1", "s1")], ("pi", "KnownKey", "")),
        ([node("other", "k1", "s1")], ("other", "KnownKey", "")),
        ([node("other", "k2", "s2")], ("pi", "", "")),
    ],
)
def test_a_name_belongs_to_one_key(nodes, expected):
    decision = decide(ASKED, nodes)
    assert (decision.node, decision.reason, decision.replaces) == expected


def test_boards_without_a_number_are_not_taken_for_one():
    nameless = dataclasses.replace(ASKED, serial="")
    assert not decide(nameless, [node("other", "k2")]).needs_person
    assert decide(nameless, [node("pi", "k2")]).node == "pi-k1"


def test_a_distinct_name_fits_in_a_certificate():
    asked = dataclasses.replace(ASKED, name="system:node:" + "a" * 52, serial="10000000:ABCDEF12")
    assert distinct_name(asked) == "a" * 43 + "-abcdef12"
