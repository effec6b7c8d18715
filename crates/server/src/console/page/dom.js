// Builds and updates elements, and formats numbers. Strings only ever become text nodes, never markup.

const SVG_TAGS = new Set(["svg", "g", "path", "line", "rect", "circle", "text", "title"]);

export const byId = (id) => document.getElementById(id);

/** Creates an element from "tag.class.class". Attributes that begin with "--" are CSS variables. */
export function h(name, attributes, ...children) {
  const [tag, ...classes] = name.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  element.classList.add(...classes.filter(Boolean));
  for (const [key, value] of Object.entries(attributes ?? {})) {
    if (key.startsWith("--")) element.style.setProperty(key, value);
    else if (value != null && value !== false) element.setAttribute(key, value === true ? "" : value);
  }
  element.append(...present(children));
  return element;
}

const present = (children) => children.flat(Infinity).filter((child) => child != null && child !== false);

/** Makes `children` the content of the element `id`. Existing elements are reused, so they keep focus and selection. */
export function show(id, ...children) {
  patchChildren(byId(id), [...h("div", null, children).childNodes]);
}

function patchChildren(parent, wanted) {
  // An element with a `data-id` only ever stands for that one thing, so a focused button never changes its meaning.
  const idOf = (node) => node?.dataset?.id;
  const ids = new Set(wanted.map(idOf));
  const known = new Map();
  for (const old of [...parent.childNodes].filter(idOf)) {
    if (ids.has(idOf(old)) && !known.has(idOf(old))) known.set(idOf(old), old);
    else old.remove();
  }
  const focused = document.activeElement;
  wanted.forEach((node, index) => {
    const there = parent.childNodes[index] ?? null;
    const old = idOf(node) ? known.get(idOf(node)) : there?.nodeName === node.nodeName && !idOf(there) && there;
    // If two rows share an ID after all, the second gets a new element instead of overwriting the first.
    known.delete(idOf(node));
    if (old !== there) parent.insertBefore(old || node, there);
    if (old) patch(old, node);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
  if (focused !== document.activeElement && parent.contains(focused)) focused.focus({ preventScroll: true });
}

function patch(old, node) {
  if (node.nodeType === Node.TEXT_NODE) {
    if (old.data !== node.data) old.data = node.data;
    return;
  }
  for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of node.attributes) {
    if (old.getAttribute(name) === value) continue;
    // The content security policy forbids the style attribute, but not the style object.
    if (name === "style") old.style.cssText = value;
    else old.setAttribute(name, value);
  }
  if (node.type === "radio") old.checked = node.checked;
  patchChildren(old, [...node.childNodes]);
}

/** Builds a table. A column is "Title.class.class", and a row is `{ id, cells }`. */
export function table(columns, rows) {
  const parts = columns.map((column) => column.split("."));
  const cell = (tag, index, content) => {
    const classes = parts[index].slice(1);
    const title = tag === "td" && classes.includes("clip") ? content?.textContent ?? content : null;
    return h([tag, ...classes].join("."), { title }, content);
  };
  return h("table", null,
    h("thead", null, h("tr", null, parts.map(([title], index) => cell("th", index, title)))),
    h("tbody", null, rows.map(({ id, cells }) =>
      h("tr", { "data-id": id }, cells.map((content, index) => cell("td", index, content))))));
}

export const empty = (text) => h("p.empty", null, text);
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", null, part) : part));
export const term = (name, value, classes = "") => h(`div.${classes}`, null, h("dt", null, name), h("dd", null, value));

const NOTHING = "–";

function scaled(number, base, units) {
  if (number == null) return NOTHING;
  let unit = 0;
  for (; number >= 999.5 && unit + 1 < units.length; unit++) number /= base;
  const decimals = number < 9.95 || (unit > 0 && number < 99.95) ? 1 : 0;
  return Number(number.toFixed(decimals)) + units[unit];
}

export const count = (number) => scaled(number, 1000, ["", "k", "M", "G"]);
export const size = (bytes) => scaled(bytes, 1024, [" B", " KiB", " MiB", " GiB", " TiB"]);
export const latency = (seconds) => scaled(seconds == null ? null : seconds * 1e6, 1000, [" µs", " ms", " s"]);
export const percent = (ratio) => (ratio == null ? NOTHING : `${(100 * ratio).toFixed(1)}%`);
export const plural = (number, word) => `${number.toLocaleString("en")} ${word}${number === 1 ? "" : "s"}`;
export const clock = (ms) => new Date(ms).toTimeString().slice(0, 8);

export function duration(ms) {
  if (ms == null) return NOTHING;
  if (ms < 1000) return `${Math.max(0, Math.round(ms))} ms`;
  const [unit, length] = [["d", 864e5], ["h", 36e5], ["min", 6e4]].find(([, it]) => ms >= 2 * it) ?? ["s", 1000];
  return `${Math.floor(ms / length)} ${unit}`;
}
