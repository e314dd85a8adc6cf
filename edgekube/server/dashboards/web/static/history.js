// The history page, which shows interruptions as a timeline and as a list.

import { Choice, html } from "./parts.js";
import { set, sources, state } from "./state.js";
import { groupBy } from "./tasks.js";
import { clockTime, duration, plural, when } from "./words.js";

const HOUR = 36e5, MAX_ROWS = 30, MAX_LINES = 200;
/* Each period is [label, length in hours, hours between axis marks]. */
const PERIODS = [["3 hours", 3, 0.5], ["24 hours", 24, 3], ["7 days", 168, 24]];
const LEGEND = { power: "Power lost or not ready", link: "Offline, but kept running", slow: "Ran with a problem", planned: "Planned stop" };
const CSS_CLASSES = new Map(Object.entries({ Offline: "power", PowerLoss: "power", NotReady: "power", ExpectedOffline: "link", ZoneOffline: "link", ConnectionLoss: "link", Reboot: "planned", Stopped: "planned", ServerDown: "power" }));

export const recentInterruptions = (period) => state.fleet.interruptions.filter((o) => !o.to || state.now - o.to < PERIODS[period][1] * HOUR);

/* Merge similar interruptions that began within a minute in the same zone. Return the newest first. */
function merged(interruptions) {
  const found = [];
  for (const group of groupBy(interruptions, (o) => [o.zone || `/${o.board}`, o.type, !o.to].join()).values()) {
    let last;
    for (const o of group.sort((a, b) => a.from - b.from)) {
      if (last && o.from - last.from < 6e4 && !(Math.abs(o.to - last.to) > 3e5) && !last.boards.includes(o.board)) {
        Object.assign(last, { name: `${o.zone}, ${last.boards.push(o.board)} boards`, href: `#/zone/${o.zone}` });
      } else found.push((last = { ...o, boards: [o.board], name: o.board || "Server", href: o.board && `#/board/${o.board}` }));
    }
  }
  return found.sort((a, b) => b.from - a.from);
}

function Timeline({ list, period: [, hours, step] }) {
  const { now } = state, from = now - hours * HOUR, percent = (t) => (100 * (Math.min(now, Math.max(t, from)) - from)) / (now - from), midnight = new Date(from).setHours(0, 0, 0, 0);
  const marks = Array.from({ length: (hours + 24) / step }, (_, i) => new Date(midnight + i * step * HOUR)).filter((t) => t > from && percent(t) < 95);
  return html`<div class="timeline" aria-hidden="true">
    <div class="hours">${marks.map((t) => html`<span style="left:${percent(t)}%">${step < 24 ? clockTime(t) : t.toDateString().slice(0, 3)}</span>`)}<span style="left:100%">now</span></div>
    ${[...groupBy(list, (o) => o.name)].slice(0, MAX_ROWS).map(([name, own]) => html`<div class="row"><b>${name}</b><div>${marks.map((t) => html`<u style="left:${percent(t)}%"></u>`)}${own.reverse().map((o) =>
      html`<i class="span ${CSS_CLASSES.get(o.type) || "slow"} ${o.to ? "" : "open"}" title="${o.summary}, ${duration(o.from, o.to)}" style="left:${percent(o.from)}%;width:${percent(o.to || now) - percent(o.from)}%"></i>`)}</div></div>`)}</div>`;
}

export function History() {
  if (sources.interruptions.isDenied) return html`<h1 tabindex="-1">You do not have permission to view the history.</h1>`;
  const all = recentInterruptions(state.period), list = merged(all), open = all.filter((o) => !o.to).length, period = PERIODS[state.period];
  return html`<div class="bar"><h1 tabindex="-1">${all.length ? plural(all.length, "interruption") : "No interruptions recorded"} in ${period[0]}${open > 0 && `, ${open} ongoing`}.</h1>
      <${Choice} label="Period" options=${PERIODS.map(([name], i) => [i, name])} value=${state.period} choose=${(i) => set({ period: i })} /></div>
    ${list.length > 0 && html`<div class="bar legend">${Object.entries(LEGEND).map(([cssClass, text]) => html`<span><i class="span ${cssClass}"></i>${text}</span>`)}</div>
      <${Timeline} list=${list} period=${period} /><h2>Details</h2>
      <ol class="events wide">${list.slice(0, MAX_LINES).map((o) => html`<li><time>${when(o.from)}</time><span><b>${o.href ? html`<a href=${o.href}>${o.name}</a>` : o.name}</b>: ${o.summary}, ${duration(o.from, o.to)}${!o.to && " so far"}</span></li>`)}</ol>`}
    <p class="muted more">The server keeps the last 1,000 interruptions on its disk, so they survive a restart. To list them, run <code>kubectl get interruptions</code></p>`;
}
