// The page for one node: its problems, its health, its pods, and plots of the last 24 hours.

import { NodeActions } from "./actions.js";
import { call } from "./api.js";
import { Advice, Command, Component, Denied, Details, StatusLight, NotFound, Picture, html } from "./parts.js";
import { Plot } from "./plot.js";
import { SystemSwitch, visible } from "./resources.js";
import { state } from "./state.js";
import { runState } from "./tasks.js";
import { day, nonBreaking, plural, sentence, when } from "./words.js";
import { Events } from "./workloads.js";

const gigabytes = (bytes = 0) => `${+(bytes / 2 ** 30).toFixed(1)} GB`;
const megabytes = (bytes) => +(bytes / 1e6).toFixed(1);
const formatUsage = (bytes, budget) => bytes !== undefined && `${megabytes(bytes)}${budget ? ` of ${megabytes(budget)}` : ""} MB`;
const osUpdates = (b) => ({
  "Security updates": `${b.securityUpdates ?? "Unknown"}${b.manualUpdates ? ` (${b.manualUpdates} manual)` : ""}`,
  "Package lists": b.packageListsTime && when(new Date(b.packageListsTime)),
  Reboot: { true: "Required", false: "Not required" }[b.rebootRequired] ?? "Unknown",
});
const dailyUsage = (b) => !b.isOffline && { "Data today": formatUsage(b.usage.dataTodayBytes, b.dataBudgetBytes), "Disk writes today": formatUsage(b.usage.flashTodayBytes, b.flashBudgetBytes) };

/* Each entry is [label, value, isBad, note]. The value is false if the board does not measure it. */
function Health({ board: b }) {
  const u = b.usage, has = (type) => b.problems.some((p) => p.type === type), metric = (key, unit) => key in u && `${u[key]} ${unit}`, undervoltages = u.underVoltageCount;
  const all = [
    ["Power", has("UnderVoltage") ? "Too low" : undervoltages > 0 ? "Was too low" : undervoltages === 0 && "Steady", has("UnderVoltage") || undervoltages > 0, undervoltages ? `${plural(undervoltages, "time")} below 4.63 V` : "needs at least 4.63 V"],
    ["Temperature", metric("temperatureCelsius", "°C"), u.temperatureCelsius >= 80, "the CPU is throttled at 80 °C"],
    ["SD card", metric("flashWearPercent", "% worn"), has("FlashWorn"), has("FlashWorn") ? "replace it now" : "replace it before 90 %"],
    "wifiSignalDbm" in u ? ["Connection", `Wi-Fi, −${-u.wifiSignalDbm} dBm`, has("WeakWifi"), "unreliable below −80 dBm"] : ["Connection", b.isOffline ? "Offline" : "Connected", false, `since ${day(b.since)}`],
    ["Clock", !b.isOffline && (has("ClockUnsynchronized") ? "May be wrong" : "Synchronized"), has("ClockUnsynchronized"), "logs and CronJobs depend on it"],
    ["Disk", metric("diskPercent", "% full"), u.diskPercent >= 85, "pods are evicted at 90 %"],
    ["Memory", metric("memoryPercent", "% used"), u.memoryPercent >= 95, `of ${gigabytes(b.memoryBytes)}`],
    ["CPU", metric("cpuPercent", "% busy"), false, "average of all cores"],
  ];
  return html`<dl class="health">${all.map(([label, value, isBad, note]) => html`<div class=${isBad ? "over" : ""}><dt>${label}</dt>
    <dd>${value ? html`${isBad && html`<${StatusLight} level="warning" />`}<b>${nonBreaking(value)}</b><small>${nonBreaking(note)}</small>` : html`<small>${b.isOffline || !u.time ? "unknown" : "not measured by this board"}</small>`}</dd></div>`)}</dl>`;
}

const roundUp = (values) => 2 * Math.ceil(Math.max(1, ...values) / 2);

function plotsOf({ underVoltageCount: undervoltages, ...series }) {
  const lows = undervoltages.map((n, i) => (n === null ? null : Math.max(0, n - (undervoltages[i - 1] ?? n)))), traffic = series.networkKbps.map((n) => n && n / 1000);
  return [
    { label: "Supply below 4.63 V", values: lows.some(Boolean) ? lows : [], unit: " times", max: roundUp(lows) },
    { label: "Temperature", values: series.temperatureCelsius, unit: " °C", max: 100, limit: 80 },
    { label: "CPU", values: series.cpuPercent, unit: " %", max: 100 },
    { label: "Memory", values: series.memoryPercent, unit: " %", max: 100 },
    { label: "Network", values: traffic, unit: " Mbit/s", max: roundUp(traffic) },
  ].filter(({ values }) => values.some((value) => value !== null));
}

