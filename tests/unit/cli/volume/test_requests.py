"""Runs the commands that replace the volumes of a pod. Only the REST client is replaced."""

from contextlib import nullcontext

import msgspec
import pytest

from edgekube.api.edge.backups import BACKUPS_PATH, Backup
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import Session
from edgekube.server.health.volume_plan import plan_summary
from tests.support.controllers.local_volumes import TIME, volume

BACKUPS = [
    Backup(
        id=f"{prefix}{moment}" * 32,
        time=TIME,
        volume=f"pvc-{name}",
        claim_namespace="shop",
        claim_name=name,
        moment=moment,
        siblings=(f"pvc-{other}",),
    )
    for prefix, name, other in (("a", "db", "log"), ("b", "log", "db"))
    for moment in "12"
]


class Server:
    """Serves the claims db and log of one pod. Each request is recorded, and succeeds at once."""

    def __init__(self):
        self.requests = []
        self.volumes = {}
        self.claims = []
        self.summaries = []
        for name in ("db", "log"):
            stored = self.volumes[f"pvc-{name}"] = msgspec.to_builtins(volume(claimName=name))
            stored["metadata"]["name"] = f"pvc-{name}"
            stored["status"]["users"] = [{"workload": "Pod/db", "claims": ["db", "log"]}]
            self.claims.append(
                {"metadata": {"namespace": "shop", "name": name}, "spec": {"volumeName": f"pvc-{name}"}}
            )

    def get(self, path, _query, **_options):
        if path == BACKUPS_PATH:
            return {"items": msgspec.to_builtins(BACKUPS)}
        name = path.rpartition("/")[2]
        lists = {
            "localvolumes": list(self.volumes.values()),
            "persistentvolumeclaims": self.claims,
            "volumesummaries": self.summaries,
        }
        return self.volumes.get(name) or {"items": lists[name]}

    def send(self, _method, path, body, **_options):
        name = path.rpartition("/")[2]
        request = body["spec"]["request"]
        self.volumes[name]["status"]["result"] = {"id": request.pop("id"), "state": "Succeeded"}
        self.requests.append((name, request))


@pytest.fixture
def server(monkeypatch):
    server = Server()
    monkeypatch.setenv("KUBECONFIG", "unused")
    monkeypatch.setattr(
        "edgekube.cli.session.open_session", lambda _options: nullcontext(Session(server, "shop"))
    )
    return server


def test_each_request_of_a_restore_names_the_other_volume(server):
    run(["backup", "restore", "--all-namespaces", "--yes"])
    assert {name: request["siblings"] for name, request in server.requests} == {
        "pvc-db": ({"volume": "pvc-log", "backup": "b2" * 32, "epoch": 20},),
        "pvc-log": ({"volume": "pvc-db", "backup": "a2" * 32, "epoch": 20},),
    }


def test_only_the_remedy_completes_a_restore_without_a_warning(server, capsys):
    log = server.volumes["pvc-log"]
    log["status"]["nodes"][0]["missedBackup"] = "b1" * 32
    (problem,) = plan_summary(msgspec.convert(log, LocalVolume), {"a": True}, now=0).problems
    run([*problem.command.split()[1:], "--yes"])
    assert server.requests == [("pvc-log", {"action": "Restore", "backup": "b1" * 32})]
    assert "shares a pod" not in capsys.readouterr().err
    run(["backup", "restore", "log", "--yes"])
    assert "shop/log shares a pod with db" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["import db .", "start-empty db"])
@pytest.mark.parametrize(
    ("claims", "ending"), [(["db", "log"], "its other claims: log"), (["db"], "(copies|empty)")]
)
def test_prompt_names_the_claims_that_keep_their_data(server, command, claims, ending):
    server.volumes["pvc-db"]["status"]["users"][0]["claims"] = claims
    with pytest.raises(UsageError, match=rf"{ending}\. Add --yes"):
        run(["volume", *command.split()])
    assert not server.requests


@pytest.mark.parametrize(
    ("copies", "ending"), [([], "complete copy: log. .* in that case"), ([{"node": "b"}], "in each volume")]
)
def test_use_standby_warns_of_a_claim_that_cannot_follow(server, copies, ending):
    server.summaries += [
        {
            "metadata": {"name": name},
            "volume": f"pvc-{name}",
            "node": "a",
            "status": "Offline",
            "copies": held,
        }
        for name, held in (("db", []), ("log", copies))
    ]
    with pytest.raises(UsageError, match=rf"{ending}\. Add --yes"):
        run(["volume", "use-standby", "db"])
