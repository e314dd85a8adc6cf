"""Tests that `edgekube user kubeconfig --merge` preserves the user's existing configuration."""

import stat

import pytest
import yaml

from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError
from edgekube.client import kubeconfig
from edgekube.client.errors import KubeconfigError
from edgekube.config.paths import ServerPaths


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


def merge(data_dir):
    return run(["user", "kubeconfig", "--merge", "--data-dir", str(data_dir)])


def test_kubeconfig_merge_creates_a_file_that_only_its_owner_can_read(data_dir, tmp_path, capsys):
    assert merge(data_dir) == 0
    file = tmp_path / "home" / ".kube" / "config"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert kubeconfig.load((file,)).token == "t"
    assert f'context "edgekube" written to {file}' in capsys.readouterr().out


def test_kubeconfig_merge_keeps_other_contexts_and_follows_symlinks(data_dir, tmp_path, capsys):
    real = tmp_path / "dotfiles" / "kube"
    real.parent.mkdir()
    existing = {
        "current-context": "pis",
        "contexts": [{"name": "pis", "context": {"cluster": "pis"}}],
        "clusters": [{"name": "pis", "cluster": {"server": "https://pis"}}],
    }
    real.write_text(yaml.safe_dump(existing))
    (tmp_path / "home" / ".kube").mkdir(parents=True)
    link = tmp_path / "home" / ".kube" / "config"
    link.symlink_to(real)
    merge(data_dir)
    assert link.is_symlink()
    assert kubeconfig.load((real,)).server == "https://pis"
    assert kubeconfig.load((real,), context="edgekube").token == "t"
    assert "kubectl --context edgekube" in capsys.readouterr().out


def test_kubeconfig_merge_does_not_overwrite_a_malformed_file(data_dir, tmp_path):
    file = tmp_path / "home" / ".kube" / "config"
    file.parent.mkdir(parents=True)
    file.write_text("clusters: [")
    with pytest.raises(KubeconfigError, match="config"):
        merge(data_dir)
    assert file.read_text() == "clusters: ["


def test_kubeconfig_command_explains_how_to_start_a_missing_cluster(tmp_path):
    with pytest.raises(UsageError, match=r"No such file or directory. .* start a cluster: sudo edgekube up"):
        run(["user", "kubeconfig", "--data-dir", str(tmp_path)])


def test_merging_a_remote_kubeconfig_is_idempotent_and_keeps_a_backup(data_dir, tmp_path, capsys):
    file = tmp_path / "mine"
    source = data_dir / "server" / "admin.kubeconfig"
    before = "# mine\n" + kubeconfig.render(kubeconfig.ClientConfig(server="https://work"), name="work")
    file.write_text(before)
    args = [
        "user",
        "kubeconfig",
        f"--from={source}",
        f"--into={file}",
        "--name=shed",
        "--server=https://pi:6443",
    ]
    run([*args, "--dry-run"])
    assert file.read_text() == before
    run(args)
    assert kubeconfig.load((file,), context="shed").server == "https://pi:6443"
    assert kubeconfig.load((file,)).server == "https://work"
    assert (tmp_path / "mine.bak").read_text() == before
    run([*args, "--name=barn", "--server=https://barn:6443"])
    assert "unchanged" not in capsys.readouterr().out
    run(args)
    assert "unchanged" in capsys.readouterr().out
    assert not (tmp_path / "home").exists()


def foreign_kubeconfig(folder, section="user", **fields):
    """Write a kubeconfig as a compromised server could send it, and return the flag that reads it."""
    config = kubeconfig.ClientConfig(server="https://work", authority=b"foreign", token="t")
    tree = yaml.safe_load(kubeconfig.render(config, name="work"))
    tree[f"{section}s"][0][section] |= fields
    (folder / "foreign").write_text(yaml.safe_dump(tree))
    return f"--from={folder / 'foreign'}"


@pytest.mark.attack("stolen server", "sends a kubeconfig that runs programs or reads files")
@pytest.mark.parametrize(
    ("section", "field", "value"),
    [
        ("user", "exec", {"command": "sh"}),
        ("user", "auth-provider", {"name": "oidc"}),
        ("user", "tokenFile", "/root/.ssh/id_ed25519"),
        ("cluster", "insecure-skip-tls-verify", True),
        ("cluster", "proxy-url", "http://evil"),
        ("cluster", "certificate-authority-data", ""),
        ("cluster", "server", "http://work"),
    ],
)
def test_kubeconfig_from_a_server_can_contain_only_an_address_and_credentials(
    tmp_path, section, field, value
):
    into = f"--into={tmp_path / 'mine'}"
    with pytest.raises(UsageError, match=field):
        run(["user", "kubeconfig", foreign_kubeconfig(tmp_path, section, **{field: value}), into])
    assert not (tmp_path / "mine").exists()
    assert run(["user", "kubeconfig", foreign_kubeconfig(tmp_path), into]) == 0


@pytest.mark.attack("stolen server", "sends a kubeconfig that replaces the CA of another cluster")
def test_kubeconfig_from_a_server_replaces_an_existing_ca_only_if_the_user_names_the_cluster(tmp_path):
    file = tmp_path / "mine"
    own = kubeconfig.ClientConfig(server="https://work", authority=b"own")
    file.write_text(kubeconfig.render(own, name="work"))
    args = ["user", "kubeconfig", foreign_kubeconfig(tmp_path), f"--into={file}"]
    with pytest.raises(KubeconfigError, match="--name work"):
        run(args)
    assert kubeconfig.load((file,), context="work").authority == b"own"
    run([*args, "--name=work"])
    assert kubeconfig.load((file,), context="work").authority == b"foreign"


def test_kubeconfig_names_the_virtual_ip_unless_the_server_is_in_a_lab(tmp_path, capsys):
    paths = ServerPaths(tmp_path / "server1/server")
    paths.root.mkdir(parents=True)
    paths.kubeconfig.write_text("loopback")
    paths.remote_kubeconfig.write_text("virtual IP")
    command = ["user", "kubeconfig", "--data-dir", str(tmp_path / "server1")]
    run(command)
    assert capsys.readouterr().out == "virtual IP"
    (tmp_path / "lab.json").touch()
    run(command)
    assert capsys.readouterr().out == "loopback"