/* The plots fetch their data once a minute while the page is connected. */
class Plots extends Component {
  componentDidMount() { this.componentDidUpdate(); }
  async componentDidUpdate() {
    if (state.connection !== "live" || performance.now() - this.fetchedAt < 6e4) return;
    this.fetchedAt = performance.now();
    try {
      const { times, series } = await (await call(`/apis/edgekube.io/v1/boards/${this.props.board.name}/history`)).json();
      this.setState({ times, plots: plotsOf(series), isDenied: false });
    } catch (error) {
      this.setState({ isDenied: error.status === 403 });
    }
  }
  render({ board: b }, { times, plots, isDenied }) {
    if (isDenied) return html`<${Denied} what="the history" />`;
    return times && html`${times.length < 288 && html`<p class="muted">The server has recorded a value every five minutes since ${when(new Date(times[0] * 1000))}. A power cut loses at most the last 15 minutes.</p>`}
      ${plots.map((plot, i) => html`<${Plot} key=${plot.label} ...${plot} times=${times} since=${b.problems[0]?.since} shade=${state.connection === "live" ? `--${b.level}-wash` : "--wash"} last=${i === plots.length - 1} />`)}`;
  }
}

const Pods = ({ board }) => html`<ul class="pods">${visible(board.workloads).map((run) => {
  const [level, statusText] = runState({ board, run });
  return html`<li key=${run.id}><a href="#/workload/${run.id}/${board.name}"><${StatusLight} level=${level} /><b>${run.name}</b></a>
    <small>${state.fleet.workloads.find((w) => w.id === run.id).image}</small><span>${statusText}</span></li>`;
})}</ul>`;

export function Board({ path: [name] }) {
  const b = state.fleet.board(name);
  if (!b) return html`<${NotFound} name=${name} />`;
  const part = b.problems[0]?.part, measured = new Date(b.usage.time), isStale = b.usage.time && (b.isOffline || state.now - measured > 12e4);
  return html`<div class="board">
    <div><h1 tabindex="-1">${b.name}</h1>
      <p class="says"><${StatusLight} level=${b.level} />${sentence(b, true)}${b.unschedulable && b.problems.length > 0 && ", cordoned"}</p><${NodeActions} board=${b} />
      ${b.problems.map((p, i) => html`<${Advice} key=${p.type} ...${p} why=${i ? `${p.summary}: ${p.why}` : p.why} />`)}</div>
    <section><h2>Health${isStale && `, last known at ${when(measured)}`}</h2><${Health} board=${b} />
      <div class="bar"><h2>Pods</h2><${SystemSwitch} items=${b.workloads} noun="pod" /></div>
      ${visible(b.workloads).length ? html`<${Pods} board=${b} />` : html`<p class="muted">This node runs none of your pods.</p>`}
      <h2>Events</h2><${Events} namespace="default" selector="involvedObject.kind=Node,involvedObject.name=${b.name}" limit=${5} />
      <h2>Last 24 hours</h2><${Plots} board=${b} /></section>
    <aside aria-label="About the board"><${Picture} board=${b} part=${part} label=${!!part} />
      <div><h2>Details</h2><${Details} of=${{ Zone: b.zone && html`<a href="#/zone/${b.zone}">${b.zone}</a>`, Model: b.model, Address: b.address, Serial: b.serial, Kernel: b.kernel, Firmware: b.firmware, Agent: b.version, ...osUpdates(b), ...dailyUsage(b) }} />
      <h2>In a terminal</h2><${Command} text="kubectl describe node ${b.name}" />
      ${b.problems[0]?.type === "Offline" && html`<h2>If the connection is intermittent</h2><${Command} text="kubectl annotate node ${b.name} edgekube.io/connection=intermittent" />`}
      ${!b.zone && html`<h2>Assign a zone</h2><${Command} text="kubectl label node ${b.name} topology.kubernetes.io/zone=ZONE" />`}</div></aside>
  </div>`;
}
