"""Tests how commands identify a cluster by name and data directory, and how its options are saved."""

from dataclasses import replace

import pytest

from edgekube.cli.commands import BY_NAME, build_parser
from edgekube.cli.machine import down
from edgekube.cli.machine.cluster_flags import up_options
from edgekube.cli.parsing import UsageError
from edgekube.config import cluster_name, saved_options
from edgekube.config.cluster_name import ClusterNameError
from edgekube.config.options import UpOptions
from edgekube.config.paths import DEFAULT, ServerPaths
from edgekube.install.local.up import up
from edgekube.lib.errors import EdgekubeError


def options(command, *args):
    return build_parser(BY_NAME[command]).parse(list(map(str, args)))


def test_cluster_name_cannot_change_for_an_existing_data_directory(tmp_path):
    paths = ServerPaths(tmp_path / "server")
    cluster_name.claim_name("home", paths)
    cluster_name.claim_name("home", paths)
    with pytest.raises(ClusterNameError, match=r"belongs to the cluster 'home'.*--name home"):
        cluster_name.claim_name("new", paths)
    with pytest.raises(ClusterNameError):
        up(UpOptions(data_dir=tmp_path, run_dir=tmp_path, name="new"), print)
    assert up_options(options("up", "--data-dir", tmp_path)).name == "home"


def test_each_data_directory_gets_a_distinct_default_cluster_name(tmp_path):
    names = {
        cluster_name.default_name(path)
        for path in (DEFAULT, tmp_path / "a" / "data", tmp_path / "b" / "data")
    }
    assert len(names) == 3
    assert cluster_name.default_name(DEFAULT) == "edgekube"


def test_up_and_down_commands_reuse_the_options_of_the_last_start(tmp_path):
    saved = UpOptions(
        data_dir=tmp_path,
        run_dir=tmp_path / "run",
        name="x",
        port=7443,
        node_name="pi",
        sandbox=False,
        families="IPv6",
    )
    saved_options.save_options(saved)
    for command in ("down", "up"):
        found = up_options(options(command, "--data-dir", tmp_path, "--name", "x"))
        assert found == saved
    assert up_options(options("up", "--data-dir", tmp_path, "--port", "1")).port == 1


def test_down_command_rejects_an_api_server_port_that_the_cluster_was_not_started_with(tmp_path, monkeypatch):
    """`edgekube down` accepts --port because it shares the flags that select a cluster with `edgekube up`."""
    monkeypatch.setattr("os.geteuid", lambda: 0)
    saved_options.save_options(UpOptions(data_dir=tmp_path, port=7443))
    with pytest.raises(UsageError, match="has port 7443, not 6543"):
        down.run(options("down", "--data-dir", tmp_path, "--port", "6543"))


@pytest.mark.parametrize(
    "args", [("--ip-families", "IPv4,IPv6"), ("--node-name", "b"), ("--network", "vxlan")]
)
@pytest.mark.parametrize("has_only_copy", [False, True])
def test_up_command_rejects_changes_to_options_fixed_at_cluster_creation(
    tmp_path, monkeypatch, args, has_only_copy
):
    monkeypatch.setattr("edgekube.install.local.up.start_supervisor", pytest.fail)
    cluster_name.claim_name("x", ServerPaths(tmp_path / "server"))
    saved_options.save_options(UpOptions(data_dir=tmp_path, run_dir=tmp_path))
    if has_only_copy:
        (tmp_path / saved_options.FILE).unlink()
    desired = up_options(options("up", "--data-dir", tmp_path, *args))
    with pytest.raises(EdgekubeError, match=f"^{' '.join(args)}: the cluster was created with the value"):
        up(desired, print)


@pytest.mark.parametrize(
    ("change", "flag"),
    [
        ({"port": 7000}, "--port=7000"),
        ({"sandbox": False}, "--no-sandbox"),
        ({"run_dir": DEFAULT}, f"--run-dir={DEFAULT}"),
        ({"offline": False}, "--no-offline"),
        ({"publish_address": "127.0.0.2"}, "--publish-address=127.0.0.2"),
    ],
)
def test_up_command_rejects_option_changes_while_the_cluster_is_running(tmp_path, change, flag):
    first = UpOptions(data_dir=tmp_path, run_dir=tmp_path)
    saved_options.save_options(first)
    desired = replace(first, **change)
    saved = saved_options.load_options(tmp_path)
    with pytest.raises(
        EdgekubeError, match=f"^{flag}: .*Run `sudo edgekube down --data-dir {tmp_path}` first"
    ):
        saved_options.check_options(desired, saved, is_running=True)
    saved_options.check_options(desired, saved, is_running=False)
    saved_options.save_options(desired)
    saved = saved_options.load_options(tmp_path)
    saved_options.check_options(desired, saved, is_running=True)
    with pytest.raises(EdgekubeError, match="edgekube config set"):
        saved_options.check_options(replace(desired, settings={"max-pods": 3}), saved, is_running=True)
