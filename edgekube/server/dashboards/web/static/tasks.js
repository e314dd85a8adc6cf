// The list of problems that the user has to fix. The server supplies the causes and remedies (see remedies.py).

/* The status levels, worst first. */
export const LEVELS = ["critical", "warning", "autonomous", "healthy"];
export const worst = (items) => items.reduce((least, item) => Math.min(least, LEVELS.indexOf(item.level)), 3);

export function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (groups.has(key)) groups.get(key).push(item); else groups.set(key, [item]);
  }
  return groups;
}

/* Return [level, status text] for a workload on one node. */
export function runState({ board, run }) {
  if (board.isOffline) return board.level === "autonomous" ? ["autonomous", "was running when its node went offline"] : ["critical", "its node is offline"];
  if (run.problem?.nodes.includes(board.name)) return ["critical", run.problem.what];
  return run.reason ? ["gone", "is not ready yet"] : ["healthy", "is running"];
}

/* Return the tasks, worst and newest first. Three or more nodes with the same problem share one task. */
export function tasksOf(boards, workloads, serverTasks, volumes) {
  const each = boards.flatMap((board) => board.problems.filter((p) => p.remedy).map((p) => ({
    problem: p, board, boards: 1, level: p.level, since: p.since, part: p.part, why: p.message, fix: p.remedy, run: p.command, docs: p.docs,
    title: `${board.name} ${p.singular}`, href: `#/board/${board.name}`,
  })));
  const groups = groupBy(each, ({ problem, board }) => (problem.type === "ZoneOffline" ? `ZoneOffline ${board.zone}` : problem.type));
  const found = [...groups.values()].flatMap((group) => {
    const { problem, board } = group[0], shared = { ...group[0], boards: group.length, since: new Date(Math.min(...group.map((t) => t.since))) };
    if (problem.type === "ZoneOffline") return { ...shared, level: "warning", title: `${board.zone} ${problem.singular}`, href: `#/zone/${board.zone}` };
    if (group.length < 3) return group;
    const same = (field) => group.every((t) => t[field] === shared[field]) && shared[field];
    return { ...shared, title: `${group.length.toLocaleString("en")} ${problem.plural}`, names: group.map((t) => t.board.name), run: same("run"),
      fix: same("fix") || "Open each board's page to see how to fix it.", href: `#/problem/${encodeURIComponent(problem.type)}` };
  });
  for (const w of workloads) if (w.problem) found.push({ ...w.problem, title: `${w.name} ${w.problem.what}`, href: `#/workload/${w.id}` });
  // The problems of servers and volumes come first within their level, because they can cause the others.
  return [...serverTasks, ...volumes.flatMap(({ tasks }) => tasks), ...found.sort((a, b) => b.since - a.since)].sort((a, b) => worst([a]) - worst([b]));
}
