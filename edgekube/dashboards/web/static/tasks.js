// What a person has to do. The words for boards come from the server; those for workloads are here.

export const LEVELS = ["down", "watch", "alone", "well"];
export const worst = (things) => things.reduce((least, thing) => Math.min(least, LEVELS.indexOf(thing.level)), 3);

export function groupBy(things, keyOf) {
  const groups = new Map();
  for (const thing of things) {
    const key = keyOf(thing);
    if (groups.has(key)) groups.get(key).push(thing); else groups.set(key, [thing]);
  }
  return groups;
}

const PATIENCE_MS = 5 * 6e4;
const describe = (pod) => `describe pod ${pod}`;
const NO_IMAGE = { what: "cannot get its image", why: "The image cannot be pulled.", fix: "Check its name, and that the board reaches the registry:", verb: describe };
const NO_START = { what: "cannot start", why: "A container cannot be made, often for want of a Secret or ConfigMap.", fix: "See what is missing:", verb: describe };
const SLOW = { what: "does not get ready", why: "It has not been ready for over five minutes.", fix: "See what it waits for:", verb: describe };
/* By the reason why a pod is not ready; any other is trouble after PATIENCE_MS. */
const TROUBLES = new Map(Object.entries({
  CrashLoopBackOff: { what: "keeps restarting", why: "Its program ends again and again.", fix: "Read why it ended:", verb: (pod) => `logs --previous ${pod}` },
  OOMKilled: { what: "keeps restarting", why: "It wants more memory than it may have.", fix: "Raise its memory limit. See what it has now:", verb: describe },
  ErrImagePull: NO_IMAGE, ImagePullBackOff: NO_IMAGE, ErrImageNeverPull: NO_IMAGE, InvalidImageName: NO_IMAGE,
  CreateContainerConfigError: NO_START, CreateContainerError: NO_START, RunContainerError: NO_START,
}));

const failureOf = ({ board, run }, now) => run.reason && !board.isSilent && (TROUBLES.get(run.reason) || (now - new Date(run.since) > PATIENCE_MS && SLOW));

/* How a workload is doing on one board: [level, words]. */
export function runState(place, now) {
  if (place.board.isSilent) return place.board.level === "alone" ? ["alone", "runs, no news"] : ["down", "its board is silent"];
  const failure = failureOf(place, now);
  return failure ? ["down", failure.what] : place.run.reason ? ["gone", "is not ready yet"] : ["well", "runs"];
}

/* What is wrong with a workload itself; a silent board has a task of its own. */
export function troubleOf(w, now) {
  const level = w.have ? "watch" : "down", kubectl = (verb) => `kubectl -n ${w.namespace} ${verb}`, failing = w.runs.find((place) => failureOf(place, now));
  if (failing) {
    const { run, board } = failing, { what, why, fix, verb } = failureOf(failing, now);
    return { level, what, fix, since: new Date(run.since), run: kubectl(verb(run.pod)), why: `On ${board.name}${run.restarts > 1 ? `, restarted ${run.restarts} times` : ""}. ${why}` };
  }
  if (w.runs.some(({ board }) => board.isSilent)) return null;
  for (const { metadata, status } of w.pending) {
    const refusal = status?.conditions?.find((c) => c.reason === "Unschedulable");
    if (refusal) return { level, what: "fits on no board", why: refusal.message, since: new Date(metadata.creationTimestamp), fix: "Ask for less, or add a board. See what it asks for:", run: kubectl(describe(metadata.name)) };
  }
  if (!w.failure && !(w.want && !w.have && !w.runs.length && !w.pending.length && now - w.created > PATIENCE_MS)) return null;
  return { level, what: "gets no pods", why: w.failure?.message, since: w.failure && new Date(w.failure.lastTransitionTime), fix: "See why:", run: kubectl(`describe ${w.kind.toLowerCase()} ${w.name}`) };
}

/* Worst and newest first. Boards with the same trouble share a line, so that the list stays short. */
export function tasksOf(boards, workloads) {
  const each = boards.flatMap((board) => board.problems.filter((p) => p.remedy).map((p) => ({
    problem: p, board, boards: 1, level: p.level, since: p.since, part: p.part, why: p.message, fix: p.remedy, run: p.command,
    title: `${board.name} ${p.singular}`, href: `#/board/${board.name}`,
  })));
  const groups = groupBy(each, ({ problem, board }) => (problem.type === "CutOff" ? `CutOff ${board.place}` : problem.type));
  const found = [...groups.values()].flatMap((group) => {
    const { problem, board } = group[0], shared = { ...group[0], boards: group.length, since: new Date(Math.min(...group.map((t) => t.since))) };
    if (problem.type === "CutOff") return { ...shared, level: "watch", title: `${board.place} ${problem.singular}`, href: `#/place/${board.place}` };
    if (group.length < 3) return group;
    const same = (field) => group.every((t) => t[field] === shared[field]) && shared[field];
    return { ...shared, title: `${group.length.toLocaleString("en")} ${problem.plural}`, names: group.map((t) => t.board.name), run: same("run"),
      fix: same("fix") || "Each board's page says what to do.", href: `#/problem/${encodeURIComponent(problem.type)}` };
  });
  for (const w of workloads) if (w.trouble) found.push({ ...w.trouble, title: `${w.name} ${w.trouble.what}`, href: `#/workload/${w.id}` });
  return found.sort((a, b) => worst([a]) - worst([b]) || b.since - a.since);
}
