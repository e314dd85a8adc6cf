"""Tests `edgekube user kubeconfig --merge` under sudo."""

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from edgekube.client import kubeconfig


@pytest.fixture
def data_dir(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("KUBECONFIG", raising=False)
    monkeypatch.delenv("SUDO_UID", raising=False)
    text = kubeconfig.render(
        kubeconfig.ClientConfig(server="https://127.0.0.1:6443", authority=b"CA", token="t"), name="edgekube"
    )
    (tmp_path / "data" / "server").mkdir(parents=True)
    (tmp_path / "data" / "server" / "admin.kubeconfig").write_text(text)
    return tmp_path / "data"


UNPRIVILEGED_UID = 65534
AS_CALLER = """
import os, sys
def watch(event, arguments):
    if event == "import" and os.geteuid() != 0:
        print("imported as the caller:", arguments[0])
sys.addaudithook(watch)
from edgekube.cli.main import run
run(sys.argv[1:])
"""


@pytest.fixture
def other_user_kubeconfig():
    """Yield a kubeconfig owned by another user, who cannot access pytest's temporary directories."""
    with TemporaryDirectory() as folder:
        file = Path(folder, "config")
        file.write_text("clusters: []")
        for path in (folder, file):
            os.chown(path, UNPRIVILEGED_UID, UNPRIVILEGED_UID)
        yield file


@pytest.mark.skipif(os.geteuid() != 0, reason="switching to another user requires root")
def test_kubeconfig_merge_under_sudo_imports_no_module_as_the_calling_user(data_dir, other_user_kubeconfig):
    """The calling user may be unable to read a Python installation below /root."""
    env = {**os.environ, "SUDO_UID": str(UNPRIVILEGED_UID), "KUBECONFIG": str(other_user_kubeconfig)}
    args = ("user", "kubeconfig", "--merge", "--data-dir", str(data_dir))
    result = subprocess.run(
        [sys.executable, "-c", AS_CALLER, *args], env=env, capture_output=True, text=True, check=False
    )
    assert (result.stdout, result.stderr) == (f'context "edgekube" written to {other_user_kubeconfig}\n', "")
    assert other_user_kubeconfig.stat().st_uid == UNPRIVILEGED_UID
