"""Tests that edgekube runs an installed kubectl, and otherwise explains how to install it."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from edgekube import __version__
from edgekube.cli import kubectl, session
from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError, split_command_name

EDGEKUBE = Path(sys.executable).with_name("edgekube")
KUBECTL = Path(sys.executable).with_name("kubectl")


class Executed(Exception):
    """Raised instead of replacing the test process. The arguments are those of `os.execve`."""


def script(path, body):
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return path


@pytest.fixture
def installed(tmp_path, monkeypatch):
    """Put a fake kubectl on PATH and return a function that runs an edgekube command line.

    The function returns the arguments and the environment that kubectl would receive.
    """

    def execve(*arguments):
        raise Executed(*arguments)

    def executed(line):
        with pytest.raises(Executed) as call:
            run(line.split())
        return " ".join(call.value.args[1][1:]), call.value.args[2]

    monkeypatch.setenv("PATH", str(script(tmp_path / "bin/kubectl", "").parent))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("KUBECONFIG", raising=False)
    monkeypatch.setattr(session, "local_kubeconfig", lambda: tmp_path / "server")
    monkeypatch.setattr(session, "BOARD", tmp_path / "board")
    monkeypatch.setattr("os.execve", execve)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    return executed


def edgekube(*args, path, **env):
    env = {**os.environ, "PATH": os.pathsep.join(map(str, path)), "KUBECONFIG": os.devnull, **env}
    return subprocess.run([EDGEKUBE, *args], env=env, capture_output=True, text=True, timeout=30, check=False)


def test_every_kubectl_command_is_delegated_to_kubectl(installed):
    text = subprocess.check_output([KUBECTL, "--help"], text=True)
    commands = set(re.findall(r"^  ([a-z][a-z-]+) +[A-Z]", text, re.MULTILINE)) - {"completion"}
    assert {"get", "apply", "port-forward"} <= commands
    for command in commands:
        line = f"-n home {command} {'approve' if command == 'certificate' else 'x'}"
        assert installed(line)[0] == line


def test_every_global_flag_of_the_real_kubectl_may_precede_the_command():
    text = subprocess.check_output([KUBECTL, "options"], text=True, stderr=subprocess.STDOUT)
    flags = re.findall(r"^ +(?:-\w, )?(--[a-z-]+)=(.*):$", text, re.MULTILINE)
    assert len(flags) > 20
    for flag, default in flags:
        value = [] if default in {"true", "false"} else ["value"]
        assert split_command_name([flag, *value, "get", "pods"])[0] == "get", flag


def test_cli_delegates_help_and_plugins_to_kubectl_but_runs_the_top_boards_command_itself(
    installed, tmp_path
):
    assert installed("help apply")[0] == "apply --help"
    assert installed("top pods boards")[0] == "top pods boards"
    with pytest.raises(UsageError, match="name cannot be provided"):
        run(["top", "-l", "a=b", "boards", "pi"])
    with pytest.raises(UsageError, match="unknown command"):
        run(["view-secret"])
    script(tmp_path / "bin/kubectl-view_secret", "")
    assert installed("view-secret x")[0] == "view-secret x"


def test_version_command_also_prints_the_edgekube_version_unless_an_output_format_is_requested(
    installed, capsys
):
    installed("version -o json")
    assert capsys.readouterr().out == ""
    installed("version --client")
    assert capsys.readouterr().out == f"edgekube Version: {__version__}\n"


def test_kubectl_receives_the_kubeconfig_that_edgekube_would_use(installed, tmp_path, monkeypatch, capsys):
    installed("get pods")
    assert "Warning: no kubeconfig" in capsys.readouterr().err
    (tmp_path / ".kube").mkdir()
    for name in ("board", "server", ".kube/config"):
        (tmp_path / name).touch()
        assert installed("get pods")[1]["KUBECONFIG"] == str(tmp_path / name)
    monkeypatch.setenv("KUBECONFIG", f"{tmp_path}/board:/other")
    assert installed("get pods")[1]["KUBECONFIG"] == f"{tmp_path}/board:/other"
    assert capsys.readouterr().err == ""


def test_kubectl_lookup_skips_symlinks_and_wrappers_that_run_edgekube(tmp_path):
    (tmp_path / "kubectl").symlink_to(EDGEKUBE)
    wrapper = script(tmp_path / "wrapper/kubectl", f'{EDGEKUBE} "$@"')
    real = script(tmp_path / "real/kubectl", 'echo "real $*"; exit 7')
    result = edgekube("describe", "pods", path=[tmp_path, wrapper.parent, real.parent])
    assert (result.returncode, result.stdout) == (7, "real describe pods\n")
    result = edgekube("describe", "pods", path=[tmp_path, wrapper.parent])
    assert (result.returncode, "requires kubectl" in result.stderr) == (1, True)


def test_cli_runs_kubectl_as_a_child_process_on_windows(installed, tmp_path, monkeypatch):
    script(tmp_path / "bin/kubectl.exe", "exit 7")
    monkeypatch.setattr("sys.platform", "win32")
    assert run(["get", "pods"]) == 7


def test_kubectl_in_the_working_directory_is_ignored(tmp_path, monkeypatch):
    program = script(tmp_path / "kubectl", "")
    monkeypatch.chdir(tmp_path)
    assert kubectl.find("get", {"PATH": ":."}) is None
    assert kubectl.find("get", {"PATH": str(tmp_path)}) == program


@pytest.mark.parametrize(
    "line",
    [
        "describe pods",
        "top nodes",
        "get pods -w",
        "get pods -o jsonpath={.items}",
        "logs deployment/web",
        "apply -f https://example.com/a.yaml",
        "apply -k .",
        "delete pod a --dry-run=server",
    ],
)
def test_cli_explains_how_to_install_kubectl_when_a_command_requires_it(line, monkeypatch):
    monkeypatch.setenv("PATH", "")
    with pytest.raises(UsageError, match="To install kubectl"):
        run(line.split())


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("rollout res", {"restart", "resume"}),
        ("-n home apply --server-s", {"--server-side"}),
        ("top ", {"boards", "node", "pod"}),
    ],
)
def test_shell_completion_comes_from_kubectl(typed, expected, tmp_path):
    line = f"edgekube {typed}"
    output_file = tmp_path / "answer"
    edgekube(
        path=[KUBECTL.parent],
        _ARGCOMPLETE="1",
        _ARGCOMPLETE_IFS=" ",
        _ARGCOMPLETE_STDOUT_FILENAME=str(output_file),
        COMP_LINE=line,
        COMP_POINT=str(len(line)),
    )
    assert set(output_file.read_text().split()) == expected
