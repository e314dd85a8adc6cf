"""Tests the parts of the CLI that need no server, such as tables, manifests, help and parsing."""

import pytest

from edgekube.api.kinds import core_v1
from edgekube.cli.commands import ROOT, SUBCOMMANDS, build_parser
from edgekube.cli.kubectl.manifests import read_manifests
from edgekube.cli.output import format_table, table_rows
from edgekube.cli.parsing import UsageError
from edgekube.client.discovery import Discovery
from edgekube.client.kubeconfig import ClientConfig
from edgekube.client.rest import RestClient


def test_low_priority_table_columns_appear_only_in_wide_output():
    table = {
        "columnDefinitions": [{"name": "Name", "priority": 0}, {"name": "IP", "priority": 1}],
        "rows": [{"cells": ["a", None], "object": {"metadata": {"namespace": "n"}}}],
    }
    assert table_rows(table, wide=False, namespace=True) == (["NAMESPACE", "NAME"], [["n", "a"]])
    assert table_rows(table, wide=True, namespace=False) == (["NAME", "IP"], [["a", "<none>"]])
    assert format_table(["A", "LONG"], [["xyz", "1"]]) == "A     LONG\nxyz   1\n"


def test_invalid_manifest_error_names_the_problem(tmp_path):
    file = tmp_path / "a.yaml"
    for text, message in (
        ("a: [", "a.yaml"),
        ("- 1", "must be an object"),
        ("kind: Pod", "apiVersion is missing"),
        ("{apiVersion: v1, kind: Pod}", "metadata.name is missing"),
        ("{apiVersion: v1, kind: 5}", "kind must be a string, got 5"),
        ("{apiVersion: v1, kind: Pod, metadata: 7}", "metadata must be an object, got 7"),
        (
            "{apiVersion: v1, kind: Pod, metadata: {name: 12}}",
            "metadata.name must be a string, got 12. Put it in quotes",
        ),
    ):
        file.write_text(text)
        with pytest.raises(UsageError, match=message):
            list(read_manifests([str(file)], recursive=False))
    file.write_text(
        "{apiVersion: v1, kind: List, items: [{apiVersion: v1, kind: Pod, metadata: {name: x}}]}\n---\n"
    )
    assert [m["metadata"]["name"] for m in read_manifests([str(tmp_path)], recursive=False)] == ["x"]


@pytest.mark.parametrize("command", SUBCOMMANDS, ids=lambda command: command.name)
def test_every_cli_command_has_help(command, capsys):
    with pytest.raises(SystemExit) as end:
        build_parser(command).parse(["--help"])
    assert end.value.code == 0
    assert command.help.lower() in " ".join(capsys.readouterr().out.lower().split())


@pytest.mark.parametrize(
    ("name", "args"), [("kubectl", ["exec", "pod", "-c", "web"]), ("lab", ["exec", "node1"])]
)
def test_exec_keeps_double_dashes_inside_the_remote_command(name, args):
    options = build_parser(ROOT).parse([name, *args, "--", "run", "-a", "--", "-b"])
    assert options.command == ["run", "-a", "--", "-b"]


def test_rest_client_percent_encodes_special_characters_in_names():
    client = RestClient(ClientConfig(server="https://127.0.0.1:1"))
    assert client.target("/api/v1/namespaces/a b/pods/x%?") == "/api/v1/namespaces/a%20b/pods/x%25%3F"


@pytest.mark.parametrize("kind", [core_v1.PODS, core_v1.SERVICES, core_v1.NODES, core_v1.NAMESPACES])
def test_common_resources_resolve_without_a_discovery_request(kind):
    discovery = Discovery(RestClient(ClientConfig(server="https://127.0.0.1:1")))
    for name in (kind.plural, kind.kind, *kind.short_names):
        resource = discovery.resolve(name)
        assert (
            resource.plural,
            resource.kind,
            resource.short_names,
            resource.categories,
            resource.namespaced,
        ) == (
            kind.plural,
            kind.kind,
            kind.short_names,
            kind.categories,
            kind.namespaced,
        )
