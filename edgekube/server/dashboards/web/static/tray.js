// The tray is the overview of a large fleet: a grid with one small cell per node, grouped by zone.
// Zones with problems come first and are shown larger, with their names. The others follow in alphabetical order.

import { ORDER } from "./model.js";
import { Choice, Component, html } from "./parts.js";
import { set, state } from "./state.js";
import { LEVELS, groupBy, worst } from "./tasks.js";
import { plural } from "./words.js";

const LEVEL_WORDS = { critical: ["critical", "critical"], warning: ["needs attention", "need attention"], autonomous: ["autonomous", "autonomous"], healthy: ["healthy", "healthy"] };
const dataPercent = (b) => (b.dataBudgetBytes ? Math.floor((100 * (b.usage.dataTodayBytes ?? 0)) / b.dataBudgetBytes) : 0);
/* The ways to color the cells. The value comes from `read` if present, otherwise from the usage field named by the key. */
const COLOR_MODES = {
  state: { label: "State" },
  temperatureCelsius: { label: "Temperature", steps: [45, 55, 65, 75], limit: 80, unit: " °C" },
  diskPercent: { label: "Disk", steps: [30, 45, 60, 75], limit: 85, unit: " %" },
  flashWearPercent: { label: "Card wear", steps: [20, 40, 60, 75], limit: 90, unit: " %" },
  memoryPercent: { label: "Memory", steps: [30, 50, 70, 85], limit: 95, unit: " %" },
  data: { label: "Data budget", steps: [20, 40, 60, 80], limit: 100, unit: " %", read: dataPercent },
};
const MAX_NAMED_ZONES = 24;

const valueOf = (b) => (b.isOffline ? undefined : COLOR_MODES[state.colorMode].read?.(b) ?? b.usage[state.colorMode]);
const isBad = (b) => (state.colorMode === "state" ? b.level !== "healthy" : valueOf(b) >= COLOR_MODES[state.colorMode].limit);

/* Return [CSS class, status text] for a node in the selected color mode. */
function cellOf(b) {
  const { colorMode, only } = state, { steps, unit } = COLOR_MODES[colorMode], value = valueOf(b);
  if (colorMode === "state") return [`is-${b.level}${only && only !== b.level ? " dim" : ""}`, b.problems[0]?.summary || "Working"];
  if (value === undefined) return ["is-gone", "no data"];
  return [isBad(b) ? "is-warning" : `heat-${steps.filter((step) => value >= step).length}`, value + unit];
}

/* One zone. It renders again only when one of its nodes or the view has changed. */
class TrayZone extends Component {
  shouldComponentUpdate({ boards, ...rest }) {
    const before = this.props;
    return Object.keys(rest).some((key) => rest[key] !== before[key]) || boards.length !== before.boards.length || boards.some((b, i) => b !== before.boards[i]);
  }
  render({ zone, boards, isNamed, letter, tab }) {
    const cells = [...boards].sort((a, b) => ORDER.compare(a.name, b.name)).map((b) => [b.name, ...cellOf(b)]);
    if (isNamed) {
      return html`<div class="zone ${boards.length > 15 ? "large" : ""}"><h3>${zone || "No zone"}</h3><div>${cells.map(([name, cssClass, statusText], i) =>
        html`<a key=${name} class="cell ${cssClass}" href="#/board/${name}" tabindex=${i ? -1 : tab} data-says="${name}: ${statusText}" aria-label="${name}: ${statusText}"></a>`)}</div></div>`;
    }
    return html`<a href="#/zone/${zone}" class=${boards.length > 5 ? "large" : ""} tabindex=${tab} data-says=${zone} aria-label="${zone}, ${plural(boards.length, "board")}">${letter && html`<b>${letter}</b>`}${
      cells.map(([name, cssClass, statusText]) => html`<i key=${name} class="cell ${cssClass}" data-says="${name}: ${statusText}"></i>`)}</a>`;
  }
}

export function Tray({ boards }) {
  const { colorMode, only } = state, zones = [...groupBy(boards, (b) => b.zone)].sort((a, b) => ORDER.compare(a[0], b[0]));
  const rank = ([, own]) => (colorMode === "state" ? worst(own) : -Math.max(0, ...own.filter(isBad).map(valueOf)));
  const parts = groupBy(zones, ([zone, own]) => !zone || zones.length <= MAX_NAMED_ZONES || own.some(isBad));
  const named = (parts.get(true) || []).sort((a, b) => rank(a) - rank(b)), rest = parts.get(false) || [], letter = (i) => rest[i]?.[0][0].toUpperCase();
  const draw = ([zone, own], more) => html`<${TrayZone} key=${zone} zone=${zone} boards=${own} view=${colorMode + only} tab=${zone === (named[0] || rest[0])[0] ? 0 : -1} ...${more} />`;
  return html`<section><div class="bar"><h2>${plural(boards.length, "board")}</h2>
      <${Choice} label="Color the boards by" options=${Object.entries(COLOR_MODES).filter(([key]) => key !== "data" || boards.some((b) => b.dataBudgetBytes)).map(([key, { label }]) => [key, label])} value=${colorMode} choose=${(key) => set({ colorMode: key, only: null })} /></div>
    <div class="bar legend">${colorMode === "state" ? html`<${Levels} boards=${boards} />` : html`<${Ramp} ...${COLOR_MODES[colorMode]} />`}</div>
    <div onMouseOver=${showReadout} onFocusIn=${showReadout} onKeyDown=${moveFocus}>
      <div class="tray">${named.map((each) => draw(each, { isNamed: true }))}</div>
      <div class="bar small">${rest.length > 0 && html`<h3>${plural(rest.length, "zone")} ${colorMode === "state" ? "without problems" : "below the limit"}</h3>`}<span id="readout"></span></div>
      <div class="rest">${rest.map((each, i) => draw(each, { letter: letter(i) !== letter(i - 1) && letter(i) }))}</div></div>
  </section>`;
}

const Levels = ({ boards }) => LEVELS.map((level) => html`<button aria-pressed=${state.only === level} onClick=${() => set({ only: state.only === level ? null : level })}>
  <span class="cell is-${level}"></span>${plural(boards.filter((b) => b.level === level).length, ...LEVEL_WORDS[level])}</button>`);

const Ramp = ({ steps, limit, unit }) => html`<span>under ${steps[0]}${unit}</span><span class="ramp">${[0, 1, 2, 3, 4].map((i) => html`<i class="cell heat-${i}"></i>`)}</span>
  <span>over ${steps[3]}${unit}</span><span><i class="cell is-warning"></i> too high, ${limit}${unit} or more</span><span><i class="cell is-gone"></i> no data</span>`;

function showReadout({ target }) {
  if (target.dataset.says) document.getElementById("readout").textContent = target.dataset.says;
}

/* Move the focus with the arrow keys. The whole tray is a single stop for the Tab key. */
function moveFocus(event) {
  const step = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[event.key];
  if (!step) return;
  event.preventDefault();
  const from = event.target.getBoundingClientRect();
  const near = [...event.currentTarget.querySelectorAll("a")].map((cell) => {
    const to = cell.getBoundingClientRect(), dx = to.x - from.x, dy = to.y - from.y;
    return { cell, ahead: step[0] ? dx * step[0] : dy * step[1], cost: step[0] ? Math.abs(dx) + 99 * Math.abs(dy) : Math.abs(dy) + 0.1 * Math.abs(dx) };
  }).filter((c) => c.ahead > 1).sort((a, b) => a.cost - b.cost)[0];
  if (near) near.cell.focus();
}
