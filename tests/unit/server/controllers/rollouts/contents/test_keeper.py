"""Tests which configuration the containers of a simulated cluster really get under a RolloutPolicy."""

import asyncio
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION, pin_patch
from edgekube.api.kinds.core_v1 import CONFIG_MAPS, NODES, PODS, RESOURCE_QUOTAS, SECRETS
from edgekube.api.resource import Key, key_of
from edgekube.client.typed import STRATEGIC_MERGE_PATCH
from tests.support.rollouts import APP, GOOD, KINDS, OLD, Fleet, until
from tests.support.simulated_cluster import end, template
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime
SETTINGS = Key("default", "settings")
LOGIN = Key("default", "login")


def kinds(*fast):
    marked = [pytest.param(kind, marks=() if kind in fast else pytest.mark.extended) for kind in KINDS]
    return pytest.mark.parametrize("kind", marked)


def pod_template(settings="settings"):
    """Return the template of an app that crashes if its setting RUN is `exit`."""
    volumes = [{"name": "files", "configMap": {"name": settings}}]
    pod = template("app", image=OLD, tolerations=[{"operator": "Exists"}], volumes=volumes)
    sources = [{"configMapRef": {"name": settings}}, {"secretRef": {"name": "login"}}]
    pod["spec"]["initContainers"] = [{"name": "init", "image": OLD, "command": ["true"], "envFrom": sources}]
    pod["spec"]["containers"][0] |= {
        "command": ["sh", "-c", "trap 'exit 0' TERM; $RUN 1; sleep infinity"],
        "envFrom": [*sources, {"configMapRef": {"name": "extra", "optional": True}}],
        "volumeMounts": [{"name": "files", "mountPath": "/files"}],
        "ports": [{"containerPort": 80, "hostPort": 8080}],
    }
    return pod


class Shops(Fleet):
    async def edit(self, key=SETTINGS, **data):
        await self.cluster.client.patch(CONFIG_MAPS, key, {"data": data})

    async def patch(self, **fields):
        await self.cluster.client.patch(self.resource, APP, fields)

    async def set_policy(self, name):
        await self.patch(metadata={"annotations": {POLICY_ANNOTATION: name}})

    async def move(self, node, site):
        labels = {"topology.kubernetes.io/zone": site}
        await self.cluster.client.patch(NODES, Key("", node), {"metadata": {"labels": labels}})

    async def override(self, base, scope, target, **data):
        annotations = {"edgekube.io/overrides": base, f"edgekube.io/for-{scope}": target}
        resource, field = (SECRETS, "stringData") if base == "login" else (CONFIG_MAPS, "data")
        await self.cluster.create(
            resource, f"{base}-{target}", metadata={"annotations": annotations}, **{field: data}
        )

    def specs(self):
        boards = sorted(self.cluster.boards, key=lambda board: board.name)
        found = (board.machine.containers[each].spec for board in boards for each in board.running("app"))
        return [spec for spec in found if "_main_" in spec.name]

    def values(self, name="COLOR"):
        return [spec.env.get(name) for spec in self.specs()]

    def files(self):
        mounts = (mount for spec in self.specs() for mount in spec.mounts)
        return [
            Path(each.source, "COLOR").read_text() for each in mounts if str(each.source).endswith("files")
        ]

    async def run(self, *values, name="COLOR"):
        try:
            await until(lambda: self.values(name) == list(values), 200)
        except TimeoutError as error:
            raise AssertionError(f"{self.values(name)}: {self.rollout and self.status}") from error

    async def reboot_offline(self):
        for board in self.boards.values():
            board.cut_off()
            await board.reboot()

    def copies(self, resource=CONFIG_MAPS):
        return [each for each in self.cluster.informers.of(resource) if each.metadata.owner_references]


async def start(cluster, kind="DaemonSet", *, boards=2, soak=20, **options):
    shops = Shops(cluster, kind)
    await shops.add_boards(boards)
    await shops.create_policy(soakSeconds=soak, readyTimeoutSeconds=20)
    helm = {"labels": {"app.kubernetes.io/managed-by": "Helm"}}
    await cluster.create(CONFIG_MAPS, "settings", metadata=helm, data={"RUN": "true", "COLOR": "red"})
    await cluster.create(SECRETS, "login", stringData={"PASSWORD": "first"})
    await shops.deploy(template=pod_template(), **options)
    return shops


@kinds("DaemonSet", "StatefulSet")
async def test_node_undoes_a_bad_config_map_alone_and_no_other_node_gets_it(cluster, kind):
    shops = await start(cluster, kind)
    canary = shops.boards["pi000"]
    await shops.edit(RUN="exit", COLOR="black")
    await until(lambda: any(each.exit_code == 1 for each in canary.containers()), 60)
    canary.cut_off()
    await shops.run("red", "red")
    canary.reconnect()
    await shops.reach("RolledBack")
    await shops.reboot_offline()
    await shops.run("red", "red")
    assert shops.files() == ["red", "red"]


