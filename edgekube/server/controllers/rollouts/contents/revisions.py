"""Derives the configuration that a revision has on a node. The functions in this module do no I/O."""

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache

from msgspec.structs import replace

from edgekube.api.edge import host_changes
from edgekube.api.edge.pod_config import ConfigObject, PodConfig, config_of, merged, with_config
from edgekube.api.edge.stamp import (
    STAMP_ANNOTATION,
    Contents,
    contents_of,
    is_config,
    scope_of,
    stamped,
)
from edgekube.api.helpers.pod_references import ConfigUse
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, core_v1
from edgekube.server.controllers.controller_revisions import REVISION_LABEL, revision_template
from edgekube.server.controllers.daemonset.daemon_pods import target_node
from edgekube.server.controllers.rollouts.contents.copies import CopyRef, rotation_of
from edgekube.server.controllers.rollouts.contents.originals import copied_uses, scopes_of, unmet, values_of
from edgekube.server.controllers.rollouts.contents.pushes import pushes_in
from edgekube.server.controllers.rollouts.workload import Owner, Workload
from edgekube.server.controllers.template_hash import is_same_template

NEXT = "next"
"""Stands for the workload's own template, which may have no revision yet."""
_Variant = tuple[str, tuple[str, ...]]
"""A revision and the scopes that apply to a node. Nodes with the same variant have the same configuration."""


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """The stored revisions and all pods of a workload."""

    templates: Mapping[str, core_v1.PodTemplateSpec]
    """The pod template of each revision, oldest first."""
    pods: Sequence[core_v1.Pod]
    revision_of: Callable[[core_v1.Pod], str]

    def find(self, template: core_v1.PodTemplateSpec) -> str:
        """Return the revision that has a template, or `NEXT` if there is none."""
        return next((key for key, each in self.templates.items() if is_same_template(each, template)), NEXT)


def history_of(revisions: Sequence[apps_v1.ControllerRevision], pods: Sequence[core_v1.Pod]) -> History:
    """Return the history of a DaemonSet or a StatefulSet."""
    ordered = sorted(revisions, key=lambda each: each.revision or 0)
    return History(
        templates={each.metadata.labels.get(REVISION_LABEL, ""): revision_template(each) for each in ordered},
        pods=pods,
        # The label of a StatefulSet's pod has the name of the StatefulSet in front of the hash.
        revision_of=lambda pod: pod.metadata.labels.get(REVISION_LABEL, "").rpartition("-")[2],
    )


def _without_host_changes(template: core_v1.PodTemplateSpec) -> core_v1.PodTemplateSpec:
    """Return a template without its list of host changes, which applies per node as overrides do."""
    meta = template.metadata
    if meta is None or host_changes.request_of(meta) is None:
        return template
    annotations = {key: text for key, text in meta.annotations.items() if key != host_changes.ANNOTATION}
    return replace(template, metadata=replace(meta, annotations=annotations))


