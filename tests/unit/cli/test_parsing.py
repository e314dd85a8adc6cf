"""Tests command line parsing, usage errors and shell completion."""

import pytest

from edgekube.cli import lab
from edgekube.cli.commands import BY_NAME, build_parser, resolve
from edgekube.cli.hints import pasteable
from edgekube.cli.main import format_error, run
from edgekube.cli.parsing import UsageError, split_command_name
from edgekube.config.settings.table import InvalidSettings
from edgekube.lib.errors import leaf_exceptions


@pytest.fixture(autouse=True)
def _no_kubectl(monkeypatch):
    monkeypatch.setenv("PATH", "")


@pytest.mark.parametrize(
    ("line", "command", "rest"),
    [
        ("get pods", "get", "pods"),
        ("-n home get pods", "get", "-n home pods"),
        ("-nhome --context=x get pods -w", "get", "-nhome --context=x pods -w"),
        ("--insecure-skip-tls-verify get pods", "get", "--insecure-skip-tls-verify pods"),
        ("--version", "", "--version"),
        ("-n home", "", "-n home"),
        ("", "", ""),
    ],
)
def test_global_options_may_precede_the_command(line, command, rest):
    assert split_command_name(line.split()) == (command, rest.split())


def test_options_may_appear_between_positional_arguments():
    options = build_parser(resolve(BY_NAME["kubectl"], ["delete"])[0]).parse(
        ["pod", "-n", "home", "a", "--wait=false", "b", "--force=true"]
    )
    assert (options.what, options.namespace, options.wait, options.force) == (
        ["pod", "a", "b"],
        "home",
        False,
        True,
    )


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("gte pods", 'unknown command "gte"; did you mean get'),
        ("pot-forward x 80", "did you mean port-forward"),
        ("get pods --no-haeders", "unknown option: --no-haeders; did you mean --no-headers"),
        ("logs", "the following arguments are required: POD"),
        ("exec web ls", "unexpected arguments: ls"),
        ("exec web", "specify the command after two dashes"),
        ("logs web --tail=two", "invalid int value: 'two'"),
        ("apply", "edgekube apply -f FILE"),
        ("apply -f /dev/null", "no objects passed to apply"),
        ("apply -f https://x/y.yaml", "Download the file first"),
        ("up --port 700000", "argument --port: '700000' is not a port number"),
        ("up --name a/b", "argument --name: 'a/b' is not a valid name. Use at most 63 lowercase"),
        ("up --node-name a_b", "argument --node-name: 'a_b' is not a valid node name"),
        ("agent --server 10.0.0.1", "must be https://HOST:6443"),
        ("apply -f /nowhere/x.yaml", "/nowhere/x.yaml: No such file or directory"),
    ],
)
def test_usage_errors_explain_how_to_correct_the_command_line(line, message, tmp_path, monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    (tmp_path / "config").write_text(
        "{current-context: a, contexts: [{name: a, context: {cluster: a}}], clusters: [{name: a, "
        "cluster: {server: 'http://127.0.0.1:1'}}]}"
    )
    with pytest.raises((UsageError, InvalidSettings)) as error:
        run(line.split())
    assert message in str(error.value)


def test_help_lists_all_commands_and_version_flag_prints_the_version(capsys):
    assert run(["--help"]) == 0
    assert run(["help"]) == 0
    text = capsys.readouterr().out
    assert {name for name in BY_NAME if f"\n  {name} " not in text} == {
        "server",
        "agent",
        "ingress",
        "service",
    }
    assert run(["help", "get"]) == 0
    assert "--field-selector" in capsys.readouterr().out
    assert run(["--version"]) == 0
    assert capsys.readouterr().out.startswith("edgekube Version: ")


def test_exception_groups_are_formatted_as_one_line_per_error():
    group = BaseExceptionGroup(
        "", [FileNotFoundError(2, "No such file", "x"), ExceptionGroup("", [UsageError("b")])]
    )
    assert [format_error(each) for each in leaf_exceptions(group)] == ["error: x: No such file", "error: b"]


def test_commands_suggested_in_errors_use_the_full_program_path_when_needed(monkeypatch, tmp_path):
    program = tmp_path / "edgekube"
    program.touch(mode=0o755)
    monkeypatch.setattr("sys.argv", [str(program)])
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    text = pasteable(
        "no lab; edgekube lab up, or: sudo edgekube up; /var/lib/edgekube up is a path", ("lab", "up")
    )
    assert text == f"no lab; {program} lab up, or: sudo {program} up; /var/lib/edgekube up is a path"
    monkeypatch.setenv("PATH", str(program.parent))
    # sudo does not search the user's PATH.
    assert pasteable("edgekube up; sudo edgekube up", ("up",)) == f"edgekube up; sudo {program} up"
    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert pasteable("sudo edgekube up", ("up",)) == "edgekube up"


def test_name_of_a_simulated_cluster_is_optional_when_only_one_exists(tmp_path, monkeypatch):
    monkeypatch.setattr(lab, "LABS", tmp_path / "labs")
    monkeypatch.setattr("os.geteuid", lambda: 0)

    def found(*args):
        return lab._selected_lab(build_parser(BY_NAME["lab"]).parse(args))

    assert found("status") == tmp_path / "labs" / "lab"
    lab._register(tmp_path / "elsewhere", "mine")
    (tmp_path / "elsewhere").mkdir()
    assert found("status") == found("status", "--name", "mine") == tmp_path / "elsewhere"
    assert found("up") == tmp_path / "labs" / "lab"
    with pytest.raises(UsageError, match=f"Existing test clusters: mine in {tmp_path}/elsewhere"):
        found("down")
    assert found("down", "--name", "mine") == tmp_path / "elsewhere"
    (tmp_path / "labs" / "second").mkdir()
    with pytest.raises(UsageError, match="several test clusters: mine, second"):
        found("status")
    lab._unregister(tmp_path / "elsewhere")
    assert found("status") == tmp_path / "labs" / "second"


def test_simulated_cluster_in_a_custom_directory_is_not_removed_or_replaced_implicitly(tmp_path, monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(lab, "LABS", tmp_path / "labs")
    custom_directory = tmp_path / "theirs"
    custom_directory.mkdir()
    (custom_directory / "lab.json").touch()
    lab._register(custom_directory, "lab")
    with pytest.raises(UsageError, match=f"lab in {custom_directory}"):
        run(["lab", "down"])
    with pytest.raises(UsageError, match=f"there is already a test cluster named lab in {custom_directory}"):
        run(["lab", "up", "--directory", str(tmp_path / "mine")])
    assert (custom_directory / "lab.json").exists()