@kinds("Deployment")
async def test_good_config_map_goes_through_the_waves_and_an_undo_lasts(cluster, kind):
    shops = await start(cluster, kind)
    first = msgspec.to_builtins(shops.workload.spec.template)
    await shops.edit(COLOR="blue")
    await shops.run("blue", "red")
    assert shops.files() == ["blue", "red"]
    inits = [
        each.spec for each in shops.boards["pi000"].machine.containers.values() if "_init_" in each.spec.name
    ]
    assert inits[-1].env["COLOR"] == "blue"
    await shops.reach("Complete")
    undo = {"spec": {"template": {**first, "$patch": "replace"}}}
    await cluster.client.patch(shops.resource, APP, undo, kind=STRATEGIC_MERGE_PATCH)
    await shops.run("red", "red")
    assert "ConfigMap settings was undone" in shops.status.config_drift
    await shops.update(image=GOOD)
    await shops.run("blue", "blue")


@kinds("Deployment")
async def test_release_that_renames_its_config_map_is_one_revision_and_spares_later_waves(cluster, kind):
    shops = await start(cluster, kind, soak=600)
    await shops.patch(spec={"template": pod_template("renamed")})
    await asyncio.sleep(1)
    await cluster.create(CONFIG_MAPS, "renamed", data={"RUN": "true", "COLOR": "blue"})
    await cluster.client.delete(CONFIG_MAPS, SETTINGS)
    await asyncio.sleep(1)
    await cluster.client.patch(SECRETS, LOGIN, {"stringData": {"PASSWORD": "second"}})
    await shops.run("blue", "red")
    await asyncio.sleep(20)
    await shops.reboot_offline()
    await shops.run("second", "first", name="PASSWORD")
    assert len(shops.status.revisions) == 2


@kinds("StatefulSet")
async def test_no_pod_stops_for_a_missing_config_map_or_a_full_quota(cluster, kind):
    shops = await start(cluster, kind, boards=1)
    before = shops.containers()
    await shops.patch(spec={"template": pod_template("later")})
    await asyncio.sleep(20)
    assert "ConfigMap later does not exist" in (await cluster.events("UpdateRejected"))[0].message
    await cluster.create(RESOURCE_QUOTAS, "few", spec={"hard": {"configmaps": "4"}})
    await asyncio.sleep(5)
    await cluster.create(CONFIG_MAPS, "later", data={"RUN": "true", "COLOR": "blue"})
    await asyncio.sleep(20)
    assert any("exceeded quota" in each.message for each in await cluster.events("UpdateRejected"))
    assert shops.containers() == before
    assert shops.workload.status.observed_generation < shops.workload.metadata.generation
    await cluster.client.delete(RESOURCE_QUOTAS, Key("default", "few"))
    await shops.run("blue")


@kinds("Deployment")
async def test_policy_is_added_without_a_restart_and_leaves_nothing_behind(cluster, kind):
    shops = await start(cluster, kind, boards=1, policy="")
    before = shops.containers()
    assert not shops.copies()
    await shops.set_policy("careful")
    await asyncio.sleep(40)
    owner = shops.workload
    unstamped = msgspec.convert(pod_template(), type(owner.spec.template))
    await cluster.client.update(shops.resource, replace(owner, spec=replace(owner.spec, template=unstamped)))
    await asyncio.sleep(20)
    assert (shops.status.phase, shops.node("pi000").revision) == ("Complete", shops.status.revision)
    assert shops.containers() == before
    (copy,) = shops.copies()
    assert "app.kubernetes.io/managed-by" not in copy.metadata.labels
    await shops.set_policy(None)
    await shops.edit(COLOR="blue")
    await until(lambda: shops.files() == ["blue"] and not shops.copies() + shops.copies(SECRETS), 60)


@kinds("DaemonSet")
async def test_bad_config_map_that_arrives_just_before_the_policy_is_rolled_back(cluster, kind):
    shops = await start(cluster, kind, policy="")
    await shops.edit(RUN="exit", COLOR="black")
    await asyncio.sleep(1)
    await shops.set_policy("careful")
    await until(lambda: shops.rollout)
    await shops.reach("RolledBack", 200)
    await shops.reboot_offline()
    await shops.run("red", "red")


