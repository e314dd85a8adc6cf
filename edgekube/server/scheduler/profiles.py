"""Read scheduler profiles from a KubeSchedulerConfiguration.

The API version is kubescheduler.config.k8s.io/v1. Each profile supports `schedulerName` and the extension
points `filter`, `score` and `multiPoint`. An extension point can disable plugins (`*` disables all), enable
them, and set the weight of score plugins.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, TypeVar

from edgekube.lib.errors import EdgekubeError
from edgekube.server.scheduler.plugins import FilterPlugin, Plugins, ScorePlugin

KIND = "KubeSchedulerConfiguration"
DEFAULT_SCHEDULER = "default-scheduler"


class InvalidProfile(EdgekubeError):
    """The KubeSchedulerConfiguration is invalid. The message names the field."""


R = TypeVar("R", FilterPlugin, ScorePlugin)


def parse_profiles(configuration: Mapping[str, Any], available: Plugins) -> Mapping[str, Plugins]:
    """Return the plugins of each scheduler profile, by scheduler name.

    Raises:
        InvalidProfile: The KubeSchedulerConfiguration is invalid.
    """
    if configuration.get("kind") != KIND:
        raise InvalidProfile(f"kind: must be {KIND}")
    found: dict[str, Plugins] = {}
    for number, profile in enumerate(configuration.get("profiles") or [{}]):
        where = f"profiles[{number}]"
        name = profile.get("schedulerName") or DEFAULT_SCHEDULER
        if name in found:
            raise InvalidProfile(f"{where}.schedulerName: Duplicate value: {name}")
        plugins = profile.get("plugins") or {}
        multi_point = plugins.get("multiPoint") or {}
        _check(plugins, available, where)
        filters = _enabled_plugins(available.filters, (multi_point, plugins.get("filter") or {}), _unchanged)
        scores = _enabled_plugins(available.scores, (multi_point, plugins.get("score") or {}), _with_weight)
        found[name] = Plugins(filters, scores)
    return found


def _check(plugins: Mapping[str, Any], available: Plugins, where: str) -> None:
    known = {plugin.name for plugin in available.filters} | {plugin.name for plugin in available.scores}
    for point in ("multiPoint", "filter", "score"):
        for number, entry in enumerate((plugins.get(point) or {}).get("enabled") or ()):
            if entry.get("name") not in known:
                raise InvalidProfile(
                    f"{where}.plugins.{point}.enabled[{number}].name: Not found: {entry.get('name')}"
                )


def _enabled_plugins(
    plugins: Iterable[R], points: Iterable[Mapping[str, Any]], configure: Callable[[R, Mapping[str, Any]], R]
) -> tuple[R, ...]:
    """Apply a scheduler profile's `disabled` and `enabled` lists to a set of plugins.

    The lists come from the profile's extension points, such as `filter` and `multiPoint`.
    """
    everything = {plugin.name: plugin for plugin in plugins}
    chosen = dict(everything)
    for point in points:
        for entry in point.get("disabled") or ():
            if entry["name"] == "*":
                chosen.clear()
            chosen.pop(entry["name"], None)
        for entry in point.get("enabled") or ():
            if entry["name"] in everything:
                chosen[entry["name"]] = configure(everything[entry["name"]], entry)
    return tuple(chosen.values())


def _unchanged(plugin: FilterPlugin, _entry: Mapping[str, Any]) -> FilterPlugin:
    return plugin


def _with_weight(plugin: ScorePlugin, entry: Mapping[str, Any]) -> ScorePlugin:
    return replace(plugin, weight=entry["weight"]) if entry.get("weight") else plugin
