"""Tests that printed names are valid input, that unknown names are errors, and that listings have JSON."""

import json

import pytest

from edgekube.api.edge.pushed_images import PushedImage, PushedImageSpec, pushed_image_name
from edgekube.api.errors import Forbidden
from edgekube.api.kinds.core_v1 import PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.types.core_v1 import Container, Pod, PodSpec, ServiceAccount
from edgekube.api.types.meta_v1 import ObjectMeta
from edgekube.cli.commands import build_parser, walk
from edgekube.cli.names import node_name, parse_name, select
from edgekube.cli.parsing import UsageError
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


async def test_mqtt_entry_is_replaced_and_a_shared_name_needs_its_type(served, capsys):
    for words in (("add-user", "home"), ("add-user", "home"), ("add", "mqtt://127.0.0.1", "--name=home")):
        assert await served.edgekube("mqtt", *words, "--wait=0") == 0
    assert "replaced" in capsys.readouterr().err
    with pytest.raises(UsageError, match="broker/home, user/home"):
        await served.edgekube("mqtt", "remove", "home")
    assert await served.edgekube("mqtt", "remove", "user/home") == 0
