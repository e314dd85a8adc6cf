// The overview page: the overall status, the problems to fix, and all nodes.

import { recentInterruptions } from "./history.js";
import { Joining } from "./joining.js";
import { ORDER } from "./model.js";
import { Command, Denied, Icon, StatusLight, NotFound, Picture, Memo, html } from "./parts.js";
import { Apps, visible } from "./resources.js";
import { set, sources, state } from "./state.js";
import { LEVELS, worst } from "./tasks.js";
import { Tray } from "./tray.js";
import { count, day, nonBreaking, plural, sentence } from "./words.js";
import { Workloads } from "./workloads.js";

const MAX_SHOWN = 12;

const isUnknown = () => sources.problems.isDenied || !sources.problems.isListed;

/* Return the level of the whole page. It is never healthy while problems may be missing from the list. */
export function overallLevel() {
  const { tasks } = state.fleet, level = LEVELS[worst(tasks.filter((t) => t.level !== "autonomous"))];
  return level === "healthy" && (isUnknown() || tasks.some((t) => t.type === "ChecksPending")) ? "gone" : level;
}

function verdict(tasks) {
  const { silenced } = state.fleet, first = tasks.filter((t) => t.level === tasks[0].level);
  if (isUnknown()) return "The list of problems is not available.";
  if (!tasks.length) return silenced ? `${plural(silenced, "problem is", "problems are")} silenced.` : "Everything is all right.";
  if (first[0].level === "warning") return `${plural(first.length, "problem needs", "problems need")} attention.`;
  return first.length > 2 && first[0].level === "critical" ? `${first.length} problems need attention now.` : first.slice(0, 2).map((t) => `${t.title}.`).join(" ");
}

