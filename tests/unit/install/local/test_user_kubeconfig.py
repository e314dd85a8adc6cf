"""Tests adding a cluster to the user's kubeconfig and removing it again."""

import pytest
import yaml

from edgekube.cli.machine.up import connect_kubectl
from edgekube.client import kubeconfig
from edgekube.config.paths import ServerPaths
from edgekube.install.local import user_kubeconfig

WORK = kubeconfig.render(
    kubeconfig.ClientConfig(server="https://work", authority=b"work", token="w"), name="work"
)


@pytest.fixture
def server(tmp_path):
    paths = ServerPaths(tmp_path / "server")
    paths.root.mkdir()
    access = kubeconfig.ClientConfig(server="https://127.0.0.1:6443", authority=b"own", token="admin-secret")
    paths.kubeconfig.write_text(kubeconfig.render(access, name="edgekube"))
    return paths


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("KUBECONFIG", raising=False)
    monkeypatch.delenv("SUDO_UID", raising=False)
    (tmp_path / ".kube/cache/discovery/127.0.0.1_6443").mkdir(parents=True)
    return tmp_path / ".kube/config"


def remove_all(server):
    for context in user_kubeconfig.recorded(server):
        user_kubeconfig.remove(server, context)


def test_removing_the_only_cluster_from_the_kubeconfig_deletes_the_dot_kube_directory(server, config):
    user_kubeconfig.use_cluster(server)
    assert kubeconfig.load((config,)).token == "admin-secret"
    remove_all(server)
    assert not config.parent.exists()


def test_removing_a_cluster_restores_the_previous_context_even_after_repeated_merges(server, config):
    config.write_text(WORK)
    for _ in range(2):
        user_kubeconfig.use_cluster(server)
    assert kubeconfig.load((config,)).server == "https://127.0.0.1:6443"
    remove_all(server)
    assert yaml.safe_load(config.read_text()) == yaml.safe_load(WORK)
    assert list(config.parent.glob("cache/discovery/*")) == []


def test_removing_a_cluster_erases_its_credentials_from_renamed_contexts_and_the_kubeconfig_backup(
    server, config
):
    config.write_text(WORK)
    user_kubeconfig.use_cluster(server)
    config.write_text(config.read_text().replace("edgekube", "renamed"))
    backup = config.with_name("config.bak")
    backup.write_text(config.read_text())
    remove_all(server)
    for file in (config, backup):
        assert "admin-secret" not in file.read_text()
        assert kubeconfig.load((file,)).server == "https://work"


def test_removing_a_cluster_from_a_damaged_kubeconfig_warns_and_keeps_the_file(server, config, capsys):
    user_kubeconfig.use_cluster(server)
    config.write_text("clusters: [")
    remove_all(server)
    assert config.read_text() == "clusters: ["
    assert f'the context "edgekube" remains in {config}' in capsys.readouterr().err


def test_new_context_does_not_shadow_entries_in_later_kubeconfig_files(server, config, monkeypatch):
    fleet = config.with_name("fleet")
    fleet.write_text(WORK.replace("work", "edgekube"))
    monkeypatch.setenv("KUBECONFIG", f"{config}:{fleet}")
    context = user_kubeconfig.use_cluster(server)
    assert (context.name, context.previous_context) == ("edgekube-2", "edgekube")
    assert kubeconfig.load((config, fleet)).token == "admin-secret"
    assert kubeconfig.load((config, fleet), context="edgekube").token == "w"
    remove_all(server)
    assert kubeconfig.load((config, fleet)).token == "w"


def test_up_command_prints_instructions_and_continues_if_the_kubeconfig_cannot_be_changed(
    server, config, capsys
):
    config.write_text("clusters: [")
    assert not connect_kubectl(server.root.parent, automatically=True)
    assert "--into ~/edgekube.yaml" in capsys.readouterr().err
    config.unlink()
    assert connect_kubectl(server.root.parent, automatically=True)
