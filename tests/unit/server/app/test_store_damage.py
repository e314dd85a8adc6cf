"""Tests that a server with a damaged store refuses to start, or starts and reports quarantined objects."""

import sqlite3
from contextlib import asynccontextmanager, closing

import pytest

from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.errors import Quarantined
from edgekube.api.kinds.core_v1 import NODES, SECRETS
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.problems import ProblemError, Problems
from edgekube.server.app import main
from edgekube.server.app.control_plane import ControlPlane
from edgekube.server.security import credentials
from tests.support.ports import free_port
from tests.support.tasks import running
from tests.support.waiting import until


@pytest.fixture
def options(tmp_path):
    """Return the options of a server on the loopback address that starts no MQTT broker."""
    return ServerOptions(
        data_dir=tmp_path / "server",
        advertise="127.0.0.1",
        bind=("127.0.0.1",),
        dashboard_port=free_port(),
        port=free_port(),
        broker=f"mqtts://127.0.0.1:{free_port()}",
    )


@pytest.fixture
def paths(options):
    return ServerPaths(options.data_dir)


@pytest.fixture
def server(options, monkeypatch):
    """Return a context manager that runs the server, and yields its control plane and its problems."""
    planes = []
    prepare = ControlPlane.prepare

    async def record(plane, *args):
        await prepare(plane, *args)
        planes.append(plane)

    monkeypatch.setattr(ControlPlane, "prepare", record)

    @asynccontextmanager
    async def run():
        problems = Problems()
        async with running(main.serve(options, problems)) as (task,):
            await until(lambda: planes or task.done(), seconds=30)
            yield planes.pop() if planes else task.result(), problems
            assert not task.done()

    return run


def damage_values(paths, pattern):
    with closing(sqlite3.connect(paths.store, isolation_level=None)) as connection:
        connection.execute("UPDATE kv SET value = value || 'x' WHERE key LIKE ?", (pattern,))


def reasons(problems):
    return {problem.reason for problem in problems.current}


async def test_server_completes_its_first_start_but_never_starts_empty_later(options, paths, server):
    credentials.prepare(options, paths)  # A power cut interrupted the first start after this step.
    async with server():
        pass
    for file in paths.root.glob("state.db*"):
        file.unlink()
    for _ in range(2):
        with pytest.raises(ProblemError, match=r"state\.db is missing") as refusal:
            await main.serve(options, Problems())
        assert refusal.value.problem.reason == "StoreDamaged"
        assert "backup restore" in refusal.value.problem.command


async def test_server_reports_quarantined_objects_until_they_are_deleted(paths, server):
    async with server() as (plane, _):
        meta = meta_v1.ObjectMeta(namespace="default", name="x")
        await plane.manager.create(SECRETS, core_v1.Secret(metadata=meta))
        meta = meta_v1.ObjectMeta(name="x", annotations={KEY_ANNOTATION: "ab" * 32})
        await plane.manager.create(NODES, core_v1.Node(metadata=meta))
        await until(lambda: plane.broker.boards)
    damage_values(paths, "%/x")
    async with server() as (plane, problems):
        (problem,) = (each for each in problems.current if each.reason == "ObjectQuarantined")
        assert "nodes x (its checksum does not match), secrets default/x" in problem.message
        assert "backup restore" in problem.command
        with pytest.raises(Quarantined):
            await plane.manager.get(SECRETS, Key("default", "x"))
        assert list(plane.broker.boards.values()) == ["x"]
        await plane.manager.delete(SECRETS, Key("default", "x"))
        await plane.informers.of(NODES).synced.wait()
        await plane.manager.delete(NODES, Key("", "x"))
        await until(lambda: not plane.broker.boards and "ObjectQuarantined" not in reasons(problems))


async def test_server_starts_even_if_every_object_is_damaged(paths, server):
    async with server():
        pass
    damage_values(paths, "%")
    async with server() as (plane, problems):
        await until(lambda: all(informer.synced.is_set() for informer in plane.informers))
        assert "ObjectQuarantined" in reasons(problems)
