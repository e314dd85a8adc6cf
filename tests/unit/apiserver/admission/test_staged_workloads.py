"""Tests the warnings about a workload that loses its policy or its stamp."""

import json

from tests.support.tables import cases

PATH = "/apis/apps/v1/namespaces/default/daemonsets"
SHARED = {"Secret/login": "1"}
PER_SITE = {"Secret/login/site/north": "1"}


def workload(policy, contents):
    meta = {"labels": {"app": "app"}, "annotations": {"edgekube.io/contents": json.dumps(contents)}}
    template = {"metadata": meta, "spec": {"containers": [{"name": "main", "image": "app"}]}}
    return {
        "metadata": {"name": "app", "annotations": {"edgekube.io/rollout-policy": policy} if policy else {}},
        "spec": {"selector": {"matchLabels": {"app": "app"}}, "template": template},
    }


@cases(
    "contents, new, expected",
    {
        "other policy": (PER_SITE, workload("fast", PER_SITE), []),
        "no policy": (SHARED, workload("", SHARED), ["without waves"]),
        "no policy for overrides": (PER_SITE, workload("", PER_SITE), ["without waves", "shared values"]),
        "no stamp": (SHARED, workload("careful", {}), ["the newest"]),
    },
)
async def test_update_warns_about_what_it_discards(api, contents, new, expected):
    await api.post(PATH, workload("careful", contents))
    response = await api.send("PUT", f"{PATH}/app", new)
    assert response.code == 200
    warnings = [value for name, value in response.headers if name.lower() == "warning"]
    assert all(text in warning for text, warning in zip(expected, warnings, strict=True))
