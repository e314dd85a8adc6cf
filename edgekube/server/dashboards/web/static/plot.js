// The time series plot on a node's page.

import { Component, html } from "./parts.js";
import { clockTime } from "./words.js";

const DARK = matchMedia("(prefers-color-scheme: dark)");

/* Plot one metric over 24 hours. All plots on a page share a cursor. The shaded area marks the current problem. */
export class Plot extends Component {
  make = () => {
    if (this.plot) this.plot.destroy();
    const css = getComputedStyle(this.box), color = (name) => css.getPropertyValue(name).trim();
    const { times, values, unit, limit, since, shade, max, last } = this.props, { clientWidth: width } = this.box;
    const mark = (u) => {
      if (!since) return;
      const { left, top, width: w, height } = u.bbox, x = Math.max(left, u.valToPos(since / 1000, "x", true));
      u.ctx.fillStyle = color(shade);
      u.ctx.fillRect(x, top, left + w - x, height);
    };
    const line = (u) => {
      if (!limit) return;
      const y = u.valToPos(limit, "y", true);
      Object.assign(u.ctx, { strokeStyle: color("--warning"), lineWidth: devicePixelRatio });
      u.ctx.setLineDash([4 * devicePixelRatio, 4 * devicePixelRatio]);
      u.ctx.beginPath(); u.ctx.moveTo(u.bbox.left, y); u.ctx.lineTo(u.bbox.left + u.bbox.width, y); u.ctx.stroke();
      u.ctx.setLineDash([]);
    };
    const read = (u) => {
      const i = u.cursor.idx, value = i == null ? null : values[i];
      this.note.textContent = value == null ? "" : `${clockTime(new Date(times[i] * 1000))}  ${value.toFixed(unit === " Mbit/s" ? 1 : 0)}${unit}`;
    };
    const axis = { stroke: color("--muted"), font: "12px Atkinson, sans-serif", ticks: { show: false } }, grid = { stroke: color("--line"), width: 1 };
    this.plot = new uPlot({
      width, height: last ? 116 : 100, legend: { show: false }, padding: [8, 16, 0, 0],
      cursor: { sync: { key: "board" }, y: false, drag: { x: false, y: false }, points: { size: 7, fill: color("--ink") } },
      scales: { x: { range: [Math.min(times[0], times.at(-1) - 3600), times.at(-1)] }, y: { range: [0, max] } }, series: [{}, { stroke: color("--ink"), width: 1.5, fill: color("--wash") }],
      axes: [{ ...axis, grid: { show: false }, size: last ? 24 : 8, space: 70, values: (u, ticks) => ticks.map((t) => (last ? clockTime(new Date(t * 1000)) : "")) },
        { ...axis, grid, size: 34, splits: [0, max / 2, max] }],
      hooks: { drawClear: [mark], draw: [line], setCursor: [read] },
    }, [times, values], this.box);
  };
  componentDidMount() {
    this.make();
    this.size = new ResizeObserver(() => this.plot.setSize({ width: this.box.clientWidth, height: this.plot.height }));
    this.size.observe(this.box);
    DARK.addEventListener("change", this.make);
  }
  componentDidUpdate({ times, shade }) { if (times !== this.props.times || shade !== this.props.shade) this.make(); }
  componentWillUnmount() {
    this.size.disconnect();
    DARK.removeEventListener("change", this.make);
    this.plot.destroy();
  }
  render({ label, values, unit }) {
    const known = values.filter((v) => v != null), digits = unit === " Mbit/s" ? 1 : 0, [low, high] = [Math.min(...known), Math.max(...known)];
    return html`<figure><figcaption><b>${label}</b> <span>${[...new Set([low.toFixed(digits), high.toFixed(digits)])].join(" to ")}${unit}</span><output ref=${(e) => (this.note = e)} aria-hidden="true"></output></figcaption>
      <div ref=${(e) => (this.box = e)} aria-hidden="true"></div></figure>`;
  }
}
