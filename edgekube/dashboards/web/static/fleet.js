// The first page: the verdict, what to do, and every board.

import { recentInterruptions } from "./history.js";
import { Joining } from "./joining.js";
import { ORDER } from "./model.js";
import { Command, Icon, Lamp, NotFound, Picture, Still, html } from "./parts.js";
import { set, sources, state } from "./state.js";
import { LEVELS, worst } from "./tasks.js";
import { Tray } from "./tray.js";
import { count, day, glue, plural, sentence } from "./words.js";
import { Workloads } from "./workloads.js";

const MAX_SHOWN = 12;

function verdict(tasks) {
  const now = tasks.filter((t) => t.level === "down"), cutOff = tasks.filter((t) => t.problem?.type === "CutOff"), first = now.length ? now : cutOff;
  if (!tasks.length) return "Everything is all right.";
  if (!first.length) return `Everything runs. ${plural(tasks.length, "thing needs", "things need")} a look.`;
  if (first.length < 3) return `${first.map((t) => t.title).join(", ")}.`;
  return now.length ? `${now.length} things need you now.` : `${cutOff.length} places are cut off.`;
}

export function Fleet() {
  const { boards, workloads, tasks, isLarge, waiting } = state.fleet;
  if (sources.boards.isDenied) {
    return html`<h1 tabindex="-1">You may not see boards.</h1><p>An administrator can allow it:</p>
      <${Command} text="kubectl create clusterrolebinding NAME-view --clusterrole view --user NAME" />`;
  }
  if (!boards.length) return html`<${Joining} />`;
  return html`<section class="verdict">
      <${Lamp} level=${LEVELS[worst(tasks)]} />
      <div><h1 tabindex="-1" aria-live="polite">${verdict(tasks)}</h1><${Summary} tasks=${tasks} /></div>
    </section>
    <div class=${tasks.length ? "overview" : ""}>
      ${tasks.length > 0 && html`<div key="tasks"><${Tasks} title="Now" list=${tasks.filter((t) => t.level === "down")} />
        <${Tasks} title="When you have time" list=${tasks.filter((t) => t.level !== "down")} brief /></div>`}
      ${isLarge ? html`<div key="tray"><${Tray} boards=${boards} />${workloads.length > 0 && html`<h2>Workloads</h2><${Workloads} list=${workloads.slice(0, MAX_SHOWN)} />`}</div>`
        : html`<section><h2>${plural(boards.length, "board")}</h2><${Cards} boards=${boards}>${waiting > 0 &&
          html`<li><a class="card empty" href="#/joining"><${Icon} name="joining" />${plural(waiting, "board wants", "boards want")} to join</a></li>`}<//></section>`}
    </div>`;
}

/* How many work; and on a good day, what will be due next. */
function Summary({ tasks }) {
  const { boards, workloads } = state.fleet, alone = boards.filter((b) => b.level === "alone").length;
  const working = boards.filter((b) => b.status === "Ready").length + alone, wanted = workloads.filter((w) => w.want), running = wanted.filter((w) => w.have >= w.want).length;
  const share = (n, all, noun, verb) => (n < all ? `${count(n)} of ${plural(all, noun)} ${verb}${n === 1 ? "s" : ""}` : all === 1 ? `The ${noun} ${verb}s` : `${all === 2 ? "Both" : `All ${count(all)}`} ${noun}s ${verb}`);
  const worn = boards.filter((b) => b.usage.flashWearPercent >= 50).reduce((a, b) => (a?.usage.flashWearPercent > b.usage.flashWearPercent ? a : b), null);
  const interruptions = recentInterruptions(1).length;
  return html`<p>${share(working, boards.length, "board", "work")}${alone > 0 && `, ${alone} of them on ${alone === 1 ? "its" : "their"} own without a link`}.${" "}
      ${!tasks.length && !alone && wanted.length > 0 && `${share(running, wanted.length, "workload", "run")}. `}
      ${interruptions > 0 && html`<a href="#/history" onClick=${() => set({ period: 1 })}>${plural(interruptions, "interruption")} in 24 hours</a>`}</p>
    ${!tasks.length && worn && html`<p>Next to do: a new memory card for <a href="#/board/${worn.name}">${worn.name}</a>. ${glue(`${worn.usage.flashWearPercent} %`)} of its life is used.</p>`}`;
}

function Tasks({ title, list, brief }) {
  const shown = state.showsAllTasks ? list : list.slice(0, MAX_SHOWN);
  return list.length > 0 && html`<section><h2>${title}</h2><ul class="tasks">${shown.map((t) => html`<${Task} key=${t.href + t.problem?.type} task=${t} brief=${brief} />`)}</ul>
    ${shown.length < list.length && html`<button class="more" onClick=${() => set({ showsAllTasks: true })}>Show ${count(list.length - shown.length)} more</button>`}</section>`;
}

const Task = ({ task: t, brief }) => html`<li class="task">
  ${t.board && state.fleet.isLarge ? html`<${Still} of=${t.problem} draw=${() => html`<${Picture} board=${t.board} part=${t.part} />`} />` : html`<${Lamp} level=${t.level} />`}
  <div><div class="title"><h3><a href=${t.href}>${t.title}</a></h3>${t.since && html`<small>since ${day(t.since)}</small>`}</div>
    ${t.names ? html`<p class="why">${t.names.slice(0, 8).map((name) => html`<span class="name">${name}</span> `)}${t.names.length > 8 && "…"}</p>` : !brief && html`<p class="why">${glue(t.why)}</p>`}
    <p>${glue(t.run ? t.fix : t.fix.replace(/:$/, "."))}</p>${t.run && (!brief || t.fix.endsWith(":")) && html`<${Command} text=${t.run} />`}</div></li>`;

/* Warm, full, worn: the first four that a board can measure, with the limit of each. */
const METERS = [["Chip", "temperatureCelsius", "°C", 80], ["Disk", "diskPercent", "%", 85], ["Wear", "flashWearPercent", "%", 90], ["Memory", "memoryPercent", "%", 95], ["CPU", "cpuPercent", "%"]];
const Meters = ({ board: { usage, isSilent } }) => html`<dl class="meters ${isSilent ? "known" : ""}">${METERS.filter(([, key]) => key in usage).slice(0, 4).map(([label, key, unit, limit]) =>
  html`<div class=${usage[key] >= limit ? "over" : ""}><dt>${label}</dt><dd>${glue(`${usage[key]} ${unit}`)}<span class="track"><i style="width:${Math.max(0, usage[key])}%"></i></span></dd></div>`)}</dl>`;

const Cards = ({ boards, children }) => html`<ul class="cards">${[...boards].sort((a, b) => worst([a]) - worst([b]) || ORDER.compare(a.name, b.name)).map((b) =>
  html`<${Still} key=${b.name} of=${b.problems.length ? {} : b} draw=${() => html`<${Card} board=${b} />`} />`)}${children}</ul>`;

const Card = ({ board: b }) => html`<li><a class="card" href="#/board/${b.name}">
  <${Picture} board=${b} part=${b.problems[0]?.part} />
  <div><b>${b.name}</b> <small>${b.place}</small><span class="says"><${Lamp} level=${b.level} />${sentence(b)}</span></div>
  <${Meters} board=${b} /><small class="runs">${b.workloads.slice(0, 5).map((w) => w.name).join(", ")}${b.workloads.length > 5 && ` and ${b.workloads.length - 5} more`}</small></a></li>`;

/* All boards of one shop, field or house: the step between a thousand boards and one. */
export function Place({ path: [name] }) {
  const boards = state.fleet.boards.filter((b) => b.place === name), well = boards.filter((b) => b.level === "well").length;
  if (!boards.length) return html`<${NotFound} name=${name} />`;
  return html`<h1 tabindex="-1">${name}</h1><p class="says"><${Lamp} level=${LEVELS[worst(boards)]} />${well} of ${plural(boards.length, "board")} ${well === 1 ? "is" : "are"} well</p><${Cards} boards=${boards} />`;
}

/* All boards that have one problem. */
export function Problem({ path: [type] }) {
  const find = (b) => b.problems.find((p) => p.type === type), boards = state.fleet.boards.filter(find), [first] = boards;
  const title = !first ? "No board has this problem now" : boards.length > 1 ? `${count(boards.length)} ${find(first).plural}` : `${first.name} ${find(first).singular}`;
  return html`<h1 tabindex="-1">${title}.</h1><${Cards} boards=${boards} />`;
}
