// The status levels, and the conversion of the server's problems into the tasks that the pages show.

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
  return run.unreadyPod ? ["gone", "is not ready yet"] : ["healthy", "is running"];
}

export const idOf = ({ namespace, kind, name }) => `${namespace}/${kind.toLowerCase()}/${name}`;

/* The reasons that mark each part in the picture of a board. */
const PARTS = {
  power: ["Offline", "UnderVoltage"],
  chip: ["MemoryPressure", "PIDPressure", "Throttled", "HighTemperature"],
  card: ["DiskPressure", "FlashWorn", "ReadonlyFilesystem", "DiskErrors", "SlowDisk", "WatchdogInactive", "MemoryCgroupMissing"],
  net: ["ExpectedOffline", "ZoneOffline", "Joining", "NetworkUnavailable", "OverBudget", "WeakWifi", "ClockUnsynchronized"],
};

/* Convert a Problem. The `id` of the result is that of its subject. */
export function taskOf({ subject, reason, severity, title, summary, message, remedy, command, since, values, ...rest }) {
  const { kind, name } = subject, isWorkload = "desired" in values, sentence = summary.replace(/(: .*|\.)$/, "");
  const pages = { Node: name ? `board/${name}` : `problem/${reason}`, Zone: `zone/${name}`, Volume: "volumes", Service: "services", Ingress: "services" };
  return {
    ...rest, ...subject, id: idOf(subject), type: reason, isWorkload, level: severity === "Info" ? "autonomous" : severity.toLowerCase(),
    title: sentence, what: sentence.split(" ").slice(2).join(" "), summary: title, why: message, fix: remedy, run: command, since: since && new Date(since),
    part: Object.keys(PARTS).find((part) => PARTS[part].includes(reason)), href: `#/${isWorkload ? `workload/${idOf(subject)}` : pages[kind] || ""}`,
  };
}
