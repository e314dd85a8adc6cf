"""Tests the errors, the imports and the shell completion of a real edgekube process."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

EDGEKUBE = Path(sys.executable).with_name("edgekube")


@pytest.fixture(autouse=True)
def _no_kubectl(monkeypatch):
    monkeypatch.setenv("PATH", "")


def run_edgekube(*args, env=None, **kwargs):
    return subprocess.run(
        [EDGEKUBE, *args],
        capture_output=True,
        text=True,
        env={**os.environ, **(env or {})},
        check=False,
        **kwargs,
    )


def test_common_user_errors_are_printed_without_a_traceback(tmp_path):
    (tmp_path / "latin").write_bytes(b"a: \xe9")
    closed_port_env = {"KUBECONFIG": str(tmp_path / "config")}
    (tmp_path / "config").write_text(
        "{current-context: a, contexts: [{name: a, context: {cluster: a}}], clusters: [{name: a, "
        "cluster: {server: 'https://127.0.0.1:1'}}]}"
    )
    for args, env, text in (
        (
            ["get", "pods"],
            closed_port_env,
            (
                "The connection to the server 127.0.0.1:1 was refused - did you specify the right host or "
                "port?\n"
            ),
        ),
        (
            ["apply", "-f", tmp_path / "latin"],
            closed_port_env,
            f"error: {tmp_path}/latin: not a UTF-8 text file: unexpected end of data at byte 3\n",
        ),
        (["get", "pods"], {"KUBECONFIG": str(tmp_path / "latin")}, f"error: {tmp_path}/latin: "),
        (["get", "pods"], {"KUBECONFIG": str(tmp_path)}, f"error: {tmp_path}: Is a directory\n"),
        (
            ["get", "pods"],
            {"HOME": str(tmp_path), "KUBECONFIG": str(tmp_path / "no")},
            f"error: no kubeconfig at {tmp_path}/no\nIf this machine is a server",
        ),
    ):
        result = run_edgekube(*args, env=env)
        assert (result.returncode, result.stdout) == (1, "")
        assert result.stderr.startswith(text)
        assert "Traceback" not in result.stderr


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_command_prints_a_script_for_each_shell(shell):
    result = run_edgekube("completion", shell)
    assert "edgekube" in result.stdout
    assert result.returncode == 0


@pytest.mark.parametrize(("typed", "command"), [("bac", "backup"), ("port-", "port-forward")])
def test_shell_completion_completes_command_names(typed, command, tmp_path):
    line = f"edgekube --context x {typed}"
    output_file = tmp_path / "answer"
    env = {
        "_ARGCOMPLETE": "1",
        "_ARGCOMPLETE_IFS": " ",
        "COMP_LINE": line,
        "COMP_POINT": str(len(line)),
        "_ARGCOMPLETE_STDOUT_FILENAME": str(output_file),
        "COMP_TYPE": "9",
        "_ARGCOMPLETE_SUPPRESS_SPACE": "1",
    }
    result = run_edgekube(env=env)
    assert (result.returncode, result.stderr) == (0, "")
    assert output_file.read_text() == command


def test_get_command_does_not_import_slow_libraries():
    """Importing these libraries would take half of the command's run time."""
    code = (
        "import edgekube.cli.main, edgekube.cli.kubectl.get, sys; print([m for m in ('msgspec', 'asyncio', "
        "'dataclasses') if m in sys.modules])"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout == "[]\n"
