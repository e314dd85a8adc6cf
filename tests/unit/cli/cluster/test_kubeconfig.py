"""`edgekube kubeconfig --merge`: nothing that a person has is lost."""

import os
import stat
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import yaml

from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError
from edgekube.client import kubeconfig
from edgekube.client.errors import KubeconfigError


@pytest.fixture
def data_dir(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("KUBECONFIG", raising=False)
    monkeypatch.delenv("SUDO_UID", raising=False)
    text = kubeconfig.render(
        kubeconfig.ClientConfig(server="https://127.0.0.1:6443", token="t"), name="edgekube"
    )
    (tmp_path / "data" / "server").mkdir(parents=True)
    (tmp_path / "data" / "server" / "admin.kubeconfig").write_text(text)
    return tmp_path / "data"


def merge(data_dir):
    return run(["kubeconfig", "--merge", "--data-dir", str(data_dir)])


def test_a_new_file_is_its_owners_alone(data_dir, tmp_path, capsys):
    assert merge(data_dir) == 0
    file = tmp_path / "home" / ".kube" / "config"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert kubeconfig.load((file,)).token == "t"
    assert f'context "edgekube" written to {file}' in capsys.readouterr().out


def test_other_contexts_stay_and_links_are_followed(data_dir, tmp_path, capsys):
    real = tmp_path / "dotfiles" / "kube"
    real.parent.mkdir()
    theirs = {
        "current-context": "pis",
        "contexts": [{"name": "pis", "context": {"cluster": "pis"}}],
        "clusters": [{"name": "pis", "cluster": {"server": "https://pis"}}],
    }
    real.write_text(yaml.safe_dump(theirs))
    (tmp_path / "home" / ".kube").mkdir(parents=True)
    link = tmp_path / "home" / ".kube" / "config"
    link.symlink_to(real)
    merge(data_dir)
    assert link.is_symlink()
    assert kubeconfig.load((real,)).server == "https://pis"
    assert kubeconfig.load((real,), context="edgekube").token == "t"
    assert "kubectl --context edgekube" in capsys.readouterr().out


def test_what_cannot_be_read_is_not_replaced(data_dir, tmp_path):
    file = tmp_path / "home" / ".kube" / "config"
    file.parent.mkdir(parents=True)
    file.write_text("clusters: [")
    with pytest.raises(KubeconfigError, match="config"):
        merge(data_dir)
    assert file.read_text() == "clusters: ["


def test_a_missing_cluster_is_named(tmp_path):
    with pytest.raises(UsageError, match=r"No such file or directory. .* start a cluster: sudo edgekube up"):
        run(["kubeconfig", "--data-dir", str(tmp_path)])


NOBODY = 65534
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
def their_file():
    """The kubeconfig of another user; pytest's own folders are closed to them."""
    with TemporaryDirectory() as folder:
        file = Path(folder, "config")
        file.write_text("clusters: []")
        for path in (folder, file):
            os.chown(path, NOBODY, NOBODY)
        yield file


@pytest.mark.skipif(os.geteuid() != 0, reason="only root becomes somebody else")
def test_under_sudo_no_module_is_loaded_as_the_caller(data_dir, their_file):
    """They may not read a Python below /root."""
    env = {**os.environ, "SUDO_UID": str(NOBODY), "KUBECONFIG": str(their_file)}
    words = ("kubeconfig", "--merge", "--data-dir", str(data_dir))
    said = subprocess.run(
        [sys.executable, "-c", AS_CALLER, *words], env=env, capture_output=True, text=True, check=False
    )
    assert (said.stdout, said.stderr) == (f'context "edgekube" written to {their_file}\n', "")
    assert their_file.stat().st_uid == NOBODY


def test_another_machines_kubeconfig_is_merged_once_and_a_copy_is_kept(data_dir, tmp_path, capsys):
    file = tmp_path / "mine"
    source = data_dir / "server" / "admin.kubeconfig"
    before = "# mine\n" + kubeconfig.render(kubeconfig.ClientConfig(server="https://work"), name="work")
    file.write_text(before)
    words = ["kubeconfig", f"--from={source}", f"--into={file}", "--name=shed", "--server=https://pi:6443"]
    run([*words, "--dry-run"])
    assert file.read_text() == before
    run(words)
    assert kubeconfig.load((file,), context="shed").server == "https://pi:6443"
    assert kubeconfig.load((file,)).server == "https://work"
    assert (tmp_path / "mine.bak").read_text() == before
    run([*words, "--name=barn", "--server=https://barn:6443"])
    assert "unchanged" not in capsys.readouterr().out
    run(words)
    assert "unchanged" in capsys.readouterr().out
    assert not (tmp_path / "home").exists()