@kinds("DaemonSet")
async def test_rotated_secret_reaches_all_revisions_at_once(cluster, kind):
    shops = await start(cluster, kind, soak=600)
    await shops.control(pin_patch("pi001", shops.status.revision))
    await cluster.client.patch(SECRETS, LOGIN, {"stringData": {"PASSWORD": "second"}})
    await shops.run("second", "first", name="PASSWORD")
    rotation = {"annotations": {"edgekube.io/rotation": "immediate"}}
    await cluster.client.patch(SECRETS, LOGIN, {"metadata": rotation, "stringData": {"PASSWORD": "third"}})
    await shops.run("third", "third", name="PASSWORD")
    await asyncio.sleep(20)
    before = shops.containers()
    await asyncio.sleep(20)
    assert shops.containers() == before
    assert {each.data["PASSWORD"] for each in cluster.informers.of(SECRETS)} == {"dGhpcmQ="}
    assert len(shops.status.revisions) == 2


async def test_copies_are_repaired_while_they_are_needed_and_deleted_afterward(cluster):
    shops = await start(cluster, boards=1, soak=0, revisionHistoryLimit=0)
    for each in (*shops.copies(), cluster.informers.of(CONFIG_MAPS).get(SETTINGS)):
        await cluster.client.delete(CONFIG_MAPS, key_of(each))
    await cluster.client.patch(SECRETS, key_of(shops.copies(SECRETS)[0]), {"stringData": {"PASSWORD": "x"}})
    await cluster.client.delete(PODS, key_of(cluster.pods("app")[0]))
    await asyncio.sleep(20)
    assert (shops.values(), shops.values("PASSWORD")) == (["red"], ["first"])
    await cluster.create(CONFIG_MAPS, "settings", data={"RUN": "true"})
    for color in ("blue", "green"):
        await shops.edit(COLOR=color)
        await shops.run(color)
        await shops.reach("Complete")
    await until(lambda: {each.data["COLOR"] for each in shops.copies()} == {"blue", "green"}, 30)


async def test_optional_config_map_appears_and_disappears_in_waves(cluster):
    shops = await start(cluster)
    await cluster.create(CONFIG_MAPS, "extra", data={"COLOR": "blue"})
    await shops.boards["pi001"].reboot()
    await shops.run("blue", "red")
    await shops.reach("Complete")
    await cluster.client.delete(CONFIG_MAPS, Key("default", "extra"))
    await shops.run("red", "blue")


async def test_node_gets_only_its_own_values_and_restarts_only_for_them(cluster):
    shops = await start(cluster, boards=3, soak=5)
    untouched = shops.containers()["pi000"]
    await shops.move("pi001", "north")
    await shops.move("pi002", "north")
    await shops.override("settings", "site", "north", COLOR="blue")
    await shops.override("settings", "node", "pi002", COLOR="green")
    await shops.override("login", "site", "north", PASSWORD="north")
    await shops.run("red", "blue", "green")
    await shops.reach("Complete")
    assert shops.files() == ["red", "blue", "green"]
    await shops.move("pi001", "south")
    await shops.run("first", "first", "north", name="PASSWORD")
    assert [len(board.link.cache.secrets) for board in shops.boards.values()] == [1, 1, 2]
    assert shops.containers()["pi000"] == untouched


async def test_new_shop_gets_its_values_without_disturbing_a_rollout(cluster):
    shops = await start(cluster, soak=900)
    await shops.edit(COLOR="blue")
    await shops.run("blue", "red")
    revision = shops.status.revision
    await shops.override("settings", "node", "pi002", COLOR="green")
    await cluster.add_board("pi002")
    await shops.run("blue", "red", "green")
    await asyncio.sleep(10)
    assert shops.status.revision == revision
    await cluster.client.delete(CONFIG_MAPS, Key("default", "settings-pi002"))
    await until(lambda: shops.status.revision != revision, 30)


async def test_shared_object_that_appears_below_the_overrides_goes_through_the_waves(cluster):
    shops = await start(cluster)
    for node in shops.boards:
        await shops.override("local", "node", node, RUN="true", SIZE="1")
    await shops.patch(spec={"template": pod_template("local")})
    await shops.run("1", "1", name="SIZE")
    await shops.reach("Complete")
    await cluster.create(CONFIG_MAPS, "local", data={"COLOR": "blue"})
    await asyncio.sleep(15)
    assert shops.values() == ["blue", None]


async def test_each_trial_in_place_has_a_new_version_even_if_the_node_misses_the_return(cluster):
    shops = await start(cluster, "StatefulSet", boards=1, minReadySeconds=9)
    versions = set()
    for color in ("blue", "green"):
        await shops.edit(COLOR=color)
        await shops.run(color)
        versions.add(shops.specs()[0].labels["edgekube.io/config-version"])
    assert len(versions) == 2


