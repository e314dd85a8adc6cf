// Requests to the gateway: signing in, calls, list and watch.

const SILENT_MS = 10000, RETRY_MS = 10000;

/* What signing in told: `key` (half of the session's secret), `title`, `server`. */
export const session = () => JSON.parse(localStorage.getItem("session") || "{}");

/* Exchanges the code behind the # for a session, and takes it out of the address. */
export async function signIn() {
  const code = location.hash.match(/^#code=(\w+)$/)?.[1];
  if (!code) return;
  history.replaceState(null, "", localStorage.getItem("back") || "#/");
  localStorage.removeItem("back");
  const answer = await fetch("/session", { method: "POST", headers: { "X-Edgekube-Code": code } }).catch(() => null);
  if (answer?.ok) localStorage.setItem("session", await answer.text());
}

/* Returns a successful answer; else throws an Error, with `status` if there was an answer. */
export async function call(path, { body, ...options } = {}) {
  const { key } = session();
  if (!key) throw Object.assign(new Error("signed out"), { status: 401 });
  const answer = await fetch(path, { ...options, body: body && JSON.stringify(body), headers: { "X-Edgekube-Key": key } });
  if (answer.ok) return answer;
  const { message } = await answer.json().catch(() => ({}));
  throw Object.assign(new Error(message || answer.statusText), { status: answer.status });
}

export const url = (path, query) => `${path}?${new URLSearchParams(query)}`;

/* Yields the whole lines of each piece of an answer, cut to `longest` characters. */
export async function* linesOf(answer, longest = Infinity) {
  const reader = answer.body.getReader(), decoder = new TextDecoder();
  let rest = "";
  for (let piece = await reader.read(); !piece.done; piece = await reader.read()) {
    const lines = (rest + decoder.decode(piece.value, { stream: true })).split("\n").map((line) => line.slice(0, longest));
    rest = lines.pop();
    yield lines;
  }
  if (rest) yield [rest];
}

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/* The objects of one list, as `convert` returns them. */
export class Source {
  items = new Map();
  version = "";
  isListed = false;
  isDenied = false;

  constructor(path, query = {}, convert = (object) => object) { Object.assign(this, { path, query, convert }); }

  get all() { return [...this.items.values()]; }

  get watchUrl() { return url(this.path, { ...this.query, watch: true, allowWatchBookmarks: true, resourceVersion: this.version }); }

  async list(signal, progress) {
    let text = "";
    try {
      for await (const lines of linesOf(await call(url(this.path, this.query), { signal }))) { text += lines.join(""); progress(); }
    } catch (error) {
      if (error.status !== 403) throw error;
    }
    const { items = [], metadata = {} } = JSON.parse(text || "{}");
    this.items = new Map(items.map((object) => [object.metadata.uid, this.convert(object)]));
    Object.assign(this, { version: metadata.resourceVersion, isListed: true, isDenied: !text });
  }

  apply({ type, object }) {
    this.version = type === "ERROR" ? "" : object.metadata.resourceVersion;
    if (type === "DELETED") this.items.delete(object.metadata.uid);
    if (type === "ADDED" || type === "MODIFIED") this.items.set(object.metadata.uid, this.convert(object));
  }
}

/* Keeps sources up to date over one connection until `stop`. Calls `changed()`, `alive()` and `failed(error)`. */
export class Watch {
  constructor(sources, handlers) {
    Object.assign(this, { sources, alive() {}, failed() {} }, handlers);
    this.run();
  }

  stop() {
    this.isStopped = true;
    this.attempt.abort();
  }

  async run() {
    for (let failures = 0; !this.isStopped; await sleep(Math.min(500 * 2 ** failures, RETRY_MS))) {
      const attempt = (this.attempt = new AbortController());
      let timer;
      const progress = () => { clearTimeout(timer); timer = setTimeout(() => attempt.abort(), SILENT_MS); };
      try {
        progress();
        await this.follow(attempt.signal, progress, () => { failures = 0; this.alive(); });
      } catch (error) {
        if (this.isStopped) return;
        failures++;
        // Boards are in the server's memory: after its restart only a list is right.
        for (const source of this.sources) source.version = "";
        this.failed(error);
      } finally {
        clearTimeout(timer);
        attempt.abort();
      }
    }
  }

  async follow(signal, progress, alive) {
    await Promise.all(this.sources.filter((source) => !source.version).map((source) => source.list(signal, progress)));
    this.changed();
    const allowed = this.sources.filter((source) => !source.isDenied);
    let hasAnswered = false;
    for await (const lines of linesOf(await call(url("/watch", allowed.map((source) => ["of", source.watchUrl])), { signal }))) {
      progress();
      hasAnswered = true;
      for (const line of lines) {
        if (line) allowed[line[0]].apply(JSON.parse(line.slice(2)));
        if (line) this.changed(); else alive();
      }
    }
    if (!hasAnswered) throw new Error("no answer");
  }
}
