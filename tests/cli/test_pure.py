"""The command line's decisions: patches, tables, durations, progress, parsing."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.kinds import core_v1
from edgekube.api.patch import merge_patch
from edgekube.cli import templates
from edgekube.cli.apply import covers, manifests, three_way
from edgekube.cli.commands import COMMANDS, parser_of
from edgekube.cli.describe import render
from edgekube.cli.kubectl import VERBS
from edgekube.cli.output import continued_table, plain_table, rows_of
from edgekube.cli.parsing import UsageError
from edgekube.cli.rollout import progress
from edgekube.client.discovery import Discovery
from edgekube.client.kubeconfig import ClientConfig
from edgekube.client.rest import RestClient

KUBECTL = Path(sys.executable).with_name("kubectl")

names = st.sampled_from("abcd")
leaves = st.one_of(st.integers(0, 3), st.text("xy", max_size=2), st.lists(st.integers(0, 2), max_size=2))
trees = st.recursive(
    st.dictionaries(names, leaves, max_size=3),
    lambda t: st.dictionaries(names, st.one_of(leaves, t), max_size=3),
)


@given(last=trees, wish=trees, live=trees)
def test_a_three_way_patch_makes_the_wish_true_and_the_next_one_empty(last, wish, live):
    after = merge_patch(live, three_way(last, wish, live))
    assert covers(after, wish)
    assert three_way(wish, wish, after) == {}


@given(last=trees, live=trees)
def test_what_was_applied_before_and_is_no_longer_wished_goes_away(last, live):
    after = merge_patch(live, three_way(last, {}, live))
    assert set(after) == set(live) - set(last)


def test_lists_are_matched_with_what_the_server_filled_in():
    wish = {"containers": [{"name": "a", "image": "x"}]}
    live = {"containers": [{"name": "a", "image": "x", "imagePullPolicy": "Always"}]}
    assert three_way({}, wish, live) == {}
    assert three_way({}, {"containers": []}, live) == {"containers": []}


def test_columns_of_low_priority_are_for_wide_only():
    table = {
        "columnDefinitions": [{"name": "Name", "priority": 0}, {"name": "IP", "priority": 1}],
        "rows": [{"cells": ["a", None], "object": {"metadata": {"namespace": "n"}}}],
    }
    assert rows_of(table, wide=False, namespace=True) == (["NAMESPACE", "NAME"], [["n", "a"]])
    assert rows_of(table, wide=True, namespace=False) == (["NAME", "IP"], [["a", "<none>"]])
    assert plain_table(["A", "LONG"], [["xyz", "1"]]) == "A     LONG\nxyz   1\n"


def test_a_watch_keeps_the_columns_of_the_table_above():
    assert continued_table([["a", "x"]], [9, 6]) == ("a        x\n", [9, 6])
    assert continued_table([["a-longer-name", "x"]], [9, 6]) == ("a-longer-name   x\n", [16, 6])


def deployment(**status):
    return {
        "metadata": {"name": "web", "generation": 2},
        "spec": {"replicas": 3},
        "status": {"observedGeneration": 2, **status},
    }


@pytest.mark.parametrize(
    ("status", "message", "done"),
    [
        ({"observedGeneration": 1}, "spec update to be observed", False),
        ({"updatedReplicas": 1, "replicas": 3}, "1 out of 3 new replicas have been updated", False),
        ({"updatedReplicas": 3, "replicas": 4}, "1 old replicas are pending termination", False),
        (
            {"updatedReplicas": 3, "replicas": 3, "availableReplicas": 2},
            "2 of 3 updated replicas are available",
            False,
        ),
        ({"updatedReplicas": 3, "replicas": 3, "availableReplicas": 3}, "successfully rolled out", True),
    ],
)
def test_rollout_progress(status, message, done):
    text, finished = progress(deployment(**status))
    assert message in text
    assert finished is done


def test_a_stuck_rollout_is_an_error():
    condition = {"type": "Progressing", "status": "False", "reason": "ProgressDeadlineExceeded"}
    with pytest.raises(UsageError, match="exceeded its progress deadline"):
        progress(deployment(conditions=[condition]))


def test_manifests_name_what_is_wrong(tmp_path):
    file = tmp_path / "a.yaml"
    for text, wrong in (
        ("a: [", "a.yaml"),
        ("- 1", "not an object"),
        ("kind: Pod", "apiVersion is missing"),
        ("{apiVersion: v1, kind: Pod}", "metadata.name is missing"),
        ("{apiVersion: v1, kind: 5}", "kind: 5 is no text"),
        ("{apiVersion: v1, kind: Pod, metadata: 7}", "metadata: 7 is no object"),
        (
            "{apiVersion: v1, kind: Pod, metadata: {name: 12}}",
            "metadata.name: 12 is no text; write it in quotes",
        ),
    ):
        file.write_text(text)
        with pytest.raises(UsageError, match=wrong):
            list(manifests([str(file)], recursive=False))
    file.write_text(
        "{apiVersion: v1, kind: List, items: [{apiVersion: v1, kind: Pod, metadata: {name: x}}]}\n---\n"
    )
    assert [m["metadata"]["name"] for m in manifests([str(tmp_path)], recursive=False)] == ["x"]


def test_describe_hides_secrets():
    tree = {"metadata": {"name": "s"}, "type": "Opaque", "data": {"password": "c2VjcmV0"}}
    text = render(tree, "Secret")
    assert "c2VjcmV0" not in text
    assert "password: 6 bytes" in text


def test_describe_shows_selectors_of_both_kinds():
    chosen = {"Service": {"a.b/C": "x"}, "Deployment": {"matchLabels": {"a.b/C": "x"}}}
    for kind, selector in chosen.items():
        lines = render({"metadata": {"name": "w"}, "spec": {"selector": selector}}, kind).splitlines()
        assert lines[-1].strip() == "a.b/C: x"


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


def test_a_template_that_is_not_closed():
    with pytest.raises(UsageError, match="is not closed"):
        templates.render("{.items[*", {})


def test_names_that_are_none_reach_the_server_as_they_are():
    client = RestClient(ClientConfig(server="https://127.0.0.1:1"))
    assert client.target("/api/v1/namespaces/a b/pods/x%?") == "/api/v1/namespaces/a%20b/pods/x%25%3F"


def test_every_verb_of_kubectl_is_ours_or_handed_over():
    text = subprocess.run([KUBECTL, "--help"], capture_output=True, text=True, check=True).stdout
    verbs = set(re.findall(r"^  ([a-z][a-z-]+) +[A-Z]", text, re.MULTILINE))
    assert {"get", "port-forward", "cp"} <= verbs
    assert verbs <= {*VERBS, *(command.name for command in COMMANDS)}


@pytest.mark.parametrize("kind", [core_v1.PODS, core_v1.SERVICES, core_v1.NODES, core_v1.NAMESPACES])
def test_common_resources_are_known_without_a_question(kind):
    discovery = Discovery(RestClient(ClientConfig(server="https://127.0.0.1:1")))
    for word in (kind.plural, kind.kind, *kind.short_names):
        row = discovery.resolve(word)
        assert (row.plural, row.kind, row.short_names, row.categories, row.namespaced) == (
            kind.plural, kind.kind, kind.short_names, kind.categories, kind.namespaced,
        )  # fmt: skip
