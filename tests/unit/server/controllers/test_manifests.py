"""Tests the controller that applies the files in a server's manifest directory."""

import itertools
import os
import time

from edgekube.api.kinds import core_v1 as core
from edgekube.client.control.events import EventBroadcaster
from edgekube.lib.problems import Problems
from edgekube.server.controllers.manifests import ManifestDeployer

NAMESPACE_MANIFEST = "---\n{apiVersion: v1, kind: Namespace, metadata: {name: home}}\n"


def settings(**values):
    line = (
        "---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {}, namespace: home}}, data: {{v: {}}}}}\n"
    )
    return "".join(line.format(*each) for each in values.items())


async def test_manifest_directory_is_applied_and_objects_removed_from_a_file_are_pruned(
    api_server, api_client, tmp_path
):
    problems = Problems()
    deployer = ManifestDeployer(
        tmp_path,
        api_client,
        scheme=api_server.scheme,
        events=EventBroadcaster(api_client, time.time),
        problems=problems,
    )
    clock = itertools.count(step=1000)

    async def after(polls=2, **files):
        for name, text in files.items():
            (tmp_path / f"{name}.yaml").write_text(text)
        for _ in range(polls):
            await deployer.poll(next(clock))
        found = (await api_client.list(core.CONFIG_MAPS, namespace="home")).items
        return {each.metadata.name: each.data["v"] for each in found}

    (tmp_path / "off.yaml.skip").touch()
    first = {"a": "one", "b": "one", "c": "one"}
    assert await after(app=settings(**first) + NAMESPACE_MANIFEST, off=settings(d="one")) == first
    assert await after(1, app=settings(a="half")) == first
    assert await after(app="{broken") == first
    assert not problems.current
    await after(4)
    assert [(each.reason, each.subject.name) for each in problems.current] == [
        ("ManifestNotApplied", "app.yaml")
    ]
    assert await after(app=NAMESPACE_MANIFEST + settings(a="two"), moved=settings(b="two")) == {
        "a": "two",
        "b": "two",
    }
    (tmp_path / "moved.yaml").unlink()
    chart = "{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: x}}"
    assert await after(6, app="", chart=chart) == {"a": "two", "b": "two"}
    (problem,) = problems.current
    assert "install the chart with helm" in problem.message
    (tmp_path / "chart.yaml.skip").touch()
    await after(1)
    assert not problems.current


async def test_manifest_that_changed_without_being_written_is_reported_and_not_applied(
    api_server, api_client, tmp_path
):
    async def after_restart():
        problems = Problems()
        events = EventBroadcaster(api_client, time.time)
        await ManifestDeployer(
            tmp_path, api_client, scheme=api_server.scheme, events=events, problems=problems
        ).poll(0)
        (found,) = (await api_client.list(core.CONFIG_MAPS, namespace="home")).items
        return found.data["v"], [each.reason for each in problems.current]

    file = tmp_path / "app.yaml"
    file.write_text(NAMESPACE_MANIFEST + settings(a="one"))
    os.utime(file, (1, 1))
    assert await after_restart() == ("one", [])
    file.write_text(NAMESPACE_MANIFEST + settings(a="ond"))
    os.utime(file, (1, 1))
    assert await after_restart() == ("one", ["ManifestDamaged"])
    file.touch()
    assert await after_restart() == ("ond", [])
