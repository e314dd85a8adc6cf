"""Installs a stand-in for kubectl, and records how edgekube runs it."""

import pytest

from edgekube.cli import session
from edgekube.cli.main import run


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
