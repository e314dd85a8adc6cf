"""Tests the exchange of CA hashes between a node and the hub after a CA rotation."""

from datetime import UTC, datetime
from unittest.mock import Mock

from edgekube.agent.app import authority
from edgekube.api.edge.board_annotations import AUTHORITY_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.config.paths import AgentPaths
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import write_checked_mirror
from edgekube.protocol.wire import AUTHORITY_REQUEST
from edgekube.server.hub.requests.authority import AuthorityHandler
from tests.support.tasks import running
from tests.support.waiting import until


async def test_hub_records_the_ca_of_a_node_and_a_hub_with_a_new_ca_makes_it_renew_tokens(cluster, tmp_path):
    paths = AgentPaths(tmp_path / "agent")
    certificate = pki.new_authority("ca", datetime.now(UTC)).certificate
    write_checked_mirror(paths.api_authority, certificate)
    own = pki.fingerprint(certificate)
    worker = Mock()

    def serve(hub, ca_hash):
        handler = AuthorityHandler(ca_hash, cluster.informers, clients=cluster.clients)
        hub.requests.register(AUTHORITY_REQUEST, handler.handle)

    def recorded():
        node = cluster.informers.of(NODES).get(Key("", "n1"))
        return node and node.metadata.annotations.get(AUTHORITY_ANNOTATION)

    async with (
        cluster.node_running() as link,
        running(authority.AuthorityExchange(link, paths, workers={"uid": worker}).run()),
    ):
        async with cluster.hub_running(epoch="first") as hub:
            serve(hub, own)
            await until(lambda: recorded() == own and cluster.settled("n1"))
            assert not worker.sources_changed.called
            assert worker.retry_tokens.called
        async with cluster.hub_running(epoch="second") as hub:
            serve(hub, "f" * 64)
            await until(lambda: worker.sources_changed.called)
            assert recorded() == own, "the node has not switched yet"
