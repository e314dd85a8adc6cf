"""Parts of the command line that need no server: tables, manifests, help and parsing."""

import pytest

from edgekube.api.kinds import core_v1
from edgekube.cli.commands import COMMANDS, parser_of
from edgekube.cli.kube.manifests import read_manifests
from edgekube.cli.output import plain_table, rows_of
from edgekube.cli.parsing import UsageError
from edgekube.client.discovery import Discovery
from edgekube.client.kubeconfig import ClientConfig
from edgekube.client.rest import RestClient


def test_columns_of_low_priority_are_for_wide_only():
    table = {
        "columnDefinitions": [{"name": "Name", "priority": 0}, {"name": "IP", "priority": 1}],
        "rows": [{"cells": ["a", None], "object": {"metadata": {"namespace": "n"}}}],
    }
    assert rows_of(table, wide=False, namespace=True) == (["NAMESPACE", "NAME"], [["n", "a"]])
    assert rows_of(table, wide=True, namespace=False) == (["NAME", "IP"], [["a", "<none>"]])
    assert plain_table(["A", "LONG"], [["xyz", "1"]]) == "A     LONG\nxyz   1\n"


def test_manifests_name_what_is_wrong(tmp_path):
    file = tmp_path / "a.yaml"
    for text, wrong in (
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
        with pytest.raises(UsageError, match=wrong):
            list(read_manifests([str(file)], recursive=False))
    file.write_text(
        "{apiVersion: v1, kind: List, items: [{apiVersion: v1, kind: Pod, metadata: {name: x}}]}\n---\n"
    )
    assert [m["metadata"]["name"] for m in read_manifests([str(tmp_path)], recursive=False)] == ["x"]


@pytest.mark.parametrize(
    "command", [each for each in COMMANDS if each.module], ids=lambda command: command.name
)
def test_every_verb_has_help(command, capsys):
    with pytest.raises(SystemExit) as end:
        parser_of(command).parse(["--help"])
    assert end.value.code == 0
    assert command.help.lower() in " ".join(capsys.readouterr().out.lower().split())


@pytest.mark.parametrize(("verb", "words"), [("exec", ["pod", "-c", "web"]), ("lab", ["exec", "node1"])])
def test_a_command_keeps_its_own_dashes(verb, words):
    (command,) = [each for each in COMMANDS if each.name == verb]
    options = parser_of(command).parse([*words, "--", "run", "-a", "--", "-b"])
    assert options.command == ["run", "-a", "--", "-b"]


def test_names_that_are_none_reach_the_server_as_they_are():
    client = RestClient(ClientConfig(server="https://127.0.0.1:1"))
    assert client.target("/api/v1/namespaces/a b/pods/x%?") == "/api/v1/namespaces/a%20b/pods/x%25%3F"


@pytest.mark.parametrize("kind", [core_v1.PODS, core_v1.SERVICES, core_v1.NODES, core_v1.NAMESPACES])
def test_common_resources_are_known_without_a_question(kind):
    discovery = Discovery(RestClient(ClientConfig(server="https://127.0.0.1:1")))
    for word in (kind.plural, kind.kind, *kind.short_names):
        row = discovery.resolve(word)
        assert (row.plural, row.kind, row.short_names, row.categories, row.namespaced) == (
            kind.plural,
            kind.kind,
            kind.short_names,
            kind.categories,
            kind.namespaced,
        )
