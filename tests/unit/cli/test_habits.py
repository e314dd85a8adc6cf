"""Tests that a command from kubectl or k3s names its equivalent, with the user's arguments."""

import pytest

from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError


@pytest.mark.parametrize(
    ("habit", "equivalent"),
    [
        ("certificate rotate", "admin certificate rotate"),
        ("certificate approve joe", "kubectl certificate approve joe"),
        ("config use-context shed", "kubectl config use-context shed"),
        ("ctr images import app.tar", "image push app.tar"),
        ("describe pod web", "get pod web --output yaml"),
        ("etcd-snapshot ls", "backup ls"),
        ("join --server https://pi:6443", "install agent --server https://pi:6443"),
        ("kubeconfig --merge", "user kubeconfig --merge"),
        ("nodes drain pi1 --force", "drain pi1 --force"),
        ("rollout restart deploy -l a=b", "kubectl rollout restart deploy -l a=b"),
        ("token generate", "token add"),
        ("top nodes", "node list"),
    ],
)
def test_habit_names_its_equivalent(habit, equivalent, monkeypatch):
    monkeypatch.setenv("PATH", "")
    with pytest.raises(UsageError, match=f"instead: (sudo )?edgekube {equivalent}\n"):
        run(habit.split())


def test_habit_that_starts_with_a_linux_command_is_explained_on_a_laptop(monkeypatch):
    monkeypatch.setattr("edgekube.cli.commands.is_supported", lambda command: command.name != "config")
    with pytest.raises(UsageError, match="instead: edgekube kubectl config view"):
        run(["config", "view"])


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("logs Deployment shop/web -f", "logs deployment/web --namespace=shop -f"),
        ("kubectl describe pod/shop/web", "describe pod/web --namespace=shop"),
        ("get pod/a pod/b", "get pod/a pod/b"),
        ("get -f shop/web", "get -f shop/web"),
        ("cp file shop/web", "cp file shop/web"),
    ],
)
def test_kubectl_receives_a_printed_name_in_its_own_form(monkeypatch, words, expected):
    monkeypatch.setattr("edgekube.cli.kubectl.program.find", lambda *_: "kubectl")
    monkeypatch.setattr("edgekube.cli.kubectl.program.run", lambda _path, passed, **_: " ".join(passed))
    assert run(words.split()) == expected
