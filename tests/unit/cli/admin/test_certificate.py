"""Tests which nodes `edgekube admin certificate` lists, with their expiry or as not switched."""

from argparse import Namespace
from contextlib import nullcontext

import pytest

from edgekube.api.edge.board_annotations import AUTHORITY_ANNOTATION, KEY_ANNOTATION
from edgekube.cli.admin import certificate
from edgekube.cli.admin.certificate import waiting_nodes
from edgekube.config.paths import CERTIFICATES_PATH

ANNOTATIONS = {
    "switched": {KEY_ANNOTATION: "key", AUTHORITY_ANNOTATION: "second"},
    "offline": {KEY_ANNOTATION: "key", AUTHORITY_ANNOTATION: "first"},
    "never-connected": {KEY_ANNOTATION: "key"},
    "without-agent": {},
}


@pytest.mark.parametrize(
    ("rotations", "expected"),
    [
        ([("", "complete")], []),
        ([("second", "overlap")], ["offline", "never-connected"]),
        ([("second", "complete")], ["offline", "never-connected"]),
        ([("second", "complete"), ("third", "prepared")], ["switched", "offline", "never-connected"]),
    ],
)
def test_nodes_are_listed_until_they_use_the_ca_of_the_latest_rotation(rotations, expected):
    servers = [{"rotation": rotation, "phase": phase} for rotation, phase in rotations]
    nodes = [{"metadata": {"name": name, "annotations": each}} for name, each in ANNOTATIONS.items()]
    assert waiting_nodes(servers, nodes) == expected


def test_check_shows_when_the_certificates_of_each_node_expire(monkeypatch, capsys):
    dates = {"pi1": "2999-01-01T00:00:00Z", "pi2": "2020-01-01T00:00:00Z"}
    nodes = [
        {"metadata": {"name": name, "annotations": {"edgekube.io/certificate-expiry": date}}}
        for name, date in dates.items()
    ]
    responses = {
        CERTIFICATES_PATH: {"servers": []},
        "/api/v1/nodes": {"items": [*nodes, {"metadata": {"name": "without-agent"}}]},
    }
    monkeypatch.setattr(certificate, "open_server_session", lambda _: nullcontext(responses))

    certificate.run_check(Namespace(output=None))

    rows = [line.split() for line in capsys.readouterr().out.splitlines()[-3:]]
    assert [(row[0], row[1], row[-1]) for row in rows] == [
        ("NODE", "EXPIRES", "STATUS"),
        ("pi1", "2999-01-01T00:00:00Z", "OK"),
        ("pi2", "2020-01-01T00:00:00Z", "Expired"),
    ]
