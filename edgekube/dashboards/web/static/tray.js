// Every board of a large fleet as one small board. Places with trouble come first, large and by name; the rest keeps its alphabetical order.

import { ORDER } from "./model.js";
import { Choice, Component, html } from "./parts.js";
import { set, state } from "./state.js";
import { LEVELS, groupBy, worst } from "./tasks.js";
import { plural } from "./words.js";

const LEVEL_WORDS = { down: ["needs you now", "need you now"], watch: ["needs a look", "need a look"], alone: ["on its own", "on their own"], well: ["well", "well"] };
const dataPercent = (b) => (b.dataBudgetBytes ? Math.floor((100 * (b.usage.dataTodayBytes ?? 0)) / b.dataBudgetBytes) : 0);
/* Ways to colour the tray: by what `read` gives, else by that field of a board's usage. */
const LENSES = {
  state: { label: "State" },
  temperatureCelsius: { label: "Heat", steps: [45, 55, 65, 75], limit: 80, unit: " °C" },
  diskPercent: { label: "Disk", steps: [30, 45, 60, 75], limit: 85, unit: " %" },
  flashWearPercent: { label: "Card wear", steps: [20, 40, 60, 75], limit: 90, unit: " %" },
  memoryPercent: { label: "Memory", steps: [30, 50, 70, 85], limit: 95, unit: " %" },
  data: { label: "Data budget", steps: [20, 40, 60, 80], limit: 100, unit: " %", read: dataPercent },
};
const FEW_PLACES = 24;

const valueOf = (b) => (b.isSilent ? undefined : LENSES[state.lens].read?.(b) ?? b.usage[state.lens]);
const isBad = (b) => (state.lens === "state" ? b.level !== "well" : valueOf(b) >= LENSES[state.lens].limit);

/* A board's class and words under the chosen lens. */
function cellOf(b) {
  const { lens, only } = state, { steps, unit } = LENSES[lens], value = valueOf(b);
  if (lens === "state") return [`is-${b.level}${only && only !== b.level ? " dim" : ""}`, b.problems[0]?.summary || "Working"];
  if (value === undefined) return ["is-gone", "no news"];
  return [isBad(b) ? "is-watch" : `heat-${steps.filter((step) => value >= step).length}`, value + unit];
}

/* One place; drawn again only when one of its boards, or the view, has changed. */
class TrayPlace extends Component {
  shouldComponentUpdate({ boards, ...rest }) {
    const before = this.props;
    return Object.keys(rest).some((key) => rest[key] !== before[key]) || boards.length !== before.boards.length || boards.some((b, i) => b !== before.boards[i]);
  }
  render({ place, boards, isNamed, letter, tab }) {
    const cells = [...boards].sort((a, b) => ORDER.compare(a.name, b.name)).map((b) => [b.name, ...cellOf(b)]);
    if (isNamed) {
      return html`<div class="place ${boards.length > 15 ? "large" : ""}"><h3>${place || "Without a place"}</h3><div>${cells.map(([name, look, says], i) =>
        html`<a key=${name} class="cell ${look}" href="#/board/${name}" tabindex=${i ? -1 : tab} data-says="${name}: ${says}" aria-label="${name}: ${says}"></a>`)}</div></div>`;
    }
    return html`<a href="#/place/${place}" class=${boards.length > 5 ? "large" : ""} tabindex=${tab} data-says=${place} aria-label="${place}, ${plural(boards.length, "board")}">${letter && html`<b>${letter}</b>`}${
      cells.map(([name, look, says]) => html`<i key=${name} class="cell ${look}" data-says="${name}: ${says}"></i>`)}</a>`;
  }
}

export function Tray({ boards }) {
  const { lens, only } = state, places = [...groupBy(boards, (b) => b.place)].sort((a, b) => ORDER.compare(a[0], b[0]));
  const rank = ([, own]) => (lens === "state" ? worst(own) : -Math.max(0, ...own.filter(isBad).map(valueOf)));
  const parts = groupBy(places, ([place, own]) => !place || places.length <= FEW_PLACES || own.some(isBad));
  const named = (parts.get(true) || []).sort((a, b) => rank(a) - rank(b)), rest = parts.get(false) || [], letter = (i) => rest[i]?.[0][0].toUpperCase();
  const draw = ([place, own], more) => html`<${TrayPlace} key=${place} place=${place} boards=${own} view=${lens + only} tab=${place === (named[0] || rest[0])[0] ? 0 : -1} ...${more} />`;
  return html`<section><div class="bar"><h2>${plural(boards.length, "board")}</h2>
      <${Choice} label="Colour the boards by" options=${Object.entries(LENSES).filter(([key]) => key !== "data" || boards.some((b) => b.dataBudgetBytes)).map(([key, { label }]) => [key, label])} value=${lens} choose=${(key) => set({ lens: key, only: null })} /></div>
    <div class="bar legend">${lens === "state" ? html`<${Levels} boards=${boards} />` : html`<${Ramp} ...${LENSES[lens]} />`}</div>
    <div onMouseOver=${tell} onFocusIn=${tell} onKeyDown=${walk}>
      <div class="tray">${named.map((each) => draw(each, { isNamed: true }))}</div>
      <div class="bar small">${rest.length > 0 && html`<h3>${plural(rest.length, "place")} ${lens === "state" ? "without trouble" : "below the limit"}</h3>`}<span id="readout"></span></div>
      <div class="rest">${rest.map((each, i) => draw(each, { letter: letter(i) !== letter(i - 1) && letter(i) }))}</div></div>
  </section>`;
}

const Levels = ({ boards }) => LEVELS.map((level) => html`<button aria-pressed=${state.only === level} onClick=${() => set({ only: state.only === level ? null : level })}>
  <span class="cell is-${level}"></span>${plural(boards.filter((b) => b.level === level).length, ...LEVEL_WORDS[level])}</button>`);

const Ramp = ({ steps, limit, unit }) => html`<span>under ${steps[0]}${unit}</span><span class="ramp">${[0, 1, 2, 3, 4].map((i) => html`<i class="cell heat-${i}"></i>`)}</span>
  <span>over ${steps[3]}${unit}</span><span><i class="cell is-watch"></i> too much, from ${limit}${unit}</span><span><i class="cell is-gone"></i> no news</span>`;

function tell({ target }) {
  if (target.dataset.says) document.getElementById("readout").textContent = target.dataset.says;
}

/* Arrow keys in the tray: it is one stop for the Tab key, not a thousand. */
function walk(event) {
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
