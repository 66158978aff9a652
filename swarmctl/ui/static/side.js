// The side: services and events, or what was selected, or the trace between two selected objects.

import { TONES, VERDICTS } from './graph.js'
import { withLog } from './log.js'
import { groupBy, isBroken, severity, shortName } from './model.js'
import { STATS, finding, servicePanel } from './service.js'
import { showStats } from './stats.js'
import { clock, command, duration, html, icon, plural, put, rate } from './text.js'

const $ = id => document.getElementById(id)
const MAX_FLOWS = 50 // in a table
const FINDINGS = 'findings' // in place of the id of an object
const MARKS = { ok: 'good', warning: 'warn', failed: 'bad', unknown: 'soft' }

export function drawSide(model, view) {
  const [from, to] = view.picked
  $('side').classList.toggle('open', view.picked.length > 0)
  withLog(model, !to && model.service.has(from) ? from : null, () =>
    put($('side'), to ? traced(model, view) : from ? selected(model, from) : view.graph ? refusals(model, view) : overview(model, view)))
  showStats(to ? '' : statsQuery(model, from))
}

// Containers that are no tasks have no figures.
function statsQuery(model, id) {
  const key = model.service.has(id) ? 'service' : model.host.has(id) ? 'node' : model.container.get(id)?.service && 'task'
  return key ? String(new URLSearchParams({ [key]: id })) : ''
}

function overview(model, view) {
  const services = model.services.filter(each => !view.network || each.containers.some(container => container.networks.includes(view.network)))
  const isComplete = service => service.running >= service.wanted && !service.job?.failed
  services.sort((a, b) => isComplete(a) - isComplete(b))
  // Stacks with a failing service come first, and services without a stack last.
  const stacks = [...groupBy(services, each => each.stack ?? '')].sort(([a, ones], [b, others]) =>
    ones.every(isComplete) - others.every(isComplete) || !a - !b || a.localeCompare(b))
  const hasStacks = services.some(each => each.stack)
  return html`<section class="services"><h2>Services <span class="right">${model.services.length}</span></h2>
    ${services.length > 0 && html`<table><thead><tr><th>Name<th>Address<th>Running</tr></thead>${stacks.map(([stack, members]) => html`<tbody>
      ${hasStacks && html`<tr class="stack"><th scope="rowgroup" colspan="2">${stack || 'Other services'}<th>${plural(members.length, 'service')}</tr>`}
      ${members.map(each => serviceRow(each, view))}</tbody>`)}</table>`}
    ${model.services.length === 0 && html`<p class="soft">There are no services. Create one:</p>${command('swarm service create --name web --image nginx --replicas 3 -p 8080:80')}`}
    </section>
    <section class="recent"><h2>Recent events ${model.traffic.length > 1 && html`<span class="right">traffic between hosts</span>`}</h2>${traffic(model)}
    ${model.events.length === 0 ? html`<p class="soft">No events yet.</p>`
      : html`<ol class="events">${model.events.map(each => html`<li><time>${clock(each.time)}</time><span class="${each.kind}">${each.text}</span></li>`)}</ol>`}</section>
    ${model.findings.length > 0 && html`<section><button class="link" data-show="${FINDINGS}">${plural(model.findings.length, 'finding')} of swarm doctor</button></section>`}`
}

function serviceRow(service, view) {
  return html`<tr>
    <td><button data-id="${service.id}" title="${service.name}">${shortName(service)}</button>${service.ports?.length > 0 && html` <span class="soft">port ${service.ports.join(', ')}</span>`}
    <td class="soft">${service.addresses?.[view.network] ?? Object.values(service.addresses ?? {})[0]}
    <td>${service.stopped ? html`<span class="soft">stopped</span>` : service.job?.failed ? html`<b class="warn">failed</b>` : service.job && !service.wanted ? html`<span class="soft">${service.job.paused ? 'paused' : 'idle'}</span>`
      : service.running < service.wanted ? html`<b class="warn">${service.running} of ${service.wanted}</b>` : service.running}</tr>`
}

