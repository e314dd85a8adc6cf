// The client for the dashboard's gateway: sign-in, API requests, and list and watch.

const IDLE_TIMEOUT_MS = 10000, RETRY_MS = 10000;

/* Return the stored session: `key` (half of the session's secret), `title`, `server`, and `namespace` if the page shows only one.
   The namespace only selects what the page requests. RBAC decides what the user may read. */
export const session = () => JSON.parse(localStorage.getItem("session") || "{}");

/* Exchange the one-time code in the URL fragment for a session, and remove the code from the URL. */
export async function signIn() {
  const [, code, namespace] = location.hash.match(/^#code=(\w+)(?:&namespace=([a-z0-9-]+))?$/) || [];
  if (!code) return;
  history.replaceState(null, "", localStorage.getItem("back") || "#/");
  localStorage.removeItem("back");
  const response = await fetch("/session", { method: "POST", headers: { "X-Edgekube-Code": code } }).catch(() => null);
  if (response?.ok) localStorage.setItem("session", JSON.stringify({ ...(await response.json()), namespace }));
}

/* Send a request and return the response. On failure, throw an Error, with `status` if the server responded. */
export async function call(path, { body, ...options } = {}) {
  const { key } = session();
  if (!key) throw Object.assign(new Error("signed out"), { status: 401 });
  const response = await fetch(path, { ...options, body: body && JSON.stringify(body), headers: { "X-Edgekube-Key": key } });
  if (response.ok) return response;
  const { message } = await response.json().catch(() => ({}));
  throw Object.assign(new Error(message || response.statusText), { status: response.status });
}

export const url = (path, query) => `${path}?${new URLSearchParams(query)}`;

/* Yield the complete lines of each chunk of a response, truncated to `longest` characters. */
export async function* linesOf(response, longest = Infinity) {
  const reader = response.body.getReader(), decoder = new TextDecoder();
  let rest = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (rest + decoder.decode(chunk.value, { stream: true })).split("\n").map((line) => line.slice(0, longest));
    rest = lines.pop();
    yield lines;
  }
  if (rest) yield [rest];
}

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/* A local cache of one API collection. Each object passes through `convert` before it is stored. */
export class Source {
  items = new Map();
  version = "";
  isListed = false;
  isDenied = false;
  isWatchable = true;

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
    this.items = new Map(items.map((object, index) => [object.metadata.uid || index, this.convert(object)]));
    Object.assign(this, { version: metadata.resourceVersion, isListed: true, isDenied: !text });
  }

  apply({ type, object }) {
    this.version = type === "ERROR" ? "" : object.metadata.resourceVersion;
    if (type === "DELETED") this.items.delete(object.metadata.uid);
    if (type === "ADDED" || type === "MODIFIED") this.items.set(object.metadata.uid, this.convert(object));
  }
}

/* Keep sources up to date over one connection until `stop` is called.
   The handlers are `changed()` for new data, `alive()` for a heartbeat, and `failed(error)`. */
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
      const progress = () => { clearTimeout(timer); timer = setTimeout(() => attempt.abort(), IDLE_TIMEOUT_MS); };
      try {
        progress();
        await this.follow(attempt.signal, progress, () => { failures = 0; this.alive(); });
      } catch (error) {
        if (this.isStopped) return;
        failures++;
        // The server keeps Board objects only in memory. It may have restarted, so list everything again.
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
    const allowed = this.sources.filter((source) => !source.isDenied && source.isWatchable);
    let hasResponded = false;
    for await (const lines of linesOf(await call(url("/watch", allowed.map((source) => ["of", source.watchUrl])), { signal }))) {
      progress();
      hasResponded = true;
      for (const line of lines) {
        if (line) allowed[parseInt(line, 10)].apply(JSON.parse(line.slice(line.indexOf(" "))));
        if (line) this.changed(); else alive();
      }
    }
    if (!hasResponded) throw new Error("no response");
  }
}