async def test_node_that_overrides_the_changed_key_is_no_canary(cluster):
    shops = await start(cluster, boards=3, soak=5)
    await shops.override("settings", "node", "pi000", RUN="true")
    await asyncio.sleep(10)
    before = shops.containers()
    await shops.edit(RUN="exit")
    await shops.reach("RolledBack")
    assert [name for name, ids in shops.containers().items() if ids != before[name]] == ["pi001"]


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
async def test_workload_that_is_created_again_adopts_its_copies(cluster, kind):
    shops = await start(cluster, kind, boards=1)
    before = shops.containers()
    await cluster.client.delete(shops.resource, APP, propagation="Orphan")
    await until(lambda: shops.workload is None)
    await shops.deploy(template=pod_template())
    await asyncio.sleep(20)
    assert (shops.containers(), len(shops.copies())) == (before, 1)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "hold", "release"),
    [
        ("Deployment", {"paused": True}, {"paused": None}),
        ("StatefulSet", {"updateStrategy": {"rollingUpdate": {"partition": 1}}}, {"updateStrategy": None}),
    ],
)
async def test_pod_that_is_excluded_from_updates_is_replaced_with_its_old_values(
    cluster, kind, hold, release
):
    shops = await start(cluster, kind, boards=1)
    await shops.patch(spec=hold)
    await shops.edit(COLOR="blue")
    await asyncio.sleep(10)
    await cluster.client.delete(PODS, key_of(cluster.pods("app")[0]))
    await asyncio.sleep(30)
    assert shops.values() == ["red"]
    await shops.patch(spec=release)
    await shops.run("blue")


async def test_rotation_stops_no_pod_for_an_unused_a_mistyped_or_a_renamed_key(cluster):
    def password(key):
        return [{"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "login", "key": key}}}]

    shops = Shops(cluster, "DaemonSet")
    await shops.add_boards(2)
    await shops.create_policy(soakSeconds=600)
    rotation = {"annotations": {"edgekube.io/rotation": "immediate"}}
    await cluster.create(SECRETS, "login", metadata=rotation, stringData={"old": "first"})
    pod = template("app", image=OLD)
    pod["spec"]["containers"][0]["env"] = password("old")
    await shops.deploy(template=pod)
    before = shops.containers()
    for patch in ({"stringData": {"new": "second"}}, {"data": {"old": None}}):
        await cluster.client.patch(SECRETS, LOGIN, patch)
        await asyncio.sleep(10)
        assert shops.containers() == before
    assert "has no key old" in shops.status.config_obstacle
    await shops.update(env=password("new"))
    await shops.run("second", "first", name="PASSWORD")
    await shops.boards["pi001"].reboot()
    await asyncio.sleep(20)
    await cluster.client.patch(SECRETS, LOGIN, {"stringData": {"new": "third"}})
    await shops.run("third", "first", name="PASSWORD")


async def test_node_without_an_override_loses_its_old_secret_and_delays_no_other_node(cluster):
    shops = Shops(cluster, "DaemonSet")
    await shops.add_boards(2)
    await shops.create_policy(soakSeconds=0, waves=[])
    await cluster.create(CONFIG_MAPS, "settings", data={"RUN": "true", "COLOR": "red"})
    await shops.override("login", "site", "north", PASSWORD="north")
    for node in shops.boards:
        await shops.move(node, "north")
    await shops.deploy(template=pod_template())
    await shops.move("pi000", "spare")
    await shops.edit(COLOR="blue")
    await shops.run("red", "blue")
    assert "for node pi000" in (await shops.reach("Complete", 60)).config_drift
    assert [len(board.link.cache.secrets) for board in shops.boards.values()] == [0, 1]
    await shops.override("login", "site", "spare", PASSWORD="spare")
    await shops.run("spare", "north", name="PASSWORD")


@pytest.mark.parametrize("restarts_server", [False, True])
async def test_bad_override_is_undone_although_the_pod_was_being_replaced(cluster, restarts_server):
    shops = await start(cluster, boards=1)
    board = shops.boards["pi000"]
    board.cut_off()
    for pod in list(cluster.informers.of(PODS)):
        await cluster.client.delete(PODS, key_of(pod))
    if restarts_server:
        await asyncio.sleep(10)
        await end(cluster.tasks)
        cluster.start()
    await shops.override("settings", "node", "pi000", RUN="exit")
    await asyncio.sleep(5)
    board.reconnect()
    await shops.reach("RolledBack", 120)
    await shops.run("true", name="RUN")


async def test_config_map_that_may_have_lost_a_node_reaches_no_other_with_a_new_image(cluster):
    shops = await start(cluster)
    await shops.edit(COLOR="black")
    await shops.run("black", "red")
    await shops.disconnect(["pi000"])
    await shops.reach("Blocked", 60)
    await shops.update(image=GOOD)
    await asyncio.sleep(20)
    assert (shops.status.reason, shops.values()[1]) == ("NodeLost", "red")