// Beside the graph: what the policy refuses or would refuse, and how to allow it.
function refusals(model, view) {
  const flows = model.flowsOn(view.network)
  const section = (title, verdict, none) => {
    const found = flows.filter(each => each.verdict === verdict)
    return html`<section class="${verdict}"><h2>${title} <span class="right">${found.length}</span></h2>${found.length === 0 ? html`<p class="soft">${none}</p>`
      : flowTable(model, found, 'Client and server', each => html`${party(model, each.client)} → ${party(model, each.server, each.address)}`)}</section>`
  }
  const networks = model.networks.filter(network => flows.some(each => each.network === network.id && each.verdict === 'audited'))
  return html`${section('Refused', 'refused', 'No refused connections.')}${section('Would be refused', 'audited', 'No connections that enforcing would refuse.')}${
    networks.length > 0 && html`<section><p>Print the labels that allow them:</p>${networks.slice(0, 3).map(each => command(`swarm policy suggest ${each.name}`))}</section>`}`
}

const party = (model, id, address) => html`<button data-show="${id}">${address ?? model.find(id).name}</button>`

function flowTable(model, flows, heading, ends) {
  if (flows.length === 0) return ''
  const shown = flows.toSorted((a, b) => severity(b.verdict) - severity(a.verdict) || b.count - a.count).slice(0, MAX_FLOWS)
  return html`<table class="flows"><thead><tr><th>${heading}<th>Port<th>Connections</tr></thead><tbody>${shown.map(each => html`<tr>
    <td>${ends(each)}<br><span class="soft">${model.network.get(each.network)?.name ?? 'outbound'}, ${duration(Math.max(0, model.time - each.last))} ago</span>
    <td>${each.port}<td>${each.count.toLocaleString('en')}<br><span class="${TONES[each.verdict]}">${VERDICTS[each.verdict]}</span></tr>`)}</tbody></table>${
    flows.length > shown.length && html`<p class="soft">And ${(flows.length - shown.length).toLocaleString('en')} more:</p>${command('swarm flows')}`}`
}

// The traffic between hosts, as far back as it is known: one sample a minute, for an hour. Red: since the first fault that lasts.
function traffic(model) {
  const samples = model.traffic
  if (samples.length < 2) return ''
  const seconds = (samples.length - 1) * 60, top = Math.max(...samples, 1)
  const line = samples.map((value, i) => `${(360 * i / (samples.length - 1)).toFixed(1)} ${(44 - 40 * value / top).toFixed(1)}`).join('L')
  const faults = model.problems.filter(each => each.severity === 'bad' && each.since).map(each => model.time - each.since)
  const fault = faults.length > 0 && Math.max(0, 360 - 360 * Math.max(...faults) / seconds).toFixed(1)
  return html`<svg class="hour" viewBox="0 0 360 46" preserveAspectRatio="none" role="img" aria-label="Traffic between hosts, now ${rate(samples.at(-1))}">${
    fault && html`<rect x="${fault}" width="${360 - fault}" height="46"/><path class="fault" d="M${fault} 0V46"/>`}<path d="M${line}"/></svg>
    <p class="axis"><span>${clock(model.time - seconds, { hour: '2-digit', minute: '2-digit' })}</span><span>now ${rate(samples.at(-1))}</span></p>`
}

// Each format that a host uses on encrypted networks, with its peers.
function encryption(model, id) {
  const paths = model.paths.filter(path => path.encryption && path.hosts.includes(id))
  const peer = path => model.host.get(path.hosts.find(other => other !== id))?.name
  return [...groupBy(paths, path => path.encryption)].map(([format, same]) =>
    `${format} with ${same.length > 5 ? plural(same.length, 'host') : same.map(peer).join(', ')}`)
}

