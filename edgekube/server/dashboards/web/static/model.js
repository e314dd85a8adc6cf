// Functions that convert API objects into the data that the pages display.

import { LEVELS, groupBy, idOf, worst } from "./tasks.js";

const LEVEL_OF = { Critical: "critical", Warning: "warning", Autonomous: "autonomous", Healthy: "healthy" };
export const ORDER = new Intl.Collator("en", { numeric: true });

export const boardOf = ({ metadata, usage = {}, problems = [], workloads = [], ...rest }) => ({
  zone: "", model: "", ...rest, usage, name: metadata.name, uid: metadata.uid, level: LEVEL_OF[rest.health], since: new Date(rest.since),
  isOffline: !["Ready", "NotReady"].includes(rest.status),
  problems: problems.map(({ reason, message, since }) => ({ type: reason, summary: reason, why: message, level: LEVEL_OF[rest.health], since: new Date(since) })),
  workloads: workloads.map((w) => ({ restarts: 0, ...w, id: idOf(w) })),
});

export const interruptionOf = ({ node: board = "", zone, type, summary, start, end }) => ({ board, zone, type, summary, from: new Date(start), to: end && new Date(end) });

/* Return the parts of a pod or a pod template that connect it to Services, node ports and volumes. */
export const connectionsOf = ({ metadata, spec }) => ({
  labels: metadata?.labels, claims: (spec.volumes || []).flatMap(({ persistentVolumeClaim }) => persistentVolumeClaim?.claimName || []),
  hostPorts: spec.containers.flatMap(({ ports = [] }) => ports).map((each) => ({ ...each, port: spec.hostNetwork ? each.containerPort : each.hostPort })).filter(({ port }) => port).slice(0, 20),
});

export const claimOf = ({ metadata: { name, namespace, annotations }, spec, status = {} }) => ({
  name, namespace, phase: status.phase || "Pending", size: status.capacity?.storage || "Bound", storageClass: spec.storageClassName,
  node: annotations?.["volume.kubernetes.io/selected-node"],
});

export const volumeOf = ({ metadata: { name, namespace }, ...rest }) => ({ copies: [], ...rest, name, namespace });

export const workloadOf = (kind, { metadata: { name, namespace, uid, annotations }, spec, status = {} }) => ({
  kind, name, namespace, uid, id: idOf({ kind, name, namespace }), rolloutPolicy: annotations?.["edgekube.io/rollout-policy"],
  ...connectionsOf(spec.template), claimPrefixes: spec.volumeClaimTemplates?.map(({ metadata }) => `${metadata?.name}-${name}-`),
  deletesClaimsWhenScaled: spec.persistentVolumeClaimRetentionPolicy?.whenScaled === "Delete",
  whyNoRestart: spec.paused ? "To restart it, first resume its paused rollout." : spec.updateStrategy?.type === "OnDelete" && "Its update strategy is OnDelete, so it restarts only when you delete its pods.",
  image: (spec.template.spec.containers[0].image || "").split("@")[0].split("/").pop().replace(":", " "),
  want: (kind === "DaemonSet" ? status.desiredNumberScheduled : spec.replicas) || 0, have: status.numberReady || status.readyReplicas || 0,
});

/* Convert a join request. Ignore requests that the server did not create, because their annotations could be forged. */
export function joinRequestOf(request) {
  const { metadata, spec, status } = request, note = (name) => metadata.annotations?.[`edgekube.io/${name}`] || "";
  return spec.username === "system:edgekube-join" && note("join-reason") && {
    request, uid: metadata.uid, name: note("join-name"), code: note("join-code"), serial: note("board-serial"), model: note("board-model"),
    address: note("join-address"), reason: note("join-reason"), message: note("join-message"), needsPin: note("join-needs-pin") === "true",
    requestedAt: new Date(metadata.creationTimestamp), decision: status?.conditions?.at(-1),
  };
}

/* Return the workload that owns a pod. This must match how the server names workloads in a Board. */
export function ownerOf({ metadata: { name, namespace, labels = {}, ownerReferences = [] } }) {
  const owner = ownerReferences.find((o) => o.controller && o.kind !== "Node" && /^\w{1,63} [a-z0-9][a-z0-9.-]{0,252}$/.test(`${o.kind} ${o.name}`));
  const suffix = `-${labels["pod-template-hash"]}`;
  if (owner?.kind === "ReplicaSet" && owner.name.endsWith(suffix)) return { namespace, kind: "Deployment", name: owner.name.slice(0, -suffix.length) };
  return { namespace, kind: owner?.kind || "Pod", name: owner?.name || name };
}

