"""Tests that printed names are valid input, that unknown names are errors, and that listings have JSON."""

import json
from types import SimpleNamespace

import pytest

from edgekube.api.edge.pushed_images import PushedImage, PushedImageSpec, pushed_image_name
from edgekube.api.errors import Forbidden
from edgekube.api.kinds.core_v1 import PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.types.core_v1 import Container, Pod, PodSpec, ServiceAccount
from edgekube.api.types.meta_v1 import ObjectMeta
from edgekube.cli.commands import build_parser, walk
from edgekube.cli.names import node_name, parse_name, select
from edgekube.cli.node.join_requests import select_application
from edgekube.cli.parsing import UsageError
from edgekube.lib.problems import Problem, Subject
from edgekube.server.health.list_plan import plan_list
from tests.support.dashboards import api_config, background, fleet, options, served

__all__ = ["api_config", "background", "fleet", "options", "served"]

NEED_MORE_THAN_THE_API = {"admin", "backup", "config", "lab"}


def listings():
    return [each for each in walk() if "list" in (each.word, *each.aliases)]


def test_every_printed_form_of_a_name_is_parsed():
    for text in ("Deployment shop/web", "deployment/shop/web", "deployments.apps/web", "shop/web", "web"):
        assert parse_name(text, ("deployment",), namespace="shop")[1:] == ("shop", "web")
    assert {node_name(text) for text in ("pi1", "node/pi1", "Node pi1")} == {"pi1"}
    for text in ("", "node/", "pod/pi1", "..", "a;b"):
        with pytest.raises(UsageError, match="is not a valid"):
            node_name(text)


def test_shortened_id_must_be_unique():
    assert select("backup", "ab", ["abc", "ade"], matches=["abc"]) == "abc"
    with pytest.raises(UsageError, match="ambiguous"):
        select("backup", "a", ["abc", "ade"], matches=["abc", "ade"])


def test_every_listing_accepts_json():
    assert {build_parser(each).parse(["-o", "json"]).output for each in listings()} == {"json"}


@pytest.mark.parametrize(
    "name",
    [
        "alert list",
        "backup list",
        "dashboard",
        "image list",
        "rollout list",
        "status",
        "user list",
        "volume list",
    ],
)
def test_all_namespaces_overrides_the_namespace_in_every_view_of_namespaced_objects(name):
    parser = build_parser(next(each for each in walk() if each.name == name))
    assert parser.parse(["-n", "shop"]).namespace == "shop"
    for words in (["-A"], ["-A", "-n", "shop"], ["-n", "shop", "--all-namespaces"]):
        assert parser.parse(words).namespace == ""


async def test_empty_listing_is_valid_json_and_a_forbidden_one_is_an_error(served, capsys):
    for words in (each.name.split() for each in listings()):
        if words[0] not in NEED_MORE_THAN_THE_API:
            assert await served.edgekube(*words, "-o", "json") == 0
            assert json.loads(capsys.readouterr().out)["items"] == [], words
            with pytest.raises(Forbidden):
                await served.edgekube(*words, "--as", "joe")


async def test_unknown_name_is_an_error_with_a_suggestion(fleet, served):
    await fleet.add("shed")
    for line, message in {
        "node list shad": "did you mean shed",
        "node list -l site=nowhere": "not found",
        "node remove shed shad": "did you mean shed",
        "node reboot node/shad": "did you mean shed",
        "image list --node shad": "did you mean shed",
        "image list -n defualt": "did you mean default",
        "image remove app:1": "not found",
        "rollout list -n defualt": "did you mean default",
        "rollout undo web": "not found",
        "token remove abcdef": "not found",
        "user remove alice": "not found",
        "mqtt remove home": "not found",
    }.items():
        with pytest.raises(UsageError, match=message):
            await served.edgekube(*line.split())


async def test_image_is_removed_by_its_printed_name_or_digest(fleet, served, capsys):
    image = PushedImage(
        metadata=ObjectMeta(namespace="default", name=pushed_image_name("team/app:1")),
        spec=PushedImageSpec(image="team/app:1", digest=f"sha256:{'a' * 64}"),
    )
    for column in (1, 2):
        await fleet.client.create(PUSHED_IMAGES, image)
        await served.edgekube("images", "ls")
        printed = capsys.readouterr().out.splitlines()[-1].split()[column]
        assert await served.edgekube("image", "rm", printed) == 0
    await fleet.client.create(PUSHED_IMAGES, image)
    account = ServiceAccount(metadata=ObjectMeta(namespace="default", name="default"))
    await fleet.client.create(SERVICE_ACCOUNTS, account)
    spec = PodSpec(containers=(Container(name="main", image="team/app:1"),))
    await fleet.client.create(PODS, Pod(metadata=ObjectMeta(namespace="default", name="web"), spec=spec))
    with pytest.raises(UsageError, match="the pod web uses team/app:1"):
        await served.edgekube("image", "remove", "team/app:1")


