"""Tests `edgekube install` into a folder, its restart plan for a running machine, and bundle checksums."""

import contextlib
import json

import pytest

from edgekube.cli import main, session
from edgekube.install import bundle, fixed_settings, service_settings, settings, units
from edgekube.install.install import ObservedServices, fingerprint, outdated_units
from edgekube.install.local import installation
from edgekube.install.settings import Settings
from edgekube.install.systemd import UnitState
from edgekube.lib.errors import EdgekubeError


@pytest.fixture
def root(tmp_path):
    return tmp_path / "root"


@pytest.fixture
def install(root, capsys):
    def run(*args):
        assert main.run(["install", f"--root={root}", "-o", "json", *map(str, args)]) == 0
        return json.loads(capsys.readouterr().out)

    return run


def test_install_dry_run_matches_the_real_run_and_a_second_run_changes_nothing(install, root, tmp_path):
    (tmp_path / "token").write_text(f"edge1::{'0' * 64}::abcdef.verysecret012345\n")
    args = ("agent", "--server", "https://pi1:6443", "--token-file", tmp_path / "token", "--max-pods", 20)
    dry = install(*args, "--dry-run")
    assert not root.exists()
    assert "+max-pods: 20\n" in dry["diff"]
    assert "verysecret" not in str(dry)
    assert install(*args) == dry
    assert (root / "etc/edgekube/token").stat().st_mode & 0o777 == 0o600
    with (root / "etc/edgekube/config.yaml").open("a") as file:
        file.write("# a comment\n")
    assert not install(*args)["changed"]
    assert not install()["changed"]


def test_install_flags_extend_the_settings_and_a_config_file_replaces_them(install, root, tmp_path):
    install("both", "--max-pods=20", "--node-name=007")
    install("--bind=::1", "--bind=10.0.0.1", "--verbose")
    assert settings.load(root) == Settings(
        "both", {"max-pods": 20, "node-name": "007", "bind": ["::1", "10.0.0.1"], "verbose": True}
    )
    (tmp_path / "new").write_text("role: server\nport: 1")
    install("--config", tmp_path / "new")
    assert settings.load(root) == Settings("server", {"port": 1})
    assert {path.name for path in root.rglob("edgekube[.-]*")} == {
        "edgekube.slice",
        "edgekube-server.service",
    }


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("max-pod: 3", "did you mean max-pods"),
        ("port: 0", "port: '0' is not a port number"),
        ("verbose: 3", "true or false"),
        ("cluster-cidr: 10/8", "--cluster-cidr"),
        ("node-name: {a: b}", "setting node-name"),
        ("[1]", "key: value"),
        ("data-dir: /", "dedicated folder"),
        ('data-dir: "/a\\nExecStart=x"', "line breaks"),
        ("role: king", "role:"),
        ("listen-fd: 3", "unknown setting"),
        ("token-file: /nowhere", "No such file"),
        ("token: ''", "whole line"),
        ("token: abcdef.0123456789abcdef", "whole line"),
        ("server: https://pi1:6443", "needs --token-file"),
    ],
)
def test_install_rejects_invalid_settings_and_changes_nothing(install, root, tmp_path, text, message):
    (tmp_path / "new").write_text(text)
    with pytest.raises(EdgekubeError, match=message):
        install("both", "--config", tmp_path / "new")
    assert not root.exists()


@pytest.mark.parametrize(
    ("values", "restarted"),
    [
        ({}, ""),
        ({"verbose": False}, ""),
        ({"max-pods": 5}, "agent"),
        ({"cloud": ""}, "server"),
        ({"port": 7443}, "server agent"),
    ],
)
def test_install_restarts_only_the_services_affected_by_a_setting(values, restarted):
    old, new = (
        installation.desired(each, service_settings.checked_arguments(each, has_token=False))
        for each in (Settings("both"), Settings("both", values))
    )
    texts = units.render(old.settings, old.program)
    running = {
        units.unit_name(service): fingerprint(args, unit=texts[units.unit_name(service)], build=old.build)
        for service, args in old.arguments.items()
    }
    observed = ObservedServices(states=dict.fromkeys(texts, UnitState(active="active")), fingerprints=running)
    assert outdated_units(new, observed) == list(map(units.unit_name, restarted.split()))


