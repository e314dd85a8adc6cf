"""Fixtures that serve the streams of one fake pod through `serve_stream`."""

from tests.support.apiserver.stream_fixtures import cluster

__all__ = ["cluster"]
