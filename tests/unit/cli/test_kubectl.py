"""Tests that edgekube runs an installed kubectl, and otherwise explains how to install it."""

import pytest

from edgekube import __version__
from edgekube.cli.kubectl import program as kubectl
from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError
from tests.support.installed_kubectl import installed, script

__all__ = ["installed"]


def test_cli_delegates_help_and_plugins_to_kubectl(installed, tmp_path):
    assert installed("help apply")[0] == "apply --help"
    assert installed("top pods")[0] == installed("kubectl top pods")[0] == "top pods"
    assert installed("-n a kubectl config view")[0] == "-n a config view"
    with pytest.raises(UsageError, match="unknown command"):
        run(["view-secret"])
    script(tmp_path / "bin/kubectl-view_secret", "")
    assert installed("view-secret x")[0] == "view-secret x"


def test_version_command_also_prints_the_edgekube_version_unless_an_output_format_is_requested(
    installed, capsys
):
    installed("version -o json")
    assert capsys.readouterr().out == ""
    installed("version --client")
    assert capsys.readouterr().out == f"edgekube Version: {__version__}\n"


def test_kubectl_receives_the_kubeconfig_that_edgekube_would_use(installed, tmp_path, monkeypatch, capsys):
    installed("get pods")
    assert "Warning: no kubeconfig" in capsys.readouterr().err
    (tmp_path / ".kube").mkdir()
    for name in ("board", "server", ".kube/config"):
        (tmp_path / name).touch()
        assert installed("get pods")[1]["KUBECONFIG"] == str(tmp_path / name)
    monkeypatch.setenv("KUBECONFIG", f"{tmp_path}/board:/other")
    assert installed("get pods")[1]["KUBECONFIG"] == f"{tmp_path}/board:/other"
    assert capsys.readouterr().err == ""


def test_kubectl_in_the_working_directory_is_ignored(tmp_path, monkeypatch):
    program = script(tmp_path / "kubectl", "")
    monkeypatch.chdir(tmp_path)
    assert kubectl.find("get", {"PATH": ":."}) is None
    assert kubectl.find("get", {"PATH": str(tmp_path)}) == program


@pytest.mark.parametrize(
    "line",
    [
        "describe pods",
        "top nodes",
        "get pods -w",
        "get pods -o jsonpath={.items}",
        "logs deployment/web",
        "apply -f https://example.com/a.yaml",
        "apply -k .",
        "delete pod a --dry-run=server",
    ],
)
def test_cli_explains_how_to_install_kubectl_when_a_command_requires_it(line, monkeypatch):
    monkeypatch.setenv("PATH", "")
    with pytest.raises(UsageError, match="To install kubectl"):
        run(line.split())
