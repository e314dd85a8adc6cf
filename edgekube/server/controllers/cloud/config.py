"""Configures the cloud provider from the ConfigMap kube-system/cloud-config."""

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.lib.problems import Problem, Subject
from edgekube.server.cloud.base import BadCloudConfig, CloudProvider
from edgekube.server.controllers.context import ControllerContext

KEY = Key("kube-system", "cloud-config")
SUBJECT = Subject(kind="ConfigMap", namespace=KEY.namespace, name=KEY.name)


class CloudConfig:
    """Passes each new version of the cloud-config ConfigMap to the cloud provider."""

    def __init__(self, context: ControllerContext, cloud: CloudProvider) -> None:
        self.maps = context.informers.of(core.CONFIG_MAPS, fields=f"metadata.name={KEY.name}")
        self._cloud = cloud
        self._problems = context.options.problems
        self._events = context.events.recorder("cloud-controller-manager")
        self._applied_version = ""

    def apply(self) -> None:
        """Reconfigure the cloud provider if the cloud-config ConfigMap has changed.

        An error is reported as an event and as a problem.
        """
        config_map = self.maps.get(KEY)
        version = config_map.metadata.resource_version if config_map is not None else ""
        if version == self._applied_version:
            return
        self._applied_version = version
        self._problems.pop(SUBJECT, None)
        try:
            self._cloud.configure(config_map.data if config_map is not None else {})
        except BadCloudConfig as error:
            assert config_map is not None
            self._events.warning(config_map, "BadCloudConfig", str(error))
            self._problems[SUBJECT] = Problem(reason="BadCloudConfig", subject=SUBJECT, message=str(error))