@pytest.mark.parametrize(
    ("pushed", "words", "error"),
    [
        (["kube-public app:1"], ["kube-public/app:1"], ""),
        (["kube-public app:1", "default app:1"], ["Image kube-public/app:1"], ""),
        (["kube-public team/app:1"], ["kube-public/team/app:1"], ""),
        (["kube-public app"], ["kube-public/app:latest", "-n", "kube-public"], ""),
        (["default team/app:1", "kube-public team/app:1"], ["team/app:1"], ""),
        (["kube-public app:1"], ["app:1"], "did you mean kube-public/app:1"),
        (["kube-public app:1"], ["kube-public/app:1", "-n", "default"], "not found"),
        (["kube-public app:1", "default kube-public/app:1"], ["kube-public/app:1"], "ambiguous"),
        (["kube-public app:1", "kube-system kube-public/app:1"], ["kube-public/app:1"], "ambiguous"),
        (["kube-public app:1", "kube-public kube-public/app:1"], ["kube-public/app:1"], "ambiguous"),
    ],
)
async def test_image_name_with_a_namespace_removes_only_that_image(fleet, served, pushed, words, error):
    async def push():
        for namespace, image in map(str.split, pushed):
            meta = ObjectMeta(namespace=namespace, name=pushed_image_name(image))
            spec = PushedImageSpec(image=image, digest=f"sha256:{'a' * 64}")
            await fleet.client.create(PUSHED_IMAGES, PushedImage(metadata=meta, spec=spec))

    async def remaining():
        items = (await fleet.client.list(PUSHED_IMAGES)).items
        return {f"{each.metadata.namespace} {each.spec.image}" for each in items}

    await push()
    if not error:
        await served.edgekube("image", "remove", *words)
        assert await remaining() == set(pushed[1:])
        return
    with pytest.raises(UsageError, match=error) as raised:
        await served.edgekube("image", "remove", *words)
    assert await remaining() == set(pushed)
    if error == "ambiguous":
        first, second = str(raised.value).partition("It matches ")[2].split(", ")
        await served.edgekube("image", "remove", *first.split())
        assert await remaining() == set(pushed[1:])
        await served.edgekube("image", "remove", *second.split())
        assert not await remaining()


async def test_pod_in_the_namespace_of_a_named_image_prevents_its_removal(fleet, served):
    meta = ObjectMeta(namespace="kube-public", name=pushed_image_name("app:1"))
    spec = PushedImageSpec(image="app:1", digest=f"sha256:{'a' * 64}")
    await fleet.client.create(PUSHED_IMAGES, PushedImage(metadata=meta, spec=spec))
    meta = ObjectMeta(namespace="kube-public", name="default")
    await fleet.client.create(SERVICE_ACCOUNTS, ServiceAccount(metadata=meta))
    containers = (Container(name="main", image="app:1"),)
    await fleet.client.create(PODS, Pod(metadata=meta, spec=PodSpec(containers=containers)))
    with pytest.raises(UsageError, match="uses app:1"):
        await served.edgekube("image", "remove", "kube-public/app:1")
    assert await served.edgekube("image", "remove", "kube-public/app:1", "--force") == 0


@pytest.mark.parametrize(
    "subject",
    [
        Subject("Image", "", "shop/app:1"),
        Subject("Manifest", "", "My_App.yaml"),
        Subject("Role", "default", "a:b"),
    ],
    ids=str,
)
async def test_subject_whose_name_is_hashed_in_the_id_can_be_silenced(served, monkeypatch, capsys, subject):
    problems = [
        Problem(reason="DeletionStuck", message="", subject=each)
        for each in (subject, Subject(subject.kind, subject.namespace, "other:1"))
    ]
    monkeypatch.setattr("edgekube.cli.alert.silence.read_problems", lambda *_: (plan_list(problems), ""))
    for words in (str(subject).split(), [subject.name]):
        for command in ("silence", "unsilence"):
            await served.edgekube("alert", command, "DeletionStuck", *words)
            assert capsys.readouterr().out.count(f" {command}d") == 1


async def test_problem_of_a_whole_namespace_is_silenced_by_its_name(served, monkeypatch, capsys):
    problem = Problem(reason="NamespaceFull", message="", subject=Subject("Namespace", "default"))
    monkeypatch.setattr("edgekube.cli.alert.silence.read_problems", lambda *_: (plan_list([problem]), ""))
    await served.edgekube("alert", "silence", "NamespaceFull", "namespace", "default")
    assert capsys.readouterr().out == "default/namespace.namespacefull silenced\n"


def test_join_request_is_selected_by_its_printed_subject():
    request = SimpleNamespace(code="ABCD-EFGH", name="pi1", requested_name="pi1", request="join-1")
    for text in ("CertificateSigningRequest join-1", "Node pi1", "node/pi1", "pi1", "ABCD EFGH"):
        assert select_application([request], text) is request


async def test_mqtt_entry_is_removed_by_its_printed_subject(served):
    for text in ("MqttConnection home", "mqttconnection/home", "home"):
        await served.edgekube("mqtt", "add-user", "home", "--wait=0")
        assert await served.edgekube("mqtt", "remove", text) == 0


async def test_mqtt_entry_is_replaced_and_a_shared_name_needs_its_type(served, capsys):
    for words in (("add-user", "home"), ("add-user", "home"), ("add", "mqtt://127.0.0.1", "--name=home")):
        assert await served.edgekube("mqtt", *words, "--wait=0") == 0
    assert "replaced" in capsys.readouterr().err
    with pytest.raises(UsageError, match="broker/home, user/home"):
        await served.edgekube("mqtt", "remove", "home")
    assert await served.edgekube("mqtt", "remove", "user/home") == 0
