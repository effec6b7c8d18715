// The panels about the whole cluster: problems, totals, members, ownership, followed queries, write-behind and locks.

import { byId, clock, count, duration, empty, h, latency, percent, plural, show, size, table, term, withCode } from "./dom.js";

/** The number of colour classes in the style sheet. */
const COLOURS = 8;
/** The number of tiles in the picture of the slots. The style sheet arranges them in 8 rows. */
const TILES = 256;
/** How long a tile shows which member its slots came from. */
const MOVED_SHOWN_MS = 60000;

const colours = new Map();

/** Returns a member's colour class, which it keeps while others join and leave. */
export function colourOf(name) {
  if (!colours.has(name)) colours.set(name, `c${colours.size % COLOURS}`);
  return colours.get(name);
}

export const memberLabel = (name) => (name == null ? "–" : [h(`i.swatch.${colourOf(name)}`), name]);
const toneOf = (state) => ({ serving: "good", unreachable: "bad", left: "bad", "no report": "soft" })[state] ?? "warn";

export function showCluster(overview, view) {
  showProblems(overview);
  showTotals(overview);
  showMembers(overview, view);
  showOwnership(overview, view);
  showFeeds(overview);
  showWriteBehind(overview, view);
  showLocks(overview);
}

function showProblems({ problems = [], members, now_ms: now }) {
  show("problems", problems.map(({ kind, group, member, summary, nodes, since_ms: since, detail, action, runbook }) =>
    h("li", { "data-id": JSON.stringify([kind, group, member]) },
      h("p", null, h("b.state.bad", null, summary), h("span.soft", null, `on ${nodes.join(", ")}, for ${duration(now - since)}`)),
      detail && h("p.key.soft", null, detail),
      h("p", null, withCode(action), " ", h("a", { href: runbook, target: "_blank", rel: "noreferrer" }, "Runbook")))));
  // The list may lack what is wrong with these.
  const others = members.filter(({ state }) => !["serving", "left"].includes(state));
  show("alerts",
    problems.length > 0 && h("a.bad", { href: "#problems" }, plural(problems.length, "problem")),
    others.length > 0 && h("a.warn", { href: "#members" }, `${others[0].name}: ${others[0].state}`, others.length > 1 && `, and ${others.length - 1} more`),
    problems.length + others.length === 0 && h("a.good", null, "No problems"));
}

function showTotals({ totals }) {
  const figure = (name, value, note) => term(name, [value, note && h("small", null, note)]);
  const { gets_per_second: gets, loads_per_second: loads, errors_per_second: errors, evictions_per_second: evictions } = totals;
  show("totals",
    figure("Gets/s", count(gets)),
    figure("Hit ratio", percent(totals.hit_ratio)),
    figure("Writes/s", count(totals.writes_per_second)),
    figure("Error rate", percent(totals.error_ratio), errors > 0 && `${count(errors)} per second`),
    figure("Origin loads/s", count(loads), gets > 0 && `${percent(loads / gets)} of gets`),
    figure("Latency, p99", latency(totals.p99_seconds)),
    figure("Evictions/s", count(evictions)),
    figure("Memory", size(totals.bytes), `of ${size(totals.capacity_bytes)}`));
}

function showMembers({ members, changes, now_ms: now }, { isOutdated }) {
  const rows = members.map(({ name, state, departure, detail, address, zone, share, version, uptime_s: uptime, totals }) => ({
    id: name,
    cells: [
      h("span.name", { title: [address, zone, version && `version ${version}`].filter(Boolean).join(", ") }, memberLabel(name)),
      isOutdated ? h("span.state.soft", null, "unknown") : h(`span.state.${toneOf(state)}`, { title: detail }, departure ?? state),
      percent(share),
      count(totals?.gets_per_second),
      percent(totals?.hit_ratio),
      count(totals?.loads_per_second),
      latency(totals?.p99_seconds),
      [size(totals?.bytes), h(`i.meter.${colourOf(name)}`, { "--part": percent(totals?.bytes / totals?.capacity_bytes || 0) })],
      duration(uptime == null ? null : uptime * 1000),
    ],
  }));
  const columns = ["Node", "State", "Share.number.optional", "Gets/s.number", "Hits.number", "Loads/s.number.optional",
    "p99.number", "Memory.number.optional", "Up.number.optional"];
  const explained = !isOutdated && members.find(({ detail }) => detail);
  show("members", table(columns, rows), explained && h("p.soft", null, `${explained.name}: ${explained.detail}`));
  const listed = members.filter(({ state }) => state !== "left");
  const serving = listed.filter(({ state }) => state === "serving");
  show("members-note", isOutdated ? `no report since ${clock(now)}` : `${serving.length} of ${listed.length} serving`);
  show("changes", changes.slice(0, 6).map(({ at_ms: at, member, what }) =>
    h("li", { "data-id": `${at} ${member} ${what}` }, `${clock(at)} `, h("b", null, `${member} ${what}`))));
}

/** `order` holds the slots sorted by owner. `before` holds the owners before the last change, which moved `moved` slots. */
const map = { owners: null, order: [], before: null, moved: 0, movedAt: 0 };

