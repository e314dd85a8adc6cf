// One board: what is wrong, its health, its pods, a day of plots.

import { call } from "./api.js";
import { Advice, Command, Component, Denied, Facts, Lamp, NotFound, Picture, html } from "./parts.js";
import { Plot } from "./plot.js";
import { state } from "./state.js";
import { runState } from "./tasks.js";
import { day, glue, plural, sentence, when } from "./words.js";

const gigabytes = (bytes = 0) => `${+(bytes / 2 ** 30).toFixed(1)} GB`;
const megabytes = (bytes) => +(bytes / 1e6).toFixed(1);
const spent = (bytes, budget) => bytes !== undefined && `${megabytes(bytes)}${budget ? ` of ${megabytes(budget)}` : ""} MB`;
const spending = (b) => !b.isSilent && { "Data today": spent(b.usage.dataTodayBytes, b.dataBudgetBytes), "Written today": spent(b.usage.flashTodayBytes, b.flashBudgetBytes) };

/* What wears a board out: each with its value (false: not measured), whether that is bad, and what to compare it with. */
function Health({ board: b }) {
  const u = b.usage, has = (type) => b.problems.some((p) => p.type === type), figure = (key, unit) => key in u && `${u[key]} ${unit}`, dips = u.underVoltageCount;
  const all = [
    ["Power", has("UnderVoltage") ? "Too low" : dips > 0 ? "Was too low" : dips === 0 && "Steady", has("UnderVoltage") || dips > 0, dips ? `${plural(dips, "time")} below 4.63 V` : "needs 4.63 V at least"],
    ["Chip", figure("temperatureCelsius", "°C"), u.temperatureCelsius >= 80, "slows down from 80 °C"],
    ["Memory card", figure("flashWearPercent", "% worn"), has("FlashWorn"), has("FlashWorn") ? "change it now" : "change it before 90 %"],
    "wifiSignalDbm" in u ? ["Link", `Wi-Fi, −${-u.wifiSignalDbm} dBm`, has("WeakWifi"), "fails from −80 dBm"] : ["Link", b.isSilent ? "Silent" : "Connected", false, `since ${day(b.since)}`],
    ["Clock", !b.isSilent && (has("ClockUnsynchronized") ? "May be wrong" : "Synchronized"), has("ClockUnsynchronized"), "logs and CronJobs go by it"],
    ["Disk", figure("diskPercent", "% full"), u.diskPercent >= 85, "pods are moved from 90 %"],
    ["Memory", figure("memoryPercent", "% used"), u.memoryPercent >= 95, `of ${gigabytes(b.memoryBytes)}`],
    ["Processor", figure("cpuPercent", "% busy"), false, "all cores together"],
  ];
  return html`<dl class="health">${all.map(([label, value, isBad, note]) => html`<div class=${isBad ? "over" : ""}><dt>${label}</dt>
    <dd>${value ? html`${isBad && html`<${Lamp} level="watch" />`}<b>${glue(value)}</b><small>${glue(note)}</small>` : html`<small>${b.isSilent || !u.time ? "not known" : "not measured by this board"}</small>`}</dd></div>`)}</dl>`;
}

const roundUp = (values) => 2 * Math.ceil(Math.max(1, ...values) / 2);

function plotsOf({ underVoltageCount: dips, ...series }) {
  const lows = dips.map((n, i) => (n === null ? null : Math.max(0, n - (dips[i - 1] ?? n)))), traffic = series.networkKbps.map((n) => n && n / 1000);
  return [
    { label: "Supply below 4.63 V", values: lows.some(Boolean) ? lows : [], unit: " times", max: roundUp(lows) },
    { label: "Temperature", values: series.temperatureCelsius, unit: " °C", max: 100, limit: 80 },
    { label: "Processor", values: series.cpuPercent, unit: " %", max: 100 },
    { label: "Memory", values: series.memoryPercent, unit: " %", max: 100 },
    { label: "Network", values: traffic, unit: " Mbit/s", max: roundUp(traffic) },
  ].filter(({ values }) => values.some((value) => value !== null));
}

/* Asked for again every minute while the page is live. */
class Plots extends Component {
  componentDidMount() { this.componentDidUpdate(); }
  async componentDidUpdate() {
    if (state.link !== "live" || performance.now() - this.askedAt < 6e4) return;
    this.askedAt = performance.now();
    try {
      const { times, series } = await (await call(`/apis/edgekube.io/v1/boards/${this.props.board.name}/history`)).json();
      this.setState({ times, plots: plotsOf(series), isDenied: false });
    } catch (error) {
      this.setState({ isDenied: error.status === 403 });
    }
  }
  render({ board: b }, { times, plots, isDenied }) {
    if (isDenied) return html`<${Denied} what="the history" />`;
    return times && html`${times.length < 288 && html`<p class="muted">Kept in the server's memory since ${when(new Date(times[0] * 1000))}: a value every five minutes, anew after its restart.</p>`}
      ${plots.map((plot, i) => html`<${Plot} key=${plot.label} ...${plot} times=${times} since=${b.problems[0]?.since} shade=${state.link === "live" ? `--${b.level}-wash` : "--wash"} last=${i === plots.length - 1} />`)}`;
  }
}

const Pods = ({ board }) => html`<ul class="pods">${board.workloads.map((run) => {
  const [level, says] = runState({ board, run });
  return html`<li key=${run.id}><a href="#/workload/${run.id}/${board.name}"><${Lamp} level=${level} /><b>${run.name}</b></a>
    <small>${state.fleet.workloads.find((w) => w.id === run.id).image}</small><span>${says}</span></li>`;
})}</ul>`;

export function Board({ path: [name] }) {
  const b = state.fleet.board(name);
  if (!b) return html`<${NotFound} name=${name} />`;
  const part = b.problems[0]?.part, measured = new Date(b.usage.time), isOld = b.usage.time && (b.isSilent || state.now - measured > 12e4);
  return html`<div class="board">
    <div><h1 tabindex="-1">${b.name}</h1>
      <p class="says"><${Lamp} level=${b.level} />${sentence(b, true)}</p>
      ${b.problems.map((p, i) => html`<${Advice} key=${p.type} level=${p.level} why=${i ? `${p.summary}: ${p.message}` : p.message} fix=${p.remedy} run=${p.command} />`)}</div>
    <section><h2>Health${isOld && `, last known at ${when(measured)}`}</h2><${Health} board=${b} />
      <h2>Pods</h2>${b.workloads.length ? html`<${Pods} board=${b} />` : html`<p class="muted">None is here.</p>`}
      <h2>Last 24 hours</h2><${Plots} board=${b} /></section>
    <aside aria-label="About the board"><${Picture} board=${b} part=${part} label=${!!part} />
      <div><h2>About it</h2><${Facts} of=${{ Place: b.place && html`<a href="#/place/${b.place}">${b.place}</a>`, Model: b.model, Address: b.address, Serial: b.serial, Kernel: b.kernel, Firmware: b.firmware, Agent: b.version, ...spending(b) }} />
      <h2>In a terminal</h2><${Command} text="kubectl describe node ${b.name}" />
      ${b.problems[0]?.type === "Offline" && html`<h2>If its link comes and goes</h2><${Command} text="kubectl annotate node ${b.name} edgekube.io/link=intermittent" />`}
      ${!b.place && html`<h2>Say where it is</h2><${Command} text="kubectl label node ${b.name} topology.kubernetes.io/zone=PLACE" />`}</div></aside>
  </div>`;
}