export function Fleet() {
  const { boards, tasks, isLarge, waiting } = state.fleet, workloads = visible(state.fleet.workloads);
  if (sources.boards.isDenied) {
    return html`<h1 tabindex="-1">You do not have permission to view boards.</h1><p>An administrator can grant it with this command:</p>
      <${Command} text="kubectl create clusterrolebinding NAME-view --clusterrole view --user NAME" />`;
  }
  if (!boards.length && tasks.every((t) => t.type === "NoNodes")) return html`<${Joining} />`;
  return html`<section class="verdict">
      <${StatusLight} level=${overallLevel()} />
      <div><h1 tabindex="-1" aria-live="polite">${verdict(tasks)}</h1><${Summary} tasks=${tasks} /></div>
    </section>
    <div class=${tasks.length ? "overview" : ""}>
      ${tasks.length > 0 && html`<${AllTasks} key="tasks" tasks=${tasks} />`}
      ${isLarge ? html`<div key="tray"><${Tray} boards=${boards} /><${Apps} limit=${MAX_SHOWN} />${workloads.length > 0 && html`<h2>Workloads</h2><${Workloads} list=${workloads.slice(0, MAX_SHOWN)} />`}</div>`
        : html`<section><h2>${plural(boards.length, "board")}</h2><${Cards} boards=${boards}>${waiting > 0 &&
          html`<li><a class="card empty" href="#/joining"><${Icon} name="joining" />${plural(waiting, "board is waiting", "boards are waiting")} to join</a></li>`}<//><${Apps} limit=${MAX_SHOWN} /></section>`}
    </div>`;
}

/* The overview for a user who views only one namespace. It shows nothing about the rest of the cluster. */
export function Namespace() {
  const { workloads, tasks } = state.fleet, { namespace } = state, ready = workloads.filter((w) => w.have >= w.want).length;
  if (sources.pods.isDenied) return html`<h1 tabindex="-1">You do not have permission to view the namespace ${namespace}.</h1>`;
  return html`<section class="verdict">
      <${StatusLight} level=${overallLevel()} />
      <div><h1 tabindex="-1" aria-live="polite">${workloads.length || tasks.length ? verdict(tasks) : "No workloads yet."}</h1>
        <p>Namespace ${namespace}${workloads.length > 0 && `: ${count(ready)} of ${plural(workloads.length, "workload is", "workloads are")} ready`}.</p></div>
    </section>
    ${sources.problems.isDenied && html`<${Denied} what="the causes of problems" />`}
    <div class=${tasks.length ? "overview" : ""}>
      ${tasks.length > 0 && html`<${AllTasks} key="tasks" tasks=${tasks} />`}
      ${workloads.length > 0 && html`<section><h2>Workloads</h2><${Workloads} list=${workloads} /></section>`}
    </div>`;
}

const AllTasks = ({ tasks }) => html`<div><${Tasks} title="Urgent" list=${tasks.filter((t) => t.level === "critical")} />
  <${Tasks} title="Not urgent" list=${tasks.filter((t) => t.level !== "critical")} brief /></div>`;

/* Show how many nodes respond. If there are no problems, also show which SD card will wear out next. */
function Summary({ tasks }) {
  const { boards, workloads } = state.fleet, autonomous = boards.filter((b) => b.level === "autonomous").length;
  const working = boards.filter((b) => b.status === "Ready").length, wanted = visible(workloads).filter((w) => w.want), running = wanted.filter((w) => w.have >= w.want).length;
  const share = (n, all, noun, verb) => (n < all ? `${count(n)} of ${plural(all, noun)} ${verb}${n === 1 ? "s" : ""}` : all === 1 ? `The ${noun} ${verb}s` : `${all === 2 ? "Both" : `All ${count(all)}`} ${noun}s ${verb}`);
  const worn = boards.filter((b) => b.usage.flashWearPercent >= 50).reduce((a, b) => (a?.usage.flashWearPercent > b.usage.flashWearPercent ? a : b), null);
  const interruptions = recentInterruptions(1).length;
  return html`<p>${boards.length ? share(working, boards.length, "board", "respond") : "No board has joined yet"}${autonomous > 0 && `, and ${plural(autonomous, "board is", "boards are")} offline`}.${" "}
      ${!tasks.length && !autonomous && wanted.length > 0 && `${share(running, wanted.length, "workload", "run")}. `}
      ${interruptions > 0 && html`<a href="#/history" onClick=${() => set({ period: 1 })}>${plural(interruptions, "interruption")} in 24 hours</a>`}</p>
    ${!tasks.length && worn && html`<p>Plan to replace the SD card of <a href="#/board/${worn.name}">${worn.name}</a>. ${nonBreaking(`${worn.usage.flashWearPercent} %`)} of its lifetime is used.</p>`}`;
}

function Tasks({ title, list, brief }) {
  const shown = state.showsAllTasks ? list : list.slice(0, MAX_SHOWN);
  return list.length > 0 && html`<section><h2>${title}</h2><ul class="tasks">${shown.map((t) => html`<${Task} key=${t.id + t.type} task=${t} brief=${brief} />`)}</ul>
    ${shown.length < list.length && html`<button class="more" onClick=${() => set({ showsAllTasks: true })}>Show ${count(list.length - shown.length)} more</button>`}</section>`;
}

const Task = ({ task: t, brief, board = t.kind === "Node" && state.fleet.board(t.name || t.members[0]) }) => html`<li class="task">
  ${board && state.fleet.isLarge ? html`<${Memo} of=${t} draw=${() => html`<${Picture} board=${board} part=${t.part} />`} />` : html`<${StatusLight} level=${t.level} />`}
  <div><div class="title"><h3><a href=${t.href}>${t.title}</a></h3>${t.since && html`<small>since ${day(t.since)}</small>`}</div>
    ${t.members.length ? html`<p class="why">${t.members.slice(0, 8).map((name) => html`<span class="name">${name}</span> `)}${t.members.length > 8 && "…"}</p>` : !brief && html`<p class="why">${nonBreaking(t.why)}</p>`}
    ${t.affects.length > 0 && html`<p class="why">Affects ${t.affects.slice(0, 8).map(({ kind, namespace, name }) => `${kind} ${namespace && `${namespace}/`}${name}`).join(", ")}${t.affects.length > 8 && "…"}</p>`}
    <p>${nonBreaking(t.run ? t.fix : t.fix.replace(/:$/, "."))}</p>${t.run && (!brief || t.fix.endsWith(":")) && html`<${Command} text=${t.run} />`}</div></li>`;

/* Each meter is [label, usage field, unit, limit]. A card shows the first four that its board measures. */
const METERS = [["Temp", "temperatureCelsius", "°C", 80], ["Disk", "diskPercent", "%", 85], ["Wear", "flashWearPercent", "%", 90], ["Memory", "memoryPercent", "%", 95], ["CPU", "cpuPercent", "%"]];
const Meters = ({ board: { usage, isOffline } }) => html`<dl class="meters ${isOffline ? "known" : ""}">${METERS.filter(([, key]) => key in usage).slice(0, 4).map(([label, key, unit, limit]) =>
  html`<div class=${usage[key] >= limit ? "over" : ""}><dt>${label}</dt><dd>${nonBreaking(`${usage[key]} ${unit}`)}<span class="track"><i style="width:${Math.max(0, usage[key])}%"></i></span></dd></div>`)}</dl>`;

const Cards = ({ boards, children }) => html`<ul class="cards">${[...boards].sort((a, b) => worst([a]) - worst([b]) || ORDER.compare(a.name, b.name)).map((b) =>
  html`<${Memo} key=${b.name} of=${b.problems.length ? {} : b} draw=${() => html`<${Card} board=${b} />`} />`)}${children}</ul>`;

const Card = ({ board: b, runs = visible(b.workloads) }) => html`<li><a class="card" href="#/board/${b.name}">
  <${Picture} board=${b} part=${b.problems[0]?.part} />
  <div><b>${b.name}</b> <small>${b.zone}</small><span class="says"><${StatusLight} level=${b.level} />${sentence(b)}</span></div>
  <${Meters} board=${b} /><small class="runs">${runs.slice(0, 5).map((w) => w.name).join(", ")}${runs.length > 5 && ` and ${runs.length - 5} more`}</small></a></li>`;

/* The page for one zone, such as a shop or a house. It lists the nodes in that zone. */
export function Zone({ path: [name] }) {
  const boards = state.fleet.boards.filter((b) => b.zone === name), healthy = boards.filter((b) => b.level === "healthy").length;
  if (!boards.length) return html`<${NotFound} name=${name} />`;
  return html`<h1 tabindex="-1">${name}</h1><p class="says"><${StatusLight} level=${LEVELS[worst(boards)]} />${healthy} of ${plural(boards.length, "board")} ${healthy === 1 ? "is" : "are"} healthy</p><${Cards} boards=${boards} />`;
}

/* The page that lists all nodes with the same type of problem. */
export function Problem({ path: [type] }) {
  const find = (b) => b.problems.find((p) => p.type === type), boards = state.fleet.boards.filter(find), [first] = boards;
  const title = !first ? "No board has this problem now" : `${find(first).summary}: ${plural(boards.length, "board")}`;
  return html`<h1 tabindex="-1">${title}.</h1><${Cards} boards=${boards} />`;
}
