"""Which cluster a command means: names, directories and what a cluster remembers."""

from dataclasses import replace

import pytest

from edgekube.cli.commands import BY_NAME, parser_of
from edgekube.cli.machine import down
from edgekube.cli.machine.cluster_flags import up_options
from edgekube.cli.parsing import UsageError
from edgekube.config import cluster_name, saved_options
from edgekube.config.cluster_name import ClusterNameError
from edgekube.config.options import UpOptions
from edgekube.config.paths import DEFAULT, ServerPaths
from edgekube.lib.errors import EdgekubeError
from edgekube.machine import sandbox
from edgekube.machine.up import up


def options(verb, *words):
    return parser_of(BY_NAME[verb]).parse(list(map(str, words)))


def test_a_cluster_keeps_its_name(tmp_path):
    paths = ServerPaths(tmp_path / "server")
    cluster_name.claim_name("home", paths)
    cluster_name.claim_name("home", paths)
    with pytest.raises(ClusterNameError, match=r"belongs to the cluster 'home'.*--name home"):
        cluster_name.claim_name("new", paths)
    with pytest.raises(ClusterNameError):
        up(UpOptions(data_dir=tmp_path, run_dir=tmp_path, name="new"), print)
    assert up_options(options("up", "--data-dir", tmp_path)).name == "home"


def test_each_directory_has_a_name_of_its_own(tmp_path):
    names = {
        cluster_name.default_name(path)
        for path in (DEFAULT, tmp_path / "a" / "data", tmp_path / "b" / "data")
    }
    assert len(names) == 3
    assert cluster_name.default_name(DEFAULT) == "edgekube"


def test_down_and_up_remember_the_options_of_the_last_start(tmp_path):
    told = UpOptions(
        data_dir=tmp_path,
        run_dir=tmp_path / "run",
        name="x",
        port=7443,
        node_name="pi",
        sandbox=False,
        families="IPv6",
    )
    saved_options.save_options(told)
    for verb in ("down", "up"):
        found = up_options(options(verb, "--data-dir", tmp_path, "--name", "x"))
        assert found == told
    assert up_options(options("up", "--data-dir", tmp_path, "--port", "1")).port == 1


def test_another_clusters_port_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 0)
    saved_options.save_options(UpOptions(data_dir=tmp_path, port=7443))
    with pytest.raises(UsageError, match="has port 7443, not 6543"):
        down.run(options("down", "--data-dir", tmp_path, "--port", "6543"))


@pytest.mark.parametrize(
    "words", [("--ip-families", "IPv4,IPv6"), ("--node-name", "b"), ("--network", "vxlan")]
)
def test_up_refuses_what_was_fixed_when_the_cluster_was_made(tmp_path, words):
    cluster_name.claim_name("x", ServerPaths(tmp_path / "server"))
    saved_options.save_options(UpOptions(data_dir=tmp_path, run_dir=tmp_path))
    wanted = up_options(options("up", "--data-dir", tmp_path, *words))
    with pytest.raises(EdgekubeError, match=f"^{' '.join(words)}: fixed when the cluster was made"):
        up(wanted, print)


def test_up_takes_no_cluster_of_another_directory_for_its_own(tmp_path):
    logs = tmp_path / "a" / "logs"
    sandbox.start(sandbox.Machine(name="x", run_dir=tmp_path, log_dir=logs, children=(), isolated=False))
    try:
        with pytest.raises(
            EdgekubeError, match=f"a cluster x runs already, with {tmp_path / 'a'}; choose another --name"
        ):
            up(UpOptions(data_dir=tmp_path / "b", run_dir=tmp_path, name="x", patience=1), print)
    finally:
        sandbox.stop(tmp_path, "x")


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"port": 7000}, "--port=7000"),
        ({"ingress": False}, "--no-ingress"),
        ({"sandbox": False}, "--no-sandbox"),
        ({"run_dir": DEFAULT}, f"--run-dir={DEFAULT}"),
        ({"offline": False}, "--no-offline"),
        ({"publish_address": "127.0.0.2"}, "--publish-address=127.0.0.2"),
        ({"agent_flags": ("--max-pods=3",)}, "--agent-flag=--max-pods=3"),
    ],
)
def test_up_refuses_what_a_running_cluster_would_not_get(tmp_path, change, said):
    first = UpOptions(data_dir=tmp_path, run_dir=tmp_path)
    saved_options.save_options(first)
    wanted = replace(first, **change)
    saved = saved_options.load_options(tmp_path)
    with pytest.raises(
        EdgekubeError, match=f"^{said}: .*run `sudo edgekube down --data-dir {tmp_path}` first"
    ):
        saved_options.check_options(wanted, saved, is_running=True)
    saved_options.check_options(wanted, saved, is_running=False)
    saved_options.save_options(wanted)
    saved = saved_options.load_options(tmp_path)
    saved_options.check_options(wanted, saved, is_running=True)
    saved_options.check_options(replace(wanted, ingress=True, agent_flags=()), saved, is_running=True)
