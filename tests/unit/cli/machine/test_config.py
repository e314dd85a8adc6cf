"""Tests `edgekube config` on a mounted system and on a stopped cluster of `edgekube up`."""

import json

import pytest

from edgekube.cli import main
from edgekube.cli.machine.cluster_flags import local_installation
from edgekube.config import saved_options
from edgekube.config.options import UpOptions
from edgekube.install import settings
from edgekube.install.local import up
from edgekube.install.settings import Settings
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import remove_mirrored
from edgekube.lib.filesystem.files import write_atomic


@pytest.fixture
def config(tmp_path, monkeypatch, capsys):
    """Return a function that runs `edgekube config` for a cluster of `edgekube up`."""
    monkeypatch.setattr("os.geteuid", lambda: 0)
    saved_options.save_options(UpOptions(data_dir=tmp_path, run_dir=tmp_path))

    def run(line):
        assert main.run(["config", *line.split(), f"--data-dir={tmp_path}", "-o", "json"]) == 0
        return json.loads(capsys.readouterr().out)

    return run


def test_settings_reach_only_the_service_that_uses_them(config, tmp_path):
    assert config("set max-pods=20 tls-san=a tls-san=b verbose=true")["changed"]
    assert not config("set max-pods 20")["changed"]
    config("unset verbose")
    config("unset max-pods --dry-run")
    assert [each["value"] for each in config("get max-pods verbose port")["items"]] == [20, None, 6443]
    commands = dict(up.machine_of(local_installation(str(tmp_path))[0], 3).children)
    flags = {"--max-pods=20", "--tls-san=a", "--tls-san=b", "--verbose"}
    assert flags.intersection(commands["agent"]) == {"--max-pods=20"}
    assert flags.intersection(commands["server"]) == {"--tls-san=a", "--tls-san=b"}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("set max-pod=3", "did you mean max-pods"),
        ("unset max-pod", "did you mean max-pods"),
        ("get max-pod", "did you mean max-pods"),
        ("set max-pods", "max-pods=NUMBER"),
        ("set verbose=true max-pods=many", "max-pods: "),
        ("set verbose=maybe", "true or false"),
        ("set cluster-domain=home", "cluster-domain cannot be changed"),
        ("unset current-context", "edgekube kubectl config"),
    ],
)
def test_invalid_change_is_refused_before_anything_is_saved(config, tmp_path, line, message):
    with pytest.raises(EdgekubeError, match=message):
        config(line)
    assert saved_options.load_options(tmp_path).settings == {}


def test_installed_settings_lose_unknown_keys_and_aliases(config, tmp_path):
    values = {"insecure-join": True, "typo": 1, "node-label": "a=b"}
    write_atomic(settings.below(tmp_path, settings.CONFIG_FILE), Settings("agent", values).encode())
    config(f"unset typo --root={tmp_path}")
    config(f"set node-labels=c=d --root={tmp_path}")
    assert settings.load(tmp_path).values == {"insecure-join": True, "node-labels": ["c=d"]}
    with pytest.raises(EdgekubeError, match="Run this command on a server"):
        config(f"set tls-san=a --root={tmp_path}")


def test_passwords_appear_neither_in_values_nor_in_differences(config, tmp_path):
    url = "etcd://me:hunter2@db"
    config(f"set store={url}")
    assert config("get store")["items"][0]["value"] == "etcd://REDACTED@db"
    write_atomic(settings.below(tmp_path, settings.CONFIG_FILE), Settings("server", {"store": url}).encode())
    assert "hunter2" not in str(config(f"unset store --root={tmp_path}"))


def test_machine_without_a_cluster_names_where_to_run_the_command(config, tmp_path):
    remove_mirrored(tmp_path / saved_options.FILE)
    with pytest.raises(EdgekubeError, match="on the node or the server"):
        config("get")


def test_replacing_a_list_warns_about_the_values_that_it_loses(config, tmp_path, capsys):
    def warning_of(line):
        assert main.run(["config", *line.split(), f"--data-dir={tmp_path}"]) == 0
        return capsys.readouterr().err

    config("set tls-san=a max-pods=20")
    assert "loses" not in warning_of("set tls-san=a tls-san=b max-pods=30")
    assert "tls-san loses a." in warning_of("set tls-san=b tls-san=c")
    assert "loses" not in warning_of("unset tls-san")

    assert "replaces its default: 22" in warning_of("set ssh-ports=2222")
    assert not warning_of("set ssh-ports=none kube-reserved=cpu=100m")
    assert not warning_of("set system-reserved=memory=64Mi,pid=500 node-labels=a=1")
    assert not warning_of("set node-labels=a=5")
    assert "system-reserved loses pid." in warning_of("set system-reserved=memory=80Mi")
