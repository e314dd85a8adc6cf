"""A Node or a token that was deleted stays so when a snapshot brings it back."""

from msgspec.structs import replace

from edgekube.api.boards import KEY_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES, SECRETS
from edgekube.api.types import core_v1, meta_v1
from edgekube.app.revocations import removed_boards, spent_tokens
from edgekube.app.tokens import JoinToken, secret_of


async def test_only_boards_that_were_removed_and_did_not_join_anew_are_deleted(api_client, tmp_path):
    for name in ("kept", "rejoined", "stolen"):
        meta = meta_v1.ObjectMeta(name=name, annotations={KEY_ANNOTATION: name})
        await api_client.create(NODES, core_v1.Node(metadata=meta))
    before = removed_boards(tmp_path)
    kept, rejoined, _ = await before.delete_restored(api_client)
    before.update([kept])
    before.update([kept, replace(rejoined, metadata=replace(rejoined.metadata, uid="new"))])
    # The store still has all three, as after a restore.
    assert await removed_boards(tmp_path).delete_restored(api_client) == [kept, rejoined]
    assert list((await api_client.list(NODES)).items) == [kept, rejoined]


async def test_tokens_that_were_deleted_or_used_up_are_deleted(api_client, tmp_path):
    kept, used, _deleted, used_before = [
        await api_client.create(SECRETS, secret_of(JoinToken.new(""), description="", terms={"uses": "1", "used-by": by}))
        for by in ("", "", "", "a")
    ]  # fmt: skip
    before = spent_tokens(tmp_path)
    await before.delete_restored(api_client)
    before.update([kept, replace(used, data=used_before.data), used_before])
    await spent_tokens(tmp_path).delete_restored(api_client)
    left = (await api_client.list(SECRETS)).items
    assert {each.metadata.uid for each in left} == {kept.metadata.uid, used_before.metadata.uid}
