"""Test data for nodes that join a cluster."""

from edgekube.config.membership import ClusterFacts

FACTS = ClusterFacts(
    cluster="c",
    brokers=("mqtts://10.0.0.1:8883",),
    cluster_dns="10.96.0.10",
    cluster_domain="cluster.local",
    cluster_cidr="10.244.0.0/16",
    service_cidr="10.96.0.0/16",
)
