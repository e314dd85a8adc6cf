"""Provides the simulated cluster fixtures to the offline suite."""

from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
