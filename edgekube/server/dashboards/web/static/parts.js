// Components that all pages share. Always render data as text, never as HTML, because a node may be compromised.

import { Component, h } from "./vendor/preact.js";
import { nonBreaking } from "./words.js";

export { Component };
export const html = htm.bind(h);

const ICONS = {
  fleet: "M2 5h7v4H2zM11 5h7v4h-7zM2 12h7v4H2zM11 12h7v4h-7z", workloads: "M10 2l7 4v8l-7 4-7-4V6zM3 6l7 4 7-4M10 10v8",
  history: "M2 16h16M4 12h3M10 12h6M4 8h8M15 8h1M4 4h1M8 4h8", joining: "M7 2v5M13 2v5M4 7h12v3a6 6 0 0 1-12 0zM10 16v3",
  services: "M10 2a8 8 0 1 0 0 16 8 8 0 0 0 0-16zM2 10h16M10 2c-4 4-4 12 0 16M10 2c4 4 4 12 0 16",
  volumes: "M3 5c0-4 14-4 14 0s-14 4-14 0v10c0 4 14 4 14 0V5M3 10c0 4 14 4 14 0", open: "M8 4H4v12h12v-4M11 3h6v6M17 3l-8 8",
  search: "M9 3a6 6 0 1 0 0 12A6 6 0 0 0 9 3zM13.5 13.5L18 18",
};
export const Icon = ({ name }) => html`<svg class="icon" viewBox="0 0 20 20" aria-hidden="true"><path d=${ICONS[name]} /></svg>`;
export const StatusLight = ({ level }) => html`<span class="cell is-${level}" aria-hidden="true"></span>`;

/* Board layouts as seen from above. Each part is [x, y, width, height] in millimeters. */
const FULL = { size: [85, 56], chip: [22, 18, 15, 15], memory: [41, 19, 9, 13], card: [-2, 22, 13, 12], power: [7, 49, 9, 8.5], net: [66, 2, 21, 16],
  ports: [[70, 21, 17, 13], [70, 37, 17, 13], [23, 51, 7, 6.5], [35, 51, 7, 6.5]] };
const ZERO = { size: [65, 30], chip: [20, 10, 12, 12], memory: [35, 12, 6, 8], card: [-2, 9, 12, 12], power: [50, 24.5, 8, 7], net: [53, 10, 8, 8],
  ports: [[9, 24, 11, 7.5], [38, 24.5, 8, 7]] };
const PARTS = { power: "power socket", card: "SD card", net: "network", chip: "chip" };

export function Picture({ board, part, label }) {
  const shape = board.model.includes("Zero") ? ZERO : FULL, [w, t] = shape.size, [px, py, pw, ph] = shape[part] || [], middle = px + pw / 2;
  const rect = ([x, y, width, height], name) => html`<rect class=${name} x=${x} y=${y} width=${width} height=${height} rx="1" />`;
  const hole = ([x, y]) => html`<circle class="hole" cx=${x} cy=${y} r="1.5" />`;
  return html`<svg class="picture is-${board.level} ${board.isOffline ? "off" : ""}" viewBox="-2 -1 89 ${label ? t + 20 : 60}" aria-hidden="true">
    <g transform=${shape === ZERO && !label ? "translate(0 13)" : ""}>
      <rect class="mask" width=${w} height=${t} rx="3.5" />
      ${[[3.5, 3.5], [61.5, 3.5], [3.5, t - 3.5], [61.5, t - 3.5]].map(hole)}<path class="pins" d="M7 2.4h50M7 4.9h50" />
      ${rect(shape.memory, "dark")}${shape.ports.map((p) => rect(p, "metal"))}
      ${["net", "power", "card", "chip"].map((name) => name !== part && rect(shape[name], name === "card" ? "dark" : "metal"))}
      ${part && html`<circle class="ring" cx=${middle} cy=${py + ph / 2} r=${Math.hypot(pw, ph) / 2 + 2} />${rect(shape[part], "marked")}`}
      ${label && html`<path class="leader" d="M${middle} ${py + ph / 2 + Math.hypot(pw, ph) / 2 + 2}V${t + 11}" />
        <text x=${middle} y=${t + 17} text-anchor=${px > 50 ? "end" : px < 10 ? "start" : "middle"}>${PARTS[part]}</text>`}
    </g>
  </svg>`;
}

/* Render again only when the `of` property changes. This keeps a page with a thousand nodes fast. */
export class Memo extends Component {
  shouldComponentUpdate(next) { return next.of !== this.props.of; }
  render({ draw }) { return draw(); }
}

/* A shell command with a Copy button. If the clipboard is unavailable, the button selects the text instead. */
export class Command extends Component {
  copy = async () => {
    let copied = "Copied";
    try { await navigator.clipboard.writeText(this.props.text); } catch { getSelection().selectAllChildren(this.code); copied = "Selected"; }
    this.setState({ copied });
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.setState({ copied: null }), 2000);
  };
  componentWillUnmount() { clearTimeout(this.timer); }
  render({ text }, { copied }) {
    // Wrap each word in a span. Otherwise, browsers break lines at hyphens, even inside a flag such as --previous.
    const words = text.split(" ").map((word, i) => html`${i > 0 && " "}<span>${word}</span>`);
    return html`<div class="command"><code ref=${(e) => (this.code = e)}>${words}</code><button onClick=${this.copy} aria-label="Copy: ${text}"><span aria-live="polite">${copied || "Copy"}</span></button></div>`;
  }
}

export const Advice = ({ level, why, fix, run, docs }) => html`<div class="advice is-${level}"><p>${nonBreaking(why)}</p>${fix && html`<p><b>${nonBreaking(fix)}</b></p>`}${run && html`<${Command} text=${run} />`}
  ${docs && html`<p class="docs">Troubleshooting: ${docs}</p>`}</div>`;

/* Show the results of `addressOf`. An app opens in a new tab, and it gets no reference to this page. */
export const Addresses = ({ list }) => html`<ul class="addresses">${list.map(({ text, href }) => html`<li key=${text}>${href
  ? html`<a href=${href} target="_blank" rel="noopener noreferrer"><span>${text}</span><${Icon} name="open" /></a>` : html`<code>${text}</code>`}</li>`)}</ul>`;

export const Details = ({ of }) => html`<ul class="plain">${Object.entries(of).map(([name, value]) => value && html`<li><small>${name}</small><span>${value}</span></li>`)}</ul>`;

export const Choice = ({ label, options, value, choose }) => html`<div class="choice" role="group" aria-label=${label}>${options.map(([key, text]) =>
  html`<button aria-pressed=${key === value} onClick=${() => choose(key)}>${text}</button>`)}</div>`;

export const Denied = ({ what }) => html`<p class="nothing">You do not have permission to view ${what}.</p>`;

export const NotFound = ({ name }) => html`<h1 tabindex="-1">${name} was not found.</h1><p>It may have been removed or renamed. <a href="#/">Go to the overview</a></p>`;
