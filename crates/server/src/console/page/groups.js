// The panels about one group: its history, hot and large keys, latency, miss-ratio curve and the key inspector.

import { axis, fractionAt, histogram, lineChart, roundTicks } from "./charts.js";
import { memberLabel } from "./cluster.js";
import { byId, clock, count, duration, empty, h, latency, percent, show, size, table, term } from "./dom.js";
import { describePage, showMisses, timeToLive } from "./requests.js";

/** The spans of the time axis in minutes, each with the distance between its labels. A young cluster gets a short one. */
const SPANS = [[2, 1], [5, 1], [15, 5]];

/** The width that a label on the time axis needs, in pixels. */
const LABEL_ROOM = 80;
const KEY_HINT = "Enter a key or pick a hot one, to see its owner and its copies. This never calls the origin.";
const PAGE_HINT = "Enter a URL or pick a page, to see its variants and tags. This never calls the application.";
const TIERS = { main: "owner's", hot: "hot copy", stand_in: "stand-in's", backup: "second copy" };

/** For each group, the gets, hits and origin loads of each step. */
const history = { groups: new Map(), stepMs: 1, last: 0 };

/** Merges an event's steps into the history. */
export function updateHistory({ history: { groups, step_ms: stepMs, steps, last } }) {
  Object.assign(history, { stepMs, last: last ?? history.last });
  for (const [name, rows] of Object.entries(groups)) {
    if (!history.groups.has(name)) history.groups.set(name, new Map());
    for (const [step, ...counts] of rows) history.groups.get(name).set(step, counts);
  }
  for (const [name, known] of history.groups) {
    if (!Object.hasOwn(groups, name)) history.groups.delete(name);
    for (const step of known.keys()) if (step <= history.last - steps) known.delete(step);
  }
}

export function showGroups(overview, view) {
  show("groups", overview.groups.map(({ name, totals }) =>
    h("label", { "data-id": name },
      h("input", { type: "radio", name: "group", value: name, checked: name === view.group }),
      h("b", null, name),
      h("span", null, activity(totals)))));
  const group = overview.groups.find(({ name }) => name === view.group);
  byId("key").placeholder = group?.holds_pages ? "example.com/about, or /about" : group ? `a key of ${group.name}` : "";
  const noun = group?.holds_pages ? "Page" : "Key";
  show("inspect-title", `${noun} inspector`);
  show("hot-keys-title", `Hot ${noun.toLowerCase()}s`);
  show("inspect-note", group && `searches the group ${group.name}`);
  showHistories(view);
  showGroupTotals(group?.totals);
  showMisses(group?.misses ?? [], overview.is_masked);
  showKeys("hot-keys", group?.hot_keys ?? [], { field: "gets_per_second", format: count, colour: "c1" }, overview.is_masked);
  showKeys("largest", group?.largest ?? [], { field: "len", format: size, colour: "c2" }, overview.is_masked);
  showLatency(group, overview.latency_bounds_seconds);
  showCurve(group?.curve ?? []);
  showInspection(view.inspection, overview.now_ms, group?.holds_pages ? PAGE_HINT : KEY_HINT);
}

function activity({ gets_per_second: gets, writes_per_second: writes, hit_ratio: ratio }) {
  if (ratio != null) return `${count(gets)}/s · ${percent(ratio)}`;
  return writes > 0 ? `${count(writes)} writes/s` : "idle";
}

function showGroupTotals(totals) {
  show("group-totals", totals && [
    term("Entries", count(totals.items)),
    term("Memory", `${size(totals.bytes)} of ${size(totals.capacity_bytes)}`),
    ...(totals.saved_bytes > 0 ? [term("Compression", `${(1 + totals.saved_bytes / totals.bytes).toFixed(1)}×`)] : []),
    term("Writes/s", count(totals.writes_per_second)),
    term("Evictions/s", count(totals.evictions_per_second)),
    term("Errors", percent(totals.error_ratio)),
  ]);
}

const wholePercent = (ratio) => `${Number((100 * ratio).toFixed(1))}%`;

export function showHistories(view) {
  showHistory("hits", view, {
    label: "Hit ratio", colour: "c0", format: percent, tickFormat: wholePercent,
    value: ([gets, hits]) => (gets ? hits / gets : null),
    range: (values) => [Math.max(0, Math.min(0.96, ...values) - 0.04), 1],
  });
  showHistory("loads", view, {
    label: "Origin loads per second", colour: "c2", format: count, tickFormat: count,
    value: ([, , loads]) => (1000 * loads) / history.stepMs,
    range: (values) => [0, Math.max(2, ...values)],
  });
}

function showHistory(id, { group, pointer }, { label, colour, format, tickFormat, value, range }) {
  const [box, steps, { last, stepMs }] = [byId(id), history.groups.get(group), history];
  const first = Math.min(...(steps?.keys() ?? []));
  if (first > last) {
    show(`${id}-note`);
    return show(id, empty("No gets have been recorded yet."));
  }
  const [minutes, apart] = SPANS.find(([span]) => (last - first) * stepMs <= span * 6e4) ?? SPANS.at(-1);
  const span = (minutes * 6e4) / stepMs;
  const points = [];
  for (let step = Math.max(first, last - span); step <= last; step++) {
    points.push([1 - (last - step) / span, value(steps.get(step) ?? [0, 0, 0]), step]);
  }
  const xTicks = [];
  // A narrow chart has room for the labels at its ends only.
  const every = (box.clientWidth * apart) / minutes < LABEL_ROOM ? minutes : apart;
  for (let ago = 0; ago <= minutes; ago += every) xTicks.push([1 - ago / minutes, ago ? `−${ago} min` : "now"]);
  // Both charts follow the pointer, so that their values can be compared.
  const at = pointer == null ? null : fractionAt(box, pointer);
  const distance = ([x]) => Math.abs(x - (at ?? 1));
  const mark = points.reduce((nearest, point) => (distance(point) < distance(nearest) ? point : nearest));
  const yTicks = roundTicks(...range(points.map(([, y]) => y).filter((y) => y != null)));
  show(`${id}-note`, at == null ? `last ${minutes} min` : `${format(mark[1])} at ${clock((mark[2] + 1) * stepMs)}`);
  show(id, lineChart(box, {
    points, xTicks, yTicks, format: tickFormat, colour, mark, hasGuide: at != null, label: `${label}: ${format(mark[1])}`,
  }));
}

