"""Tests that edgekube runs an installed kubectl."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from edgekube.cli.main import run
from edgekube.cli.parsing import split_command_name
from tests.support.installed_kubectl import installed, script

__all__ = ["installed"]

EDGEKUBE = Path(sys.executable).with_name("edgekube")
KUBECTL = Path(sys.executable).with_name("kubectl")


def edgekube(*args, path, **env):
    env = {**os.environ, "PATH": os.pathsep.join(map(str, path)), "KUBECONFIG": os.devnull, **env}
    return subprocess.run([EDGEKUBE, *args], env=env, capture_output=True, text=True, timeout=30, check=False)


def test_every_kubectl_command_is_delegated_to_kubectl(installed):
    text = subprocess.check_output([KUBECTL, "--help"], text=True)
    commands = set(re.findall(r"^  ([a-z][a-z-]+) +[A-Z]", text, re.MULTILINE)) - {"completion"}
    assert {"get", "apply", "port-forward"} <= commands
    for command in commands:
        line = f"-n home {command} x"
        assert installed(f"kubectl {line}")[0] == line
        if command not in {"certificate", "config", "rollout"}:
            assert installed(line)[0] == line


def test_every_global_flag_of_the_real_kubectl_may_precede_the_command():
    text = subprocess.check_output([KUBECTL, "options"], text=True, stderr=subprocess.STDOUT)
    flags = re.findall(r"^ +(?:-\w, )?(--[a-z-]+)=(.*):$", text, re.MULTILINE)
    assert len(flags) > 20
    for flag, default in flags:
        value = [] if default in {"true", "false"} else ["value"]
        assert split_command_name([flag, *value, "get", "pods"])[0] == "get", flag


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


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("kubectl rollout res", {"restart", "resume"}),
        ("-n home apply --server-s", {"--server-side"}),
        ("top ", {"node", "pod"}),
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
