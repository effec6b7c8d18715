// Talks to the node that served the page. Paths are relative, so the console also works under a proxy's prefix.

/** A node sends an event every second, so this much silence means that the connection is lost. */
const EVENT_TIMEOUT_MS = 8000;
/** Longer than a node waits for the retry of a dead letter. */
const ACTION_TIMEOUT_MS = 15000;

export const token = {
  get: () => sessionStorage.getItem("larder-token"),
  set: (value) => sessionStorage.setItem("larder-token", value),
  clear: () => sessionStorage.removeItem("larder-token"),
};

async function request(path, { method = "GET", headers = {}, timeout = ACTION_TIMEOUT_MS } = {}) {
  if (token.get()) headers.Authorization = `Bearer ${token.get()}`;
  const response = await fetch(path, { method, headers, cache: "no-store", signal: AbortSignal.timeout(timeout) });
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  throw Object.assign(new Error(problem.detail ?? `The node answered ${response.status}.`), { status: response.status });
}

/** Returns the server-sent event after `lastId`. `EventSource` is not used, because it cannot send a token. */
export async function nextEvent(lastId) {
  const headers = lastId ? { "Last-Event-ID": lastId } : {};
  const lines = (await (await request("v1/overview/events", { headers, timeout: EVENT_TIMEOUT_MS })).text()).split("\n");
  const field = (name) => lines.find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
  return { id: field("id"), data: JSON.parse(field("data")) };
}

/** Percent-encodes a key that is written as the console shows it, with `\\` for a backslash and `\xNN` for any byte. */
function encodeKey(shown) {
  const encode = (part, hex) => (hex ? `%${hex}` : encodeURIComponent(part === "\\\\" ? "\\" : part));
  return shown.replace(/\\x([0-9a-fA-F]{2})|\\\\|[^]/gu, encode);
}

export async function inspect(group, key) {
  return (await request(`v1/inspect?group=${encodeURIComponent(group)}&key=${encodeKey(key)}`)).json();
}

export async function settleLetter({ action, node, letter }) {
  const [method, suffix] = action === "retry" ? ["POST", "/retry"] : ["DELETE", ""];
  // Another site's page cannot send this media type, so the node accepts it even if a proxy has changed the host.
  const headers = { "Content-Type": "application/json" };
  await request(`v1/members/${encodeURIComponent(node)}/dead-letters/${Number(letter)}${suffix}`, { method, headers });
}
