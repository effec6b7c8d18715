// Follows the node's events, and handles the viewer's input.

import { inspect, nextEvent, settleLetter, token } from "./api.js";
import { showCluster, updateOwners } from "./cluster.js";
import { byId, h, show } from "./dom.js";
import { showGroups, showHistories, updateHistory } from "./groups.js";
import { showRequests } from "./requests.js";

/** The pause before the next attempt to reach the node. */
const RETRY_MS = 1000;

/** How many times busier another group must be before the page turns to it, so that similar groups don't alternate. */
const BUSIER_FACTOR = 2;

const main = document.querySelector("main");
let overview = null;
/**
 * What the viewer has chosen. `pointer` is an offset into the history charts, and `settling` holds the dead letters whose
 * action is pending. `isOutdated` means that the node has stopped answering since it sent `overview`.
 */
const view = {
  group: new URLSearchParams(location.search).get("group"), pointer: null, inspection: null, settling: new Set(), isOutdated: false,
};
let isGroupPicked = view.group !== null;
let isPaused = false;
/** Continues `follow` after a pause or a sign-in. */
let resume = () => {};
const untilResumed = () => new Promise((resolve) => (resume = resolve));

function render() {
  if (!overview || main.hidden) return;
  followBusiestGroup();
  showCluster(overview, view);
  showGroups(overview, view);
  showRequests(overview, view);
}

function followBusiestGroup() {
  const current = overview.groups.find(({ name }) => name === view.group);
  // A viewer who uses the inspector means the group that is shown.
  if (current && (isGroupPicked || byId("key").value)) return;
  const rate = ({ totals }) => totals.gets_per_second + totals.writes_per_second;
  const [busiest] = overview.groups.toSorted((one, other) => rate(other) - rate(one) || other.totals.items - one.totals.items);
  if (!current || rate(busiest) > BUSIER_FACTOR * rate(current)) Object.assign(view, { group: busiest?.name, inspection: null });
}

function showConnection(tone, text) {
  show("connection", h(`span.state.${tone}`, null, text));
  main.classList.toggle("outdated", view.isOutdated);
  byId("alerts").hidden = view.isOutdated;
}

async function follow() {
  for (let lastId = null; ;) {
    // A hidden tab asks for nothing, so that the cluster gathers nothing for it.
    while (isPaused || document.hidden) await untilResumed();
    let event;
    try {
      event = await nextEvent(lastId);
    } catch (error) {
      lastId = null;
      if (error.status === 401 || error.status === 403) {
        await signIn(token.get() && (error.status === 401 ? "The node does not know this token." : error.message));
      } else {
        view.isOutdated = true;
        showConnection("bad", "No connection, retrying");
        render();
        await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
      }
      continue;
    }
    if (isPaused) continue;
    ({ id: lastId, data: overview } = event);
    view.isOutdated = false;
    if ("owners" in overview) updateOwners(overview);
    updateHistory(overview);
    main.hidden = false;
    byId("sign-out").hidden = !token.get();
    document.title = `Larder · ${overview.node}`;
    showConnection("good", [h("span.optional", null, "Live from "), overview.node]);
    render();
  }
}

async function signIn(error) {
  token.clear();
  main.hidden = byId("sign-out").hidden = true;
  byId("sign-in").hidden = false;
  show("connection");
  show("alerts");
  show("sign-in-error", error);
  byId("token").focus();
  while (!token.get()) await untilResumed();
  byId("sign-in").hidden = true;
}

function selectGroup(name) {
  isGroupPicked = true;
  Object.assign(view, { group: name, inspection: null });
  history.replaceState(null, "", `?group=${encodeURIComponent(name)}`);
  render();
}

function stepGroup(by) {
  const names = overview?.groups.map(({ name }) => name) ?? [];
  if (names.length) selectGroup(names.at((names.indexOf(view.group) + by) % names.length));
}

