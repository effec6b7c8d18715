// The panels about proxied requests and Redis commands: why pages miss, a page's variants, and what is slow.

import { memberLabel } from "./cluster.js";
import { byId, count, duration, empty, h, latency, percent, show, size, table, term, withCode } from "./dom.js";

/** Careless remedies for these show personal pages to other visitors. */
const RISKY_REASONS = ["authorization", "cookie", "set-cookie", "no-cache", "no-lifetime"];

export function showMisses(misses, isMasked) {
  byId("misses-panel").hidden = !misses.length;
  const example = (page) => h(`${isMasked ? "span" : "button"}.key`, { "data-id": page, "data-key": !isMasked && page, title: page }, page);
  show("misses", misses.map(({ reason, share, summary, action, settings, names, examples }) =>
    h("li", { "data-id": reason },
      h("div", null,
        h("p.hot.c3", { "--part": percent(share), title: `detail=${reason}` }, h("b", null, summary), h("span", null, percent(share))),
        h("p.names", null, names.map((it) => h("span", null, h("code", null, it.name), " ", h("span.soft", null, percent(it.share)))))),
      h("div.examples", null, examples.map(example)),
      h("div", null,
        h(`p.${RISKY_REASONS.includes(reason) ? "warn" : ""}`, null, withCode(action)),
        settings.length > 0 && h("pre.key", null, settings.join("\n"))))));
  byId("misses-help").hidden = !misses.some(({ settings }) => settings.length);
}

export function showRequests({ groups, slow: lists, redis, now_ms: now }, view) {
  const holdsPages = groups.find(({ name }) => name === view.group)?.holds_pages;
  const slow = (holdsPages ? lists?.pages : lists?.commands) ?? [];
  show("slow-title", holdsPages ? "Slowest requests" : "Slowest Redis commands");
  byId("slow-panel").hidden = !slow.length;
  const rows = slow.map(({ at_ms: at, duration_us: micros, verb, key, detail, node }) => ({
    cells: [h("span.key", null, `${verb} ${key ?? ""}`), detail, memberLabel(node), duration(now - at), latency(micros / 1e6)],
  }));
  show("slow", table(["Request.clip", "Detail.optional", "Node.optional", "Ago.number", "Time.number"], rows));
  byId("redis-panel").hidden = !redis;
  show("redis", redis && [
    term("Commands/s", count(redis.commands_per_second)),
    term("Latency, p99", latency(redis.latency.p99_seconds)),
    term("Error replies/s", count(redis.errors_per_second), redis.errors_per_second > 0 ? "bad" : ""),
    term("Connections", count(redis.connections)),
    term("Wrong passwords", count(redis.wrong_passwords), redis.wrong_passwords > 0 ? "warn" : ""),
  ]);
}

/** Describes the TTL of an entry that was inspected `elapsed` milliseconds ago. */
export function timeToLive({ ttl_ms: ttl, is_stale: isStale, is_served: isServed }, elapsed) {
  if (isServed === false) return h("span.bad", { title: "The query of the group is not followed." }, "not being served");
  if (isStale) return "stale";
  if (ttl == null) return "none";
  return ttl > elapsed ? duration(ttl) : h("span.warn", null, "expired since");
}

/** Returns the inspector's content for a page. */
export function describePage({ variants, incomplete }, elapsed) {
  const distinct = (field) => [...new Set(variants.flatMap((variant) => variant[field]))].filter(Boolean);
  const listed = (name, field) => distinct(field).length > 0 && term(name, h("span.key", null, distinct(field).join(", ")), "version");
  const rows = variants.map(({ node, status, scheme, language, encoding, len, age_ms: age, ...lifetime }) => ({
    cells: [[status, scheme, language, encoding].filter(Boolean).join(" "), memberLabel(node), size(len), duration(age), timeToLive(lifetime, elapsed)],
  }));
  return [
    h("dl", null, listed("Page", "url"), listed("Varies by", "vary"), listed("Tags", "tags")),
    rows.length ? table(["Variant.variant", "Node", "Size.number", "Age.number", "TTL.number"], rows) : empty("No cached page was found for this URL."),
    incomplete.length > 0 && h("p.warn", null, `The list may lack pages of ${incomplete.join(", ")}.`),
  ];
}