class RevisionContents:
    """The contents of a workload's revisions during one reconcile.

    A revision that is not in the history has the workload's own template, because it is just being created.
    """

    def __init__(
        self,
        owner: Owner,
        history: History,
        *,
        supplements: Mapping[str, Contents],
        copies: Mapping[CopyRef, ConfigObject],
        find_node: Callable[[Key], core_v1.Node | None],
    ) -> None:
        self._owner = owner
        self._history = history
        self._supplements = supplements
        self._copies = copies
        self._find_node = find_node
        self._contents: dict[str, Contents] = {}
        self._uses: dict[str, list[ConfigUse]] = {}
        self._used_scopes: dict[str, set[str]] = {}
        self._configs: dict[_Variant, PodConfig] = {}
        self._complete: set[_Variant] = set()
        self._values: dict[tuple[str, tuple[str, ...]], Mapping[str, object] | None] = {}

    def of(self, revision: str) -> Contents:
        """Return the contents of a revision."""
        if revision not in self._contents:
            stamp = contents_of(self._template(revision))
            self._contents[revision] = {**stamp, **self._supplements.get(revision, {})}
        return self._contents[revision]

    def pod(self, pod: core_v1.Pod) -> core_v1.Pod:
        """Give a new pod the contents of its revision. Every pod of a staged workload passes through here."""
        # The stamp lists the overrides of all nodes, so it grows with the fleet.
        annotations = {key: text for key, text in pod.metadata.annotations.items() if key != STAMP_ANNOTATION}
        if request := host_changes.request_of(pod.metadata):
            annotations[host_changes.ANNOTATION] = request.for_node(target_node(pod)).encode()
        pod = replace(pod, metadata=replace(pod.metadata, annotations=annotations))
        return with_config(pod, self._config(self._history.revision_of(pod), target_node(pod)))

    def describe(self, workload: Workload) -> Workload:
        """Add the contents of its revisions to the description of a workload."""

        @cache
        def differ_only_in_config(first: str, second: str) -> bool:
            if not {first, second} <= workload.revisions.keys():
                return False
            entries = self.of(first).items() ^ self.of(second).items()
            templates = (_without_host_changes(stamped(self._template(each), {})) for each in (first, second))
            return is_same_template(*templates) and all(is_config(entry) for entry, value in entries if value)

        @cache
        def request_of(revision: str) -> host_changes.Request:
            return host_changes.request_of(self._template(revision).metadata) or host_changes.Request()

        @cache
        def is_same_on(node: str, first: str, second: str) -> bool:
            return first == second or (
                differ_only_in_config(first, second)
                and request_of(first).for_node(node) == request_of(second).for_node(node)
                and not any(self._changed(first, self._config(first, node), new=self._config(second, node)))
            )

        return dataclasses.replace(
            workload,
            new_pod=lambda revision, node: self.pod(workload.new_pod(revision, node)),
            template_of=lambda revision: stamped(workload.template_of(revision), {}),
            is_same_on=is_same_on,
            values_on=self._values_on,
            pushes_of=lambda revision: pushes_in(self.of(revision), self._template(revision).spec),
            missing_config=self.missing,
        )

    def missing(self, revision: str, node: str) -> str:
        """Name an object or a key without which a revision cannot start on a node, or return ""."""
        if (key := (revision, self._scopes(revision, node))) in self._complete:
            return ""
        config = self._config(revision, node)
        for use in self._uses_of(revision):
            values = self._read(use.source, config)
            is_lost = values is None and config.copies.get(use.source)
            if lack := unmet(use._replace(is_optional=False) if is_lost else use, values):
                has_overrides = any(entry.startswith(f"{use.source}/") for entry in self.of(revision))
                return f"{lack} for node {node} or its site." if has_overrides else f"{lack}."
        self._complete.add(key)
        return ""

    def config_for(self, pod: core_v1.Pod) -> PodConfig:
        """Return the configuration that an existing pod must have.

        It changes if the pod predates the policy, if its node has moved to another site, or after a rotation.
        """
        revision = self._history.revision_of(pod)
        old = config_of(pod)
        new = self._config(revision, target_node(pod))
        # A source that the pod has read from the original or from a lost copy gives no reason for a restart.
        must_restart = any(
            old.copies.get(source) == () or self._read(source, old) is not None
            for source in self._changed(revision, old, new=new)
        )
        if (must_restart or () in old.copies.values()) and self.missing(revision, target_node(pod)):
            # The containers keep running, but the node loses the Secrets of a site that it has left.
            secrets = {
                source: tuple(each for each in ids if each in new.copies.get(source, ()))
                for source, ids in old.copies.items()
                if source.startswith("Secret/")
            }
            return replace(old, copies=old.copies | secrets)
        config_id = pod.metadata.resource_version if must_restart else old.id
        return replace(new, id=config_id, rotation=max(old.rotation, new.rotation))

    def _template(self, revision: str) -> core_v1.PodTemplateSpec:
        return self._history.templates.get(revision, self._owner.spec.template)

    def _uses_of(self, revision: str) -> list[ConfigUse]:
        if revision not in self._uses:
            self._uses[revision] = copied_uses(self._owner.metadata.namespace, self._template(revision).spec)
        return self._uses[revision]

    def _scopes(self, revision: str, node: str) -> tuple[str, ...]:
        """Return the scopes of a node for which a revision has entries."""
        if revision not in self._used_scopes:
            self._used_scopes[revision] = set(map(scope_of, self.of(revision)))
        used = self._used_scopes[revision]
        return tuple(scope for scope in scopes_of(self._find_node(Key("", node))) if scope in used)

    def _config(self, revision: str, node: str) -> PodConfig:
        scopes = self._scopes(revision, node)
        if (revision, scopes) in self._configs:
            return self._configs[revision, scopes]
        contents = self.of(revision)
        copies = {}
        rotations = [0]
        for use in self._uses_of(revision):
            ids = tuple(filter(None, (contents.get(use.source + scope) for scope in scopes)))
            if ids or use.source in contents:
                copies[use.source] = ids
            if use.is_read_once:
                rotations.append(rotation_of(self._layers(use.source, ids), use.keys))
        config = self._configs[revision, scopes] = PodConfig(copies=copies, rotation=max(rotations))
        return config

    def _layers(self, source: str, ids: Sequence[str]) -> list[ConfigObject]:
        return [copy for each in ids if (copy := self._copies.get(CopyRef(source, each))) is not None]

    def _read(self, source: str, config: PodConfig) -> Mapping[str, object] | None:
        """Return the values of a source, or None if it has no copies or if one of them is lost."""
        ids = config.copies.get(source, ())
        if (source, ids) not in self._values:
            layers = self._layers(source, ids)
            whole = merged(layers) if len(layers) == len(ids) else None
            self._values[source, ids] = None if whole is None else values_of(whole)
        return self._values[source, ids]

    def _values_on(self, node: str, revision: str) -> dict[str, list[object]]:
        """Return the values of each used key. The sources are left out, because Helm charts rename them."""
        config = self._config(revision, node)
        found: dict[str, list[object]] = {}
        for use in self._uses_of(revision):
            values = self._read(use.source, config) or {}
            for key in use.keys or values:
                found.setdefault(key, []).append(values.get(key))
        return found

    def _changed(self, revision: str, old: PodConfig, *, new: PodConfig) -> Iterator[str]:
        """Yield the sources in which a key differs that the revision uses."""
        for use in self._uses_of(revision) if old.copies != new.copies else ():
            before = self._read(use.source, old) or {}
            after = self._read(use.source, new) or {}
            if any(before.get(key) != after.get(key) for key in use.keys or {*before, *after}):
                yield use.source