async function inspectKey() {
  const [group, key] = [view.group, byId("key").value];
  const result = await inspect(group, key).catch((error) => ({ error: error.message }));
  if (group !== view.group || key !== byId("key").value) return;
  view.inspection = result;
  render();
  byId("inspection").scrollIntoView({ block: "nearest" });
}

async function settle({ action, node, letter, name }) {
  if (action === "drop" && !confirm(`Drop the write to ${name}? It will never reach the origin.`)) return;
  const id = `${node} ${letter}`;
  view.settling.add(id);
  render();
  try {
    await settleLetter({ action, node, letter });
    show("letter-result", h("span.good", null, `${action === "retry" ? "Retried" : "Dropped"} ${name}.`));
    overview.dead_letters = overview.dead_letters?.filter((it) => `${it.node} ${it.id}` !== id);
  } catch (error) {
    show("letter-result", h("span.bad", null, `${name}: ${error.message}`));
  }
  view.settling.delete(id);
  render();
  // The button is gone or was disabled, so keep the keyboard's place nearby.
  byId("letter-result").focus();
}

function togglePause() {
  if (main.hidden) return;
  isPaused = !isPaused;
  byId("pause").setAttribute("aria-pressed", isPaused);
  if (isPaused) showConnection("warn", "Paused");
  resume();
}

function toggleTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const theme = (localStorage.getItem("larder-theme") ?? system) === "dark" ? "light" : "dark";
  // Choosing the system's theme means following the system again.
  if (theme === system) localStorage.removeItem("larder-theme");
  else localStorage.setItem("larder-theme", theme);
  applyTheme();
}

function applyTheme() {
  document.documentElement.dataset.theme = localStorage.getItem("larder-theme") ?? "system";
  render();
}

function onSubmit(id, handle) {
  byId(id).addEventListener("submit", (event) => {
    event.preventDefault();
    handle();
  });
}

onSubmit("inspect", inspectKey);
onSubmit("sign-in", () => {
  const entered = byId("token").value.trim();
  if (!/^[!-~]+$/.test(entered)) return show("sign-in-error", "A token has only visible ASCII characters.");
  token.set(entered);
  byId("token").value = "";
  resume();
});
byId("sign-out").addEventListener("click", () => {
  token.clear();
  location.reload();
});
byId("pause").addEventListener("click", togglePause);
byId("theme").addEventListener("click", toggleTheme);
byId("groups").addEventListener("change", ({ target }) => selectGroup(target.value));
// Picking the group that is already shown fires no change.
byId("groups").addEventListener("click", ({ target }) => (isGroupPicked ||= target.matches("input")));
// The first click of a double click can remove its row or scroll the page, so the second may hit another button.
main.addEventListener("click", (event) => event.detail > 1 && event.stopPropagation(), { capture: true });
main.addEventListener("click", ({ target }) => {
  const key = target.closest("[data-key]")?.dataset.key;
  if (key === undefined) return;
  byId("key").value = key;
  inspectKey();
});
byId("dead-letters").addEventListener("click", ({ target }) => target.dataset.action && settle({ ...target.dataset }));

for (const id of ["hits", "loads"]) {
  byId(id).addEventListener("pointermove", ({ clientX }) => {
    view.pointer = clientX - byId(id).getBoundingClientRect().left;
    showHistories(view);
  });
  byId(id).addEventListener("pointerleave", () => {
    view.pointer = null;
    showHistories(view);
  });
}

const SHORTCUTS = new Map([
  ["/", () => (byId("key").focus(), byId("key").select())],
  ["[", () => stepGroup(-1)],
  ["]", () => stepGroup(1)],
  ["p", togglePause],
  ["t", toggleTheme],
]);

addEventListener("keydown", (event) => {
  const isTyping = event.target.matches("input:not([type=radio])");
  if (isTyping && event.key === "Escape") event.target.blur();
  if (isTyping || event.ctrlKey || event.metaKey || !SHORTCUTS.has(event.key)) return;
  event.preventDefault();
  SHORTCUTS.get(event.key)();
});
addEventListener("resize", render);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", render);
document.addEventListener("visibilitychange", () => resume());

applyTheme();
follow();