/* Describe the nodes of a namespace's pods for a user who may not read Boards. Only their names and these pods are known. */
function boardsOfPods(pods, problems) {
  const active = pods.filter(({ metadata, spec, status }) => spec.nodeName && !metadata.deletionTimestamp && !["Succeeded", "Failed"].includes(status.phase));
  const readyOf = (pod) => pod.status.conditions?.find(({ type }) => type === "Ready") || {};
  const runOf = ([id, own]) => {
    const unready = own.find((pod) => readyOf(pod).status !== "True"), containers = own.flatMap(({ status }) => status.containerStatuses || []);
    return { ...ownerOf(own[0]), id, restarts: containers.reduce((sum, { restartCount = 0 }) => sum + restartCount, 0), unreadyPod: unready?.metadata.name };
  };
  return [...groupBy(active, ({ spec }) => spec.nodeName)].map(([name, own]) => ({
    name, address: own[0].status.hostIP, problems: [], isOffline: own.some((pod) => readyOf(pod).reason === "NodeNotReady"), workloads: [...groupBy(own, (pod) => idOf(ownerOf(pod)))].map(runOf),
    level: problems.find(({ type, nodes }) => type === "NodeNotReady" && nodes.includes(name))?.level,
  }));
}

/* Return every workload with `runs` (the nodes that run it) and `pending` (its unscheduled pods).
   Jobs and standalone pods are not watched, so they are derived from their pods. */
function workloadsOf(sources, boards, problems) {
  const declared = [sources.deployments, sources.statefulSets, sources.daemonSets].flatMap((source) => source.all);
  const found = new Map(declared.map((w) => [w.id, { ...w, runs: [], pending: [] }]));
  const count = ({ namespace, kind, name, id = idOf({ namespace, kind, name }) }, isReady) => {
    if (!found.has(id)) found.set(id, { namespace, kind, name, id, image: kind, want: 0, have: 0, runs: [], pending: [] });
    const w = found.get(id);
    if (!w.uid) { w.want++; w.have += isReady; }
    return w;
  };
  for (const board of boards) for (const run of board.workloads) count(run, !run.unreadyPod && !board.isOffline).runs.push({ board, run });
  for (const pod of sources.pods.all.filter(({ spec }) => !spec.nodeName)) count(ownerOf(pod), false).pending.push(pod);
  const urgency = (p) => (p.isSilenced ? 0 : p.level === "critical" ? 2 : 1);
  for (const problem of [...problems].sort((a, b) => urgency(a) - urgency(b))) (found.get(problem.id) || count(problem, false)).problem = problem;
  for (const w of found.values()) for (const { run } of w.runs) run.problem = w.problem;
  return [...found.values()].sort((a, b) => !a.problem - !b.problem || (a.have >= a.want) - (b.have >= b.want) || ORDER.compare(a.name, b.name));
}

/* Add the text from the list to a Board's problems, and omit the silenced ones. A silenced outage counts as expected.
   An unchanged result keeps its identity, so that it is not drawn again. */
const described = new WeakMap();
function withText(board, listed) {
  const all = board.problems.map((p) => listed.find(({ type }) => type === p.type) || p);
  const problems = all.flatMap((p) => (!p.isSilenced ? p : board.status === "Ready" ? [] : { ...p, level: "autonomous" }));
  const level = all.some((p) => p.isSilenced) ? LEVELS[worst(problems)] : board.level;
  if (JSON.stringify(problems) !== JSON.stringify(described.get(board)?.problems)) described.set(board, { ...board, problems, level });
  return described.get(board);
}

export function fleetOf(sources, namespace) {
  const problems = sources.problems.all, joinRequests = sources.joinRequests.all.filter(Boolean), causes = problems.filter((p) => !p.foldedInto);
  const bySubject = groupBy(problems, ({ id }) => id), problemsOf = (kind, { namespace = "", name }) => bySubject.get(idOf({ namespace, kind, name })) || [];
  const boards = sources.boards.all.map((b) => (b.problems.length ? withText(b, problemsOf("Node", b)) : b));
  // The page of a workload already shows which of its nodes are offline.
  const shown = problems.filter((p) => p.isWorkload && !p.isSilenced && !(p.foldedInto && p.type === "NodeNotReady"));
  const workloads = workloadsOf(sources, namespace ? boardsOfPods(sources.pods.all, problems) : boards, shown);
  const byNamespace = (items) => { const groups = groupBy(items, (item) => item.namespace); return (name) => groups.get(name) || []; };
  return {
    workloadsIn: byNamespace(workloads), servicesIn: byNamespace(sources.services.all), ingressesIn: byNamespace(sources.ingresses.all),
    boards, workloads, joinRequests, interruptions: sources.interruptions.all, tasks: causes.filter((p) => !p.isSilenced), silenced: causes.filter((p) => p.isSilenced).length,
    volumesIn: byNamespace(sources.volumes.all.map((volume) => ({ ...volume, tasks: problemsOf("Volume", volume).filter((p) => !p.isSilenced) }))),
    waiting: joinRequests.filter((a) => !a.decision).length, isLarge: boards.length > 24, board: (name) => boards.find((b) => b.name === name),
  };
}