function showKeys(id, keys, { field, format, colour }, isMasked) {
  byId(`${id}-panel`).hidden = !keys.length;
  show(id, keys.map(({ key, [field]: figure }) =>
    h(`${isMasked ? "div" : "button"}.hot.${colour}`,
      { "data-id": key, "data-key": !isMasked && key, title: key, "--part": percent(figure / keys[0][field] || 0) },
      h("span.key", null, key), h("span", null, format(figure)))));
}

function showLatency(group, bounds) {
  const { hits, misses, origin, redis } = group?.latency ?? {};
  const [hitName, missName] = group?.holds_pages ? ["Hits", "Misses"] : ["Local hits", "Other gets"];
  const kinds = [[hitName, hits, "c0"], [missName, misses, "c1"], ["Origin", origin, "c2"], ["All Redis commands", redis, "c3"]];
  const rows = kinds.filter(([, kind]) => kind?.p50_seconds != null);
  byId("latency-panel").hidden = !rows.length;
  const width = byId("latency").clientWidth;
  const range = (index) => (index < bounds.length ? `up to ${latency(bounds[index])}` : `over ${latency(bounds.at(-1))}`);
  const decades = bounds.map((bound, index) => [(index + 1) / (bounds.length + 1), latency(bound)]).filter((_, index) => index % 3 === 0);
  show("latency",
    rows.map(([name, { counts, p50_seconds: p50, p99_seconds: p99 }, colour]) => [
      h("p", null, h("b", null, name), h("span.soft", null, `p50 ${latency(p50)} · p99 ${latency(p99)}`)),
      histogram(width, counts, { colour, label: `Latency: ${name}`, describe: (index) => `${count(counts[index])} ${range(index)}` }),
    ]),
    axis(width, decades));
}

function showCurve(curve) {
  const measured = curve.filter(({ factor }) => factor > 0);
  const near = (wanted) => measured.find(({ factor }) => Math.abs(factor / wanted - 1) < 0.02);
  const named = [[0.5, "Half"], [1, "Now"], [2, "Twice"], [4, "Four times"]].filter(([factor]) => near(factor));
  show("curve-points", named.map(([factor, name]) => term(name, percent(near(factor).hit_ratio), factor === 1 ? "" : "soft")));
  // The chart takes its size from the panel, so the panel must be visible first.
  byId("curve-panel").hidden = measured.length < 2;
  if (measured.length < 2) return show("curve");
  const [least, most] = [measured[0].factor, measured.at(-1).factor];
  const pointOf = ({ factor, hit_ratio: ratio }) => [Math.log(factor / least) / Math.log(most / least), ratio];
  const points = measured.map(pointOf);
  const ticks = named.map(([factor]) => near(factor));
  show("curve", lineChart(byId("curve"), {
    points, format: wholePercent, colour: "c4", hasGuide: true, label: "Hit ratio by capacity",
    xTicks: ticks.map((point) => [pointOf(point)[0], size(point.capacity_bytes)]),
    yTicks: roundTicks(Math.max(0, Math.min(0.96, ...points.map(([, ratio]) => ratio)) - 0.04), 1),
    mark: near(1) && pointOf(near(1)),
  }));
}

function showInspection(inspection, now, hint) {
  if (!inspection) return show("inspection", empty(hint));
  if (inspection.error) return show("inspection", h("p.bad", null, inspection.error));
  // The result is a snapshot, on a page whose other panels are live.
  const heading = h("p", null, h("b.key", null, inspection.key), h("span.soft", null, ` as of ${clock(inspection.now_ms)}`));
  const elapsed = now - inspection.now_ms;
  if (inspection.page && !inspection.copies?.length) return show("inspection", heading, describePage(inspection.page, elapsed));
  const { slot, owner, stand_in: standIn, copies, missing } = inspection;
  const version = (copies.find(({ node }) => node === owner) ?? copies[0])?.version;
  const rows = copies.map((copy) => ({
    id: `${copy.node} ${copy.tier}`,
    cells: [
      memberLabel(copy.node),
      h(`span.${copy.version === version ? "" : "warn"}`, { title: `version ${copy.version}` },
        copy.version === version ? TIERS[copy.tier] ?? copy.tier : "other version"),
      copy.len == null ? "not found" : size(copy.len),
      duration(copy.age_ms),
      timeToLive(copy, elapsed),
    ],
  }));
  show("inspection",
    heading,
    h("dl", null, term("Owner", memberLabel(owner)), term("Stand-in", memberLabel(standIn)), term("Slot", slot ?? "–"),
      version && term("Version", h("span.key", null, version), "version")),
    rows.length ? table(["Node", "Copy", "Size.number", "Age.number", "TTL.number"], rows) : empty("No node has this key cached."),
    missing.length > 0 && h("p.warn", null, `No answer from ${missing.join(", ")}.`));
}
