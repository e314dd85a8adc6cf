"""The crash scenarios in which pods have volumes."""

import msgspec

from edgekube.api.types import core_v1
from tests.support.kubelet.crash_scenarios import run_until_stable

WITH_VOLUMES = {
    "volumes": [
        {"name": "scratch", "emptyDir": {}},
        {"name": "config", "configMap": {"name": "settings"}},
        {"name": "secret", "secret": {"secretName": "login"}},
        {
            "name": "token",
            "projected": {
                "sources": [
                    {"serviceAccountToken": {"path": "token"}},
                    {"downwardAPI": {"items": [{"path": "l", "fieldRef": {"fieldPath": "metadata.labels"}}]}},
                ]
            },
        },
    ],
    "containers": [
        {
            "name": "one",
            "volumeMounts": [
                {"name": n, "mountPath": f"/{n}"} for n in ("scratch", "config", "secret", "token")
            ],
        }
    ],
}


async def filled(run):
    await run_until_stable(run, WITH_VOLUMES, ["one-0"])
    folder = run.harness.folder / "pods/default_web_uid-web/.volumes"
    found = {p: (folder / p).read_text() for p in ("config/a", "secret/pw", "token/token")}
    assert (found["config/a"], found["secret/pw"]) == ("1", "hush")
    assert found["token/token"].startswith("token-")
    tree = {
        "metadata": {"name": "settings", "namespace": "default", "resourceVersion": "99"},
        "data": {"a": "2", "b": "3"},
    }
    run.harness.cache.config_maps.set(msgspec.convert(tree, core_v1.ConfigMap))
    await run.until(lambda: (folder / "config/a").read_text() == "2")
    await run.sleep(3)
    assert (folder / "config/b").read_text() == "3"
    data_dirs = [path.name for path in (folder / "config").iterdir() if path.name.startswith("..20")]
    assert len(data_dirs) == 1, "partially written data directories must be removed"