def test_install_bundle_detects_missing_or_damaged_files_and_never_overwrites_other_folders(tmp_path):
    for name in "ab":
        (tmp_path / name).write_text(name)
    with pytest.raises(EdgekubeError, match="is not a bundle"):
        bundle.verify(tmp_path)
    with pytest.raises(EdgekubeError, match="do not belong to a bundle"):
        bundle.build(bundle.BundleContents(packages=()), tmp_path, say=print)
    bundle.seal(tmp_path)
    bundle.verify(tmp_path)
    (tmp_path / "a").unlink()
    (tmp_path / "b").write_text("c")
    with pytest.raises(EdgekubeError, match="a is missing; b is damaged"):
        bundle.verify(tmp_path)


def test_reinstalling_an_agent_as_both_server_and_agent_drops_the_old_server_url(install, root):
    install("agent", "--server=https://pi1:6443", "--max-pods=9", "--insecure-join")
    install("both")
    assert settings.load(root) == Settings("both", {"max-pods": 9, "insecure-join": True})


@pytest.fixture
def server_data(install, tmp_path):
    """Return the data folder of an installed server that has already run and is on another disk."""
    folder = tmp_path / "ssd/server"
    install("server", "--data-dir", folder.parent)
    folder.mkdir(parents=True)
    (folder / "cluster-name").write_text("edgekube\n")
    return folder


@pytest.mark.usefixtures("server_data")
@pytest.mark.parametrize(
    ("key", "value", "is_refused"),
    [
        ("data-dir", "/mnt/other", True),
        ("service-cidr", "10.43.0.0/16", True),
        ("cluster-cidr", "10.42.0.0/16", True),
        ("cluster-domain", "home", True),
        ("cluster", "home", True),
        ("cluster-cidr", "10.244.0.0/14,fd00::/48", True),
        ("service-cidr", ["10.96.0.0/16"], False),
        ("cluster-cidr", "10.244.0.0/16", True),
        ("cluster-cidr", "10.244.0.0/12", True),
        ("cluster-cidr", "10.244.0.0/14", False),
    ],
)
def test_manual_edits_of_immutable_cluster_settings_never_take_effect(root, key, value, is_refused):
    before = settings.load(root)
    edited = Settings("server", {**before.values, key: value, "verbose": True})
    settings.below(root, settings.CONFIG_FILE).write_bytes(edited.encode())
    assert settings.in_effect(root).values == {**before.values, "verbose": True}
    with pytest.raises(EdgekubeError, match=f"^{key}: ") if is_refused else contextlib.nullcontext():
        installation.check_change(settings.in_effect(root), edited)


def test_admin_commands_fail_on_an_agent_only_node_and_use_the_custom_data_directory_on_a_server(
    server_data, root, monkeypatch, capsys
):
    monkeypatch.setenv("HOME", str(root))
    for name in ("KUBECONFIG", "SUDO_UID", "SUDO_USER"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(fixed_settings, "FILE", settings.below(root, fixed_settings.FILE))
    monkeypatch.setattr(session, "BOARD", root / "board")
    session.BOARD.touch()
    for command in ("token add", "node list"):
        with pytest.raises(EdgekubeError, match="this machine is only a node"):
            main.run(command.split())
    (server_data / "admin.kubeconfig").write_text("the server's")
    assert session.kubeconfig_files("", {"HOME": str(root)}) == (server_data / "admin.kubeconfig",)
    assert main.run(["user", "kubeconfig"]) == 0
    assert capsys.readouterr().out == "the server's"


@pytest.mark.parametrize(
    ("flag", "advice"),
    [
        ("--kubelet-arg=max-pods=9", "--max-pods"),
        ("--disable-agent", "role server"),
    ],
)
def test_install_suggests_the_edgekube_equivalent_of_a_k3s_flag(install, flag, advice):
    with pytest.raises(EdgekubeError, match=f"of k3s; .*{advice}"):
        install("both", *flag.split())


def test_install_accepts_only_the_components_that_can_be_disabled(install):
    with pytest.raises(EdgekubeError, match="--disable: coredns cannot be disabled"):
        install("both", "--disable", "traefik,coredns")
    install("both", "--disable", "traefik,servicelb", "--disable=local-storage")
