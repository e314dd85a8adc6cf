"""Lists and creates all controllers. To add a controller, add its build function to `CONTROLLERS`."""

from collections.abc import Callable, Sequence

from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.lib.supervisor import Runnable
from edgekube.server.controllers import (
    admission_policy_status,
    bootstrap_token_cleaner,
    cluster_role_aggregation,
    confined_services,
    ephemeral_volumes,
    flow_schema_status,
    namespace_defaults,
    namespace_deletion,
    pod_gc,
    pushed_image_gc,
    service_account_tokens,
    storage_version_migrator,
    ttl_after_finished,
)
from edgekube.server.controllers.certificates import controller as certificates
from edgekube.server.controllers.certificates import join_requests, pod_requests
from edgekube.server.controllers.cloud import attacher, cloud_nodes, load_balancers, provisioner
from edgekube.server.controllers.context import ControllerContext, ControllerOptions
from edgekube.server.controllers.cronjob import controller as cronjob
from edgekube.server.controllers.daemonset import controller as daemonset
from edgekube.server.controllers.deployment import controller as deployment
from edgekube.server.controllers.devices import (
    claims,
    device_taint_eviction,
    pod_claims,
    removed_drivers,
    slices,
)
from edgekube.server.controllers.disruption import controller as disruption
from edgekube.server.controllers.endpoints import controller as endpoints
from edgekube.server.controllers.endpoints import mirroring
from edgekube.server.controllers.garbage_collector import controller as garbage
from edgekube.server.controllers.job import controller as job
from edgekube.server.controllers.job import orphan_pods
from edgekube.server.controllers.nodes import ipam, lifecycle, pod_readiness, taint_eviction
from edgekube.server.controllers.podautoscaler import controller as autoscale
from edgekube.server.controllers.replicaset import controller as replicaset
from edgekube.server.controllers.resource_quota import controller as quota
from edgekube.server.controllers.statefulset import controller as statefulset
from edgekube.server.controllers.volumes import (
    attach_detach,
    attributes_classes,
    binder,
    csi_nodes,
    expander,
    local_path_provisioner,
    protection,
)
from edgekube.server.controllers.volumes.local_volumes import controller as local_volumes

CONTROLLERS: Sequence[Callable[[ControllerContext], Runnable]] = (
    deployment.build,
    replicaset.build,
    replicaset.build_replication,
    statefulset.build,
    daemonset.build,
    job.build,
    orphan_pods.build,
    cronjob.build,
    ttl_after_finished.build,
    autoscale.build,
    endpoints.build,
    mirroring.build,
    confined_services.build,
    namespace_deletion.build,
    namespace_defaults.build_service_accounts,
    namespace_defaults.build_root_ca,
    lifecycle.build,
    pod_readiness.build,
    taint_eviction.build,
    ipam.build,
    cloud_nodes.build,
    load_balancers.build,
    provisioner.build,
    attacher.build,
    pod_gc.build,
    pushed_image_gc.build,
    disruption.build,
    quota.build,
    ephemeral_volumes.build,
    binder.build_claims,
    binder.build_volumes,
    local_path_provisioner.build,
    local_volumes.build,
    expander.build,
    attach_detach.build,
    csi_nodes.build,
    protection.build,
    attributes_classes.build,
    bootstrap_token_cleaner.build,
    cluster_role_aggregation.build,
    admission_policy_status.build,
    flow_schema_status.build,
    storage_version_migrator.build,
    service_account_tokens.build,
    certificates.build,
    pod_requests.build,
    join_requests.build,
    slices.build,
    removed_drivers.build,
    device_taint_eviction.build,
    pod_claims.build,
    claims.build,
    # The garbage collector must come last because it uses the caches that the other controllers create.
    garbage.build,
)


def build_controllers(client: Client, informers: Informers, options: ControllerOptions) -> list[Runnable]:
    """Create all controllers and the event broadcaster that they share.

    Args:
        client: The API client that the controllers write with.
        informers: The shared informers. The caller must run `informers.run()`.
        options: The settings of the controllers.

    Returns:
        The event broadcaster and the controllers. The caller must pass them to `supervise`.
    """
    events = EventBroadcaster(client, options.clock)
    context = ControllerContext(client, informers, options, events)
    return [events, *(make(context) for make in CONTROLLERS)]
