// The log viewer. It follows the newest line until the user scrolls up. It then pauses and counts the new lines.

import { call, linesOf, sleep, url } from "./api.js";
import { Choice, Component, Denied, Memo, html } from "./parts.js";
import { set } from "./state.js";
import { plural } from "./words.js";

const FIRST_LINES = 200, MAX_LINES = 2000, MAX_LINE_LENGTH = 4000, RETRY_MS = 3000;
const levelOf = (text) => (/\b(error|fatal|panic|critical)\b|^[EF]\d{4} /i.test(text) ? "level-E" : /\bwarn(ing)?\b|^W\d{4} /i.test(text) ? "level-W" : "");
/* Pad an RFC 3339 timestamp to nine fractional digits, so that timestamps can be compared as strings. */
const sortable = (stamp) => stamp.replace(/(?:\.(\d+))?Z$/, (_, digits = "") => `.${digits.padEnd(9, "0")}Z`);

export class Log extends Component {
  state = { find: "", previous: false };
  lines = [];
  total = 0;
  /* While the user has scrolled up, this holds the displayed lines and the line count at the time of the pause. */
  paused = null;

  get status() {
    const { pod: { status }, container } = this.props;
    return [...(status.containerStatuses || []), ...(status.initContainerStatuses || [])].find((c) => c.name === container) || {};
  }

  componentDidMount() { this.componentDidUpdate(); }
  componentWillUnmount() { this.reading?.abort(); }
  componentDidUpdate() {
    const { state: now = {}, lastState, restartCount } = this.status, run = `${this.state.previous} ${restartCount}`;
    const wanted = this.props.isReachable && (now.running || now.terminated || lastState?.terminated) ? `${run} ${!!now.running}` : "";
    if (wanted !== this.wanted) {
      this.wanted = wanted;
      this.reading?.abort();
      if (wanted) this.follow(run, (this.reading = new AbortController()).signal);
    }
    if (this.box && !this.paused && this.scrolledAt !== this.total) this.scroll();
  }

  async follow(run, signal) {
    if (run !== this.run && this.lines.length) this.add({ cssClass: "mark", text: "The container restarted." });
    this.run = run;
    while (!signal.aborted) {
      const failure = await this.read(signal).catch((error) => error);
      if (signal.aborted) return;
      this.setState({ failure });
      if (failure ? failure.status === 403 : this.state.previous || !this.status.state?.running) return;
      await sleep(RETRY_MS);
    }
  }

  /* Resume after the last displayed line. `sinceTime` has a resolution of one second, so skip the repeated lines. */
  async read(signal) {
    const { pod: { metadata }, container } = this.props, { previous } = this.state, last = this.lines.findLast((line) => line.stamp)?.stamp;
    const from = last ? { sinceTime: `${last.slice(0, 19)}Z`, tailLines: MAX_LINES } : { tailLines: FIRST_LINES };
    const response = await call(url(`/api/v1/namespaces/${metadata.namespace}/pods/${metadata.name}/log`, { container, previous, follow: !previous, timestamps: true, ...from }), { signal });
    this.setState({ failure: null });
    let repeated = this.lines.filter((line) => line.stamp === last).length;
    for await (const lines of linesOf(response, MAX_LINE_LENGTH)) {
      for (const line of lines) {
        const gap = line.indexOf(" "), stamp = sortable(line.slice(0, gap)), text = line.slice(gap + 1).replace(/\x1b\[[\d;]*[a-z]/gi, "");
        if (isNaN(new Date(stamp))) this.add({ text: line });
        else if (!(stamp < last || (stamp === last && repeated-- > 0))) this.add({ stamp, text, cssClass: levelOf(text) });
      }
      this.lines = this.lines.slice(-MAX_LINES);
      set();
    }
  }

  add(line) { this.lines.push({ ...line, id: this.total++ }); }

  scroll() {
    this.box.scrollTop = this.box.scrollHeight;
    this.scrolledAt = this.total;
  }

  resume = () => { this.paused = this.scrolledAt = null; set(); };

  moved = () => {
    const isAtEnd = this.box.scrollHeight - this.box.scrollTop - this.box.clientHeight < 24;
    if (isAtEnd && this.paused) this.resume();
    if (!isAtEnd && !this.paused) { this.paused = { lines: [...this.lines], total: this.total }; set(); }
  };

  /* The browser animates the Home key, and lines that arrive during the animation would move its target. Jump at once instead. */
  jumpToStart = (event) => {
    if (event.key !== "Home") return;
    event.preventDefault();
    this.box.scrollTop = 0;
    this.moved();
  };

  choose = (previous) => {
    if (previous === this.state.previous) return;
    Object.assign(this, { lines: [], paused: null });
    this.setState({ previous });
  };

  render({ isReachable }, { find, previous, failure }) {
    if (failure?.status === 403) return html`<${Denied} what="logs" />`;
    if (!isReachable && !this.lines.length) return null;
    const { paused, status } = this, shown = (paused || this).lines.filter((line) => !find || line.text.toLowerCase().includes(find));
    const statusText = !isReachable ? "Not live" : failure ? `Retrying: ${failure.message}` : paused ? "Paused while you read" : previous ? "Ended" : status.state?.running ? "Following" : "Not running";
    return html`<div class="log"><div class="bar">
        <${Choice} label="Container run" options=${[[false, "Current run"], [true, "Previous run"]].slice(0, status.restartCount ? 2 : 1)} value=${previous} choose=${this.choose} />
        <input type="search" aria-label="Find in the log" placeholder="Find in the log" onInput=${(e) => this.setState({ find: e.target.value.toLowerCase() }, this.resume)} /><span>${statusText}</span></div>
      <div class="lines" ref=${(e) => (this.box = e)} onScroll=${this.moved} onKeyDown=${this.jumpToStart} tabindex="0" role="log" aria-live="off" aria-label="Log">${shown.map((line) => html`<${Memo} key=${line.id} of=${line} draw=${() =>
        html`<p class=${line.cssClass}>${line.stamp && html`<time>${new Date(line.stamp).toTimeString().slice(0, 8)}</time>`}<span>${line.text}</span></p>`} />`)}</div>
      ${paused && html`<button class="primary newest" onClick=${this.resume}>${this.total > paused.total ? plural(this.total - paused.total, "new line") : "Newest"}</button>`}</div>`;
  }
}
