// Runs npm's http-cache-tests against three nodes of the daemon that the argument names, and compares the results with
// those of the proxies that ship with the suite. The ports are fixed, because the network namespace is private.

import { spawn } from 'node:child_process'
import { readFileSync, writeFileSync } from 'node:fs'
import { Agent } from 'node:http'
import { networkInterfaces } from 'node:os'
import { setTimeout } from 'node:timers/promises'

import { getResults, runTests } from 'http-cache-tests/client/runner.mjs'
import shipped from 'http-cache-tests/results/index.mjs'
import standard from 'http-cache-tests/tests/index.mjs'
import surrogate from 'http-cache-tests/tests/surrogate-control.mjs'
import fetch from 'node-fetch'

const [NODES, KINDS] = [[0, 1, 2], ['required', 'optimal']]
const [UPSTREAM_PORT, PROXY_PORT, CLIENT_PORT, PEER_PORT, ADMIN_PORT] = [8000, 8010, 8020, 8030, 8040]
// A run takes about half a minute, and the suite has no time limit of its own.
const TIME_MAX_MS = 180_000

const suites = [...standard, surrogate]
const tests = new Map(suites.flatMap(suite => suite.tests).map(test => [test.id, test]))

function fail(message) {
  console.error(message)
  process.exit(1)
}

async function startCluster(binary) {
  const address = (port, node) => `127.0.0.1:${port + node}`
  const members = NODES.map(node => `"n${node}=${address(PEER_PORT, node)}"`)
  const common = ['--set=cluster.discovery=static', `--set=cluster.members=[${members}]`, '--log=error']
  // The suite tests the RFC, which shares more responses to authorized requests than Larder does by default.
  common.push('--set=proxy.share_authorized=true')
  for (const node of NODES) {
    const ports = { proxy: PROXY_PORT, listen: CLIENT_PORT, peer: PEER_PORT, admin: ADMIN_PORT }
    const flags = Object.entries(ports).map(([flag, port]) => `--${flag}=${address(port, node)}`)
    flags.push(`--upstream=http://127.0.0.1:${UPSTREAM_PORT}`, `--set=node.name=n${node}`)
    spawn(binary, ['serve', ...common, ...flags], { stdio: ['ignore', 'ignore', 'inherit'] })
      .on('exit', (code, signal) => fail(`A node has exited (${code ?? signal}).`))
  }
  for (const node of NODES) {
    const isReady = () => fetch(`http://${address(ADMIN_PORT, node)}/readyz`).then(({ ok }) => ok, () => false)
    while (!(await isReady())) await setTimeout(50)
  }
}

// Sends each request of a test to the node after that of its previous one. All have the same `Host`.
const [agents, turns] = [NODES.map(node => new Agent({ port: PROXY_PORT + node })), new Map()]
function fetchInTurns(url, options) {
  const test = new URL(url).pathname.split('/')[2]
  turns.set(test, (turns.get(test) ?? turns.size) + 1)
  return fetch(url, { ...options, agent: agents[turns.get(test) % NODES.length] })
}

// As in the suite's own display, a test counts only if the tests that it depends on do.
const passes = (results, id) => results[id] === true && !unmet(results, id).length
const unmet = (results, id) => (tests.get(id).depends_on ?? []).filter(other => !passes(results, other))
const ofKind = kind => [...tests.values()].filter(test => !test.browser_only && (test.kind ?? 'required') === kind)
const counts = results => KINDS.map(kind => ofKind(kind).filter(({ id }) => passes(results, id)).length)

if (Object.keys(networkInterfaces()).join() !== 'lo') fail('The server needs a private network namespace.')
setTimeout(TIME_MAX_MS).then(() => fail('The suite did not end in time.'))
Object.assign(process.env, { npm_config_protocol: 'http', npm_config_port: UPSTREAM_PORT, npm_config_pidfile: 'pid' })
await import('http-cache-tests/server/server.mjs')
await startCluster(process.argv[2])
await runTests(suites, fetchInTurns, false, 'http://127.0.0.1')
const results = getResults()
writeFileSync('larder.json', JSON.stringify(results, null, 2))

for (const kind of KINDS) {
  console.log(`\nLarder fails these ${kind} tests:`)
  for (const { id } of ofKind(kind).filter(({ id }) => !passes(results, id))) {
    console.log(`  ${id}: ${results[id] === true ? `depends on ${unmet(results, id).join(', ')}` : results[id][1]}`)
  }
}
const ours = counts(results)
const others = shipped.filter(({ type }) => type !== 'browser').map(({ name, version, file }) =>
  [`${name} ${version}`, counts(JSON.parse(readFileSync(`node_modules/http-cache-tests/results/${file}`)))])
console.log(`\n| Proxy | ${KINDS.map(kind => `Of ${ofKind(kind).length} ${kind}`).join(' | ')} |\n|---|--:|--:|`)
for (const [name, passed] of [['Larder', ours], ...others]) console.log(`| ${name} | ${passed.join(' | ')} |`)
const unbeaten = others.filter(([, passed]) => passed.some((count, kind) => count >= ours[kind])).map(([name]) => name)
if (unbeaten.length) fail(`Larder must pass more tests of both kinds than ${unbeaten.join(', ')}.`)
process.exit(0)
