// The list of things that a person has to do. The server supplies the causes and remedies (see remedies.py).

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

/* Returns [level, words] for a workload on one board. */
export function runState({ board, run }) {
  if (board.isSilent) return board.level === "alone" ? ["alone", "runs, no news"] : ["down", "its board is offline"];
  if (run.trouble?.nodes.includes(board.name)) return ["down", run.trouble.what];
  return run.reason ? ["gone", "is not ready yet"] : ["well", "runs"];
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
