"""Tests that a webhook or policy is reinvoked only if a later one changed the object."""

import pytest

from edgekube.apiserver.base.admission_reinvocation import ReinvocationContext
from tests.support.apiserver.admission import put
from tests.support.apiserver.mutating_policies import MAPS, apply, bound, config, policy
from tests.support.apiserver.webhook_server import allow, change, register

REINVOKE = {"reinvocationPolicy": "IfNeeded"}
COUNT = "Object{data: {'n': string(size(object.data))}}"


@pytest.mark.parametrize(
    ("steps", "after", "expected"),
    [
        ([("a", False, True), ("b", True, True)], 0, {"a"}),
        ([("a", True, True), ("b", False, True)], 0, set()),
        ([("a", False, False), ("b", True, True)], 0, set()),
        ([("a", False, True), ("b", False, True), ("c", True, False), ("d", False, True)], 0, {"a", "b"}),
        ([("a", False, True), ("b", False, False)], 1, {"a"}),
        ([("a", False, False)], 1, set()),
        ([], 1, set()),
    ],
)
def test_admission_plugin_is_reinvoked_only_if_it_opted_in_and_the_object_changed_later(
    steps, after, expected
):
    context = ReinvocationContext()
    obj = {"n": 0}
    for key, changed, again in steps:
        context.note(key, changed=changed, again=again)
    context.ended(obj)
    assert context.needed({"n": after}) == expected


async def test_mutating_policy_is_reinvoked_after_a_webhook_changes_the_object(api, webhooks):
    await bound(api, policy("count", apply(COUNT), **REINVOKE))
    await bound(api, policy("once", apply("Object{data: {'once': string(size(object.data))}}")))
    await register(api, "Mutating", "m", webhooks.hook("/more", change(put("more", "x"))))
    created = await api.post(MAPS, config(k="1"))
    assert created["data"] == {"k": "1", "n": "4", "once": "2", "more": "x"}
    assert len(webhooks.requests) == 1, "a webhook without a reinvocation policy should be called once"


async def test_reinvoked_webhook_receives_changes_from_reinvoked_policy(api, webhooks):
    await bound(api, policy("count", apply(COUNT), **REINVOKE))
    await register(
        api,
        "Mutating",
        "m",
        webhooks.hook("/one", allow, **REINVOKE),
        webhooks.hook("/two", change(put("two", "x"))),
    )
    created = await api.post(MAPS, config(k="1"))
    assert created["data"] == {"k": "1", "n": "3", "two": "x"}
    assert [path for path, _ in webhooks.requests] == ["/one", "/two", "/one"]
    assert webhooks.requests[-1][1]["object"]["data"] == created["data"]


async def test_no_webhook_is_reinvoked_when_the_object_did_not_change(api, webhooks):
    await bound(api, policy("same", apply("Object{data: {'k': '1'}}"), **REINVOKE))
    await register(
        api,
        "Mutating",
        "m",
        webhooks.hook("/one", allow, **REINVOKE),
        webhooks.hook("/two", allow, **REINVOKE),
    )
    await api.post(MAPS, config(k="1"))
    assert [path for path, _ in webhooks.requests] == ["/one", "/two"]


async def test_webhook_is_reinvoked_at_most_once(api, webhooks):
    values = iter("12345")

    def grow(review):
        return change(put("n", next(values)))(review)

    await register(
        api, "Mutating", "m", webhooks.hook("/one", grow, **REINVOKE), webhooks.hook("/two", grow, **REINVOKE)
    )
    created = await api.post(MAPS, config(k="1"))
    assert [path for path, _ in webhooks.requests] == ["/one", "/two", "/one"]
    assert created["data"] == {"k": "1", "n": "3"}