/** Takes the owners from an event that has them. */
export function updateOwners({ owners: indexes, members, now_ms: now }) {
  const owners = indexes?.map((index) => members[index]?.name);
  const moved = map.owners && owners?.filter((name, slot) => name !== map.owners[slot]).length;
  if (moved) Object.assign(map, { before: map.owners, moved, movedAt: now });
  map.owners = owners;
  // Within an owner, the slots that came from the same member stand together.
  const source = (slot) => (map.before?.[slot] === owners[slot] ? "" : map.before?.[slot] ?? "");
  const bySource = (one, other) => (source(one) > source(other)) - (source(one) < source(other));
  map.order = [...(owners?.keys() ?? [])].sort((one, other) => indexes[one] - indexes[other] || bySource(one, other));
}

function showOwnership({ members, now_ms: now }, { inspection }) {
  show("shares", members.filter(({ share }) => share > 0).map(({ name, share }) =>
    h("div", { "--part": share, title: `${name}: ${percent(share)}` }, h("b", null, name), " ", h("span.soft", null, `${Math.round(100 * share)}%`))));
  if (!map.owners) {
    show("slots-note");
    return show("slots", empty("groupcache placement does not use slots."));
  }
  const perTile = map.owners.length / TILES;
  const isRecent = map.before && now - map.movedAt < MOVED_SHOWN_MS;
  const marked = Math.floor(map.order.indexOf(inspection?.page ? null : inspection?.slot) / perTile);
  show("slots-note", isRecent ? `${plural(map.moved, "slot")} moved at ${clock(map.movedAt)}` : `${perTile} slots per tile`);
  show("slots", Array.from({ length: TILES }, (_, tile) => {
    const slot = map.order[tile * perTile + perTile / 2];
    const [owner, before] = [map.owners[slot], isRecent && map.before[slot]];
    const hasMoved = before && before !== owner;
    return h(`i.${owner ? colourOf(owner) : "none"}.${tile === marked ? "marked" : ""}`,
      { title: hasMoved ? `${owner}, from ${before}` : owner }, hasMoved && h(`i.${colourOf(before)}`));
  }));
}

function showFeeds({ groups }) {
  const rows = groups.filter((group) => group.feed).map(({ name, feed: it }) => {
    const [changes, keys, parts, all] = it.rates;
    return {
      id: name,
      cells: [
        [h("b", null, name), it.table && h("p.key.soft", null, `${all > 0 ? "emptied" : "last emptied"} by ${it.table}`)],
        it.is_followed ? "followed" : h("span.bad", null, "not followed"),
        count(it.listeners),
        it.lag_ms == null ? "–" : duration(it.lag_ms),
        ...[changes, keys, parts, all].map((rate) => count(rate)),
      ],
    };
  });
  const columns = ["Group.wrap", "State.variant", "Listeners.number.optional", "Lag at most.number.optional", "Rows/s.number",
    "Keys/s.number.optional", "Parts/s.number.optional", "Emptied/s.number"];
  byId("feeds-panel").hidden = !rows.length;
  show("feeds", rows.length > 0 && table(columns, rows));
}

function showWriteBehind({ groups, dead_letters: letters, now_ms: now }, { settling }) {
  const behind = groups.filter((group) => group.write_behind);
  const rows = behind.map(({ name, write_behind: it }) => ({
    id: name,
    cells: [h("b", null, name), count(it.pending), size(it.pending_bytes), it.pending ? duration(it.oldest_ms) : "–",
      count(it.flushed), h(`span.${it.dead_letters ? "bad" : ""}`, null, count(it.dead_letters))],
  }));
  const columns = ["Group", "Unflushed.number", "Size.number.optional", "Oldest.number", "Flushed.number.optional", "Dead letters.number"];
  // Dead letters can outlive their group's write-behind setting.
  byId("behind-panel").hidden = !rows.length && !letters?.length;
  show("behind", rows.length > 0 && table(columns, rows));

  const total = behind.reduce((sum, group) => sum + group.write_behind.dead_letters, 0);
  if (!letters) show("behind-note", "dead letters need a token for all groups");
  else show("behind-note", total > letters.length && `${letters.length} of ${plural(total, "dead letter")} shown`);
  const letterRows = letters?.map(({ id: letter, node, group, key, len, reason, buried_ms: buried }) => {
    const id = `${node} ${letter}`;
    const button = (action, text) => h("button", {
      "data-action": action, "data-node": node, "data-letter": letter, "data-name": `${group}/${key}`,
      "aria-label": `${text} ${group}/${key}`, disabled: settling.has(id),
    }, text);
    return {
      id,
      cells: [h("span.key", null, `${group}/${key}`), len == null ? "delete" : `put, ${size(len)}`, memberLabel(node),
        reason ?? "masked", duration(now - buried), [button("retry", "Retry"), button("drop", "Drop")]],
    };
  });
  const letterColumns = ["Dead letter.wrap", "Write.optional", "Node.optional", "Reason.clip", "Age.number.optional", ".number"];
  show("dead-letters", letterRows?.length > 0 && table(letterColumns, letterRows));
}

function showLocks({ locks, lock_count: total }) {
  show("locks-note", total > 0 && (total > locks.length ? `${locks.length} of ${total} shown` : `${total} held`));
  byId("locks-panel").hidden = locks?.length === 0;
  if (!locks) return show("locks", empty("Locks need a token for all groups."));
  const rows = locks.map(({ name, node, holder, fence, ttl_ms: ttl, waiters }) => ({
    id: `${node} ${fence} ${name}`,
    cells: [h("span.key", null, name), h("span", { title: `fence ${fence}` }, memberLabel(holder)), duration(ttl), count(waiters)],
  }));
  show("locks", table(["Name.clip", "Held via", "Expires in.number", "Waiters.number"], rows));
}