function selected(model, id) {
  if (id === FINDINGS) return html`<section><h2>Findings <span class="right"><button class="button" data-clear="">Close</button></span></h2>${model.findings.map(finding)}</section>`
  const object = model.find(id)
  if (!object) return html`<section><h2>It no longer exists <span class="right"><button class="button" data-clear="">Close</button></span></h2></section>`
  const fact = (name, value) => value && html`<dt>${name}</dt><dd>${value}</dd>`
  const addresses = Object.entries(object.addresses ?? {}).map(([network, address]) => fact(model.network.get(network)?.name ?? 'network', address))
  const facts = {
    container: () => [
      fact('State', isBroken(object) ? html`<b class="warn">${object.state}${object.error && `: ${object.error}`}</b>` : object.state),
      addresses, fact('Service', model.service.get(object.service)?.name)],
    service: () => [fact('Stack', object.stack), addresses, fact('Ports', object.ports?.join(', ')), object.stopped ? fact('State', 'stopped') : (!object.job || object.wanted > 0) && fact('Running', `${object.running} of ${object.wanted}`)],
    party: () => [],
    host: () => [
      fact('Address', object.address), fact('Role', object.role), fact('State', object.state !== 'ready' ? html`<b class="bad">${object.state}</b>` : object.state),
      fact('Zone', object.zone), fact('Message', object.message), object.rate > 0 && fact('Traffic', rate(object.rate)), fact('Note', object.note),
      encryption(model, id).map(text => fact('Encryption', text))],
  }[model.kind(id)]()
  const containers = object.containers ?? []
  return html`<section><h2>${object.name} <span class="soft">${model.where(id)}</span><span class="right"><button class="button" data-clear="">Close</button></span></h2>
    ${model.canTrace(id) && html`<p class="hint">Select a second container or service to trace the path to it.</p>`}
    <dl class="facts">${facts}</dl>${model.kind(id) === 'service' ? servicePanel(model, object) : statsQuery(model, id) && STATS}
    ${model.findings.filter(each => each.hosts?.includes(id)).map(finding)}
    ${flowTable(model, model.flows.filter(each => each.server === id), 'Clients', each => html`${party(model, each.client)}${each.address && ` → ${each.address}`}`)}
    ${flowTable(model, model.flows.filter(each => each.client === id), 'Connects to', each => party(model, each.server, each.address))}
    ${containers.some(each => !object.tasks?.[each.id]) && html`<table class="list"><thead><tr><th>${plural(containers.length, 'container')}<th>${object.role ? 'Address' : 'Host'}</tr></thead><tbody>${containers.map(each => html`<tr>
      <td><button data-id="${each.id}">${each.name}</button><td class="${isBroken(each) ? 'warn' : 'soft'}">${isBroken(each) ? each.state : object.role ? Object.values(each.addresses ?? {})[0] : model.host.get(each.host)?.name}</tr>`)}</tbody></table>`}</section>`
}

function traced(model, view) {
  const [from, to] = view.picked, name = id => model.find(id)?.name ?? 'a removed container'
  return html`<section><div class="ends">
      <span class="soft">From</span><span><b>${name(from)}</b> <span class="soft">${model.where(from)}</span></span><button class="button" data-clear="">Close</button>
      <span class="soft">To</span><span><b>${name(to)}</b> <span class="soft">${model.where(to)}</span></span><button class="button" data-swap="">Swap</button></div></section>
    <section>${result(view.trace, name(from), name(to))}</section>`
}

function result(trace, from, to) {
  if (!trace) return html`<p role="status" class="soft">Testing the path with real packets. This takes up to 15 seconds.</p>`
  if (trace.error) return html`<p role="status" class="result">The path cannot be traced</p><p>${trace.error}</p><p class="actions"><button class="button" data-again="">Try again</button></p>`
  const failed = trace.hops.find(each => each.status === 'failed'), unknown = trace.hops.filter(each => each.status === 'unknown').length
  const good = trace.hops.filter(each => each.status === 'ok').length
  return html`<p role="status" class="result ${failed && 'bad'}">${from} ${failed ? 'cannot reach' : 'reaches'} ${to}</p>
    <p class="soft">${good} of ${plural(trace.hops.length, 'check')} passed${unknown > 0 && `; ${unknown} could not be run`}.</p>
    <ol class="hops">${trace.hops.map(each => html`<li class="hop ${each.status}">${icon(MARKS[each.status], true)}<b>${each.name}</b><span>${each.text}</span>
      ${each.fix && html`<p class="fix"><b>What to do:</b> ${each.fix}</p>`}</li>`)}</ol>
    <p class="actions"><button class="button" data-again="">Test again</button></p>`
}
