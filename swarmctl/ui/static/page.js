// Receives the state of the cluster from the manager, and draws it. The address of the page contains what is selected, so it can be shared.

import { drawGraph } from './graph.js'
import { drawLines } from './lines.js'
import { drawMap, moveFocus } from './map.js'
import { merge, Model, sum } from './model.js'
import { drawSide } from './side.js'
import { clock, command, duration, html, icon, plural, put, rate } from './text.js'

const SILENCE = 10_000 // milliseconds without a message after which the page counts as disconnected

const $ = id => document.getElementById(id)
const address = new URLSearchParams(location.hash.slice(1))
const view = { graph: address.get('view') === 'connections', network: null, query: '', problem: 0, pointed: undefined, picked: address.getAll('select'), trace: null }
let state = {}, model = null, heard = 0, frame = 0

// ---- The connection to the manager ----

const stream = new EventSource('state')
stream.addEventListener('state', event => receive({}, event))
stream.addEventListener('change', event => receive(state, event))
stream.addEventListener('error', showConnection)
setInterval(showConnection, 1000)

function receive(old, event) {
  state = merge(old, JSON.parse(event.data))
  heard = Date.now()
  model = null
  draw()
  showConnection()
}

function showConnection() {
  const alive = heard > 0 && Date.now() - heard < SILENCE
  document.documentElement.classList.toggle('stale', heard > 0 && !alive)
  $('live').className = `live ${alive ? 'soft on' : heard ? 'lost' : 'soft'}`
  const text = alive ? html`<span>Live from ${state.server}, ${clock(state.time)}</span>`
    : heard ? html`Disconnected since ${clock(heard / 1000)}` : html`Connecting`
  put($('live'), text)
}

// ---- Drawing ----

function draw() {
  if (!frame) frame = requestAnimationFrame(() => { frame = 0; redraw() })
}

function redraw() {
  if (!state.hosts) return
  model ??= new Model(state)
  $('main').hidden = false
  drawVerdict()
  drawCounts()
  drawTabs()
  drawNetworks()
  $('map').hidden = view.graph
  $('graph').hidden = !view.graph
  if (view.graph) drawGraph(model, view)
  else {
    drawMap(model, view)
    drawLines(model, view)
  }
  drawSide(model, view)
  const hash = new URLSearchParams(view.picked.map(id => ['select', id]))
  if (view.graph) hash.set('view', 'connections')
  history.replaceState(null, '', hash.size ? `#${hash}` : location.pathname + location.search)
}

function drawVerdict() {
  const problems = model.problems, problem = problems[view.problem] ?? problems[0]
  document.title = problem ? `✕ ${problem.title}` : 'All is well – Overswarm'
  $('verdict').className = `verdict ${problem ? { bad: 'failing', warn: 'warning' }[problem.severity] : ''}`
  if (!problem) {
    const silent = model.hosts.filter(each => each.note).length
    put($('verdict'), html`<h1>${icon('good')}All is well</h1>
      <p class="soft">${silent ? `${plural(silent, 'host')} did not report on paths and containers.` : 'All hosts are responding, no path, service or job is failing, and no connection is being refused.'}</p>`)
    return
  }
  const others = problems.map((each, i) => each !== problem && html`<button class="link" data-problem="${i}">${each.title}</button> `)
  put($('verdict'), html`<div class="columns">
    <div><h1>${icon(problem.severity)}${problem.title}</h1>
      <p>${problem.since && html`<b>Since ${clock(problem.since, { hour: '2-digit', minute: '2-digit' })}, for ${duration(model.time - problem.since)}.</b> `}${
        problem.last && html`<b>Last at ${clock(problem.last, { hour: '2-digit', minute: '2-digit' })}.</b> `}${problem.effect}</p>
      <div class="actions">${problem.trace && html`<button class="button first" data-trace="">Trace it</button>`}${problem.service && html`<button class="button first" data-show="${problem.service}">Show details</button>`}${problems.length > 1 && html`<span class="soft">Also:</span> ${others.filter(Boolean).slice(0, 3)}`}</div></div>
    <div>${problem.cause && html`<p>${problem.cause}</p>`}${problem.fix && html`<p><b>${problem.fix}</b></p>`}${problem.command && command(problem.command)}</div></div>`)
}

function drawCounts() {
  const count = (name, have, all, tone, more) => html`<div><dt>${name}</dt> <dd class="${have < all && tone}">${have.toLocaleString('en')}${have < all && ` of ${all.toLocaleString('en')}`}</dd>${more}</div>`
  const ready = model.hosts.filter(each => each.state === 'ready').length, leader = model.hosts.find(each => each.role === 'leader')
  const managers = model.hosts.filter(each => each.role !== 'worker'), cut = model.paths.filter(each => each.state === 'cut').length
  const running = model.containers.filter(each => each.state === 'running').length
  const complete = model.services.filter(each => each.running >= each.wanted && !each.job?.failed).length
  const traffic = sum(model.paths.map(each => each.rate ?? 0))
  put($('counts'), [
    count('Hosts', ready, model.hosts.length, 'bad'),
    count('Managers', managers.filter(each => each.state === 'ready').length, managers.length, 'bad', leader && html`<span class="soft">, leader ${leader.name}</span>`),
    model.paths.length > 0 && count('Paths', model.paths.length - cut, model.paths.length, 'bad'),
    count('Services', complete, model.services.length, 'warn'),
    count('Containers', running, model.containers.length, 'warn'),
    traffic > 0 && html`<div><dt>Between hosts</dt> <dd>${rate(traffic)}</dd></div>`,
  ].filter(Boolean).join(''))
}

function drawTabs() {
  const refused = model.flows.filter(each => each.verdict === 'refused').length
  put($('tabs'), html`<button data-view="hosts" aria-pressed="${String(!view.graph)}">Hosts</button><button data-view="connections" aria-pressed="${
    String(view.graph)}">Connections${refused > 0 && html` <span class="bad">${refused.toLocaleString('en')} refused</span>`}</button>`)
}

function drawNetworks() {
  put($('networks'), html`<button data-network="" aria-pressed="${String(!view.network)}">All ${!view.graph && html`<span class="soft">${model.containers.length.toLocaleString('en')}</span>`}</button>${
    model.networks.map(each => html`<button data-network="${each.id}" aria-pressed="${String(view.network === each.id)}" title="${each.subnets?.join(', ')}${each.encrypted ? ', encrypted' : ''}${each.bridged ? ', bridged' : ''}">
      <span class="dot ${each.colour}"></span>${each.name} <span class="soft">${view.graph ? each.policy ?? (each.bridged ? 'bridged' : 'open') : each.bridged ? `${each.size}, bridged` : each.size}</span></button>`)}`)
}

// ---- What the user does ----

function pick(...ids) {
  view.picked = ids
  view.trace = null
  if (ids.length === 2) trace()
  draw()
}

function select(id) {
  const [first, second] = view.picked
  pick(...(first && !second && first !== id && model.canTrace(first) && model.canTrace(id) ? [first, id] : [id]))
}

async function trace() {
  const picked = view.picked, [from, to] = picked
  view.trace = null
  draw()
  let answer
  try {
    const response = await fetch(`trace?${new URLSearchParams({ from, to })}`)
    answer = response.ok ? await response.json() : { error: await response.text() }
  } catch { answer = { error: 'The manager is not responding.' } }
  if (view.picked === picked) { view.trace = answer; draw() }
}

function traceProblem() {
  const problem = model?.problems[view.problem] ?? model?.problems[0]
  if (problem?.trace) pick(...problem.trace)
}

function clear() {
  view.query = $('search').value = ''
  closeResults()
  pick()
}

function closeResults() {
  $('results').hidden = true
  $('search').setAttribute('aria-expanded', false)
}

async function copy(button) {
  try {
    await navigator.clipboard.writeText(button.dataset.copy)
    button.textContent = 'Copied'
  } catch { // the browser allows it only over HTTPS and on localhost
    getSelection().selectAllChildren(button.previousElementSibling)
    button.textContent = 'Selected'
  }
  setTimeout(() => { button.textContent = 'Copy' }, 1500)
}

const actions = {
  copy: (_, element) => copy(element),
  network: id => { view.network = id === view.network ? null : id || null; draw() },
  view: name => { view.graph = name === 'connections'; draw() },
  problem: number => { view.problem = Number(number); draw() },
  trace: traceProblem,
  again: trace,
  show: id => pick(id),
  clear,
  swap: () => pick(...view.picked.toReversed()),
  id: id => { closeResults(); select(id) },
  host: id => select(id),
}

addEventListener('hashchange', event => { // a redraw may already have replaced location.hash
  const wanted = new URLSearchParams(new URL(event.newURL).hash.slice(1)), picked = wanted.getAll('select')
  actions.view(wanted.get('view'))
  if (picked.join() !== view.picked.join()) pick(...picked)
})

document.addEventListener('click', event => {
  for (const [name, action] of Object.entries(actions)) {
    const element = event.target.closest(`[data-${name}]`)
    if (element && model) return action(element.dataset[name], element)
  }
  closeResults()
})

$('theme').addEventListener('click', () => {
  const root = document.documentElement.dataset, dark = matchMedia('(prefers-color-scheme: dark)').matches
  root.theme = localStorage.theme = (root.theme ?? (dark ? 'dark' : 'light')) === 'dark' ? 'light' : 'dark'
})
if (localStorage.theme) document.documentElement.dataset.theme = localStorage.theme

$('map').addEventListener('pointerover', event => {
  const pointed = event.target.closest('[data-host]')?.dataset.host
  if (model && model.layout !== 'rooms' && pointed !== view.pointed) { view.pointed = pointed; drawLines(model, view) }
})

$('search').addEventListener('input', event => {
  if (!model) return
  view.query = event.target.value.trim()
  const found = view.query ? model.search(view.query).slice(0, 8) : []
  put($('results'), found.length ? found.map((each, i) => html`<li role="option" id="result${i}" aria-selected="${i === 0}" data-id="${each.id}">
    <b>${each.name}</b><span class="soft">${model.where(each.id)}</span><span class="soft">${each.address ?? Object.values(each.addresses ?? {})[0]}</span></li>`).join('')
    : html`<li>No matching name or address</li>`)
  $('results').hidden = !view.query
  event.target.setAttribute('aria-expanded', Boolean(view.query))
  draw()
})

$('search').addEventListener('keydown', event => {
  const items = [...$('results').querySelectorAll('[data-id]')], now = items.findIndex(each => each.ariaSelected === 'true')
  if (event.key === 'Enter' && items[now]) {
    const { id } = items[now].dataset
    view.query = event.target.value = ''
    closeResults()
    select(id)
  } else if (event.key === 'ArrowDown' || event.key === 'ArrowUp') {
    event.preventDefault()
    const next = Math.max(0, Math.min(items.length - 1, now + (event.key === 'ArrowDown' ? 1 : -1)))
    items.forEach((each, i) => { each.ariaSelected = String(i === next) })
    event.target.setAttribute('aria-activedescendant', items[next]?.id ?? '')
  }
})

document.addEventListener('keydown', event => {
  if (event.key === 'Escape') { event.target.blur(); clear(); return }
  if (event.target === $('search') || event.metaKey || event.ctrlKey || event.altKey || !model) return
  if (event.key === '/') { event.preventDefault(); $('search').focus() }
  if (event.key === 'c') actions.view(view.graph ? 'hosts' : 'connections')
  if (event.key === 't') traceProblem()
  const network = /^[1-9]$/.test(event.key) && model.networks[event.key - 1]
  if (network) actions.network(network.id)
  if (event.key.startsWith('Arrow') && event.target.classList.contains('go')) { event.preventDefault(); moveFocus(event.target, event.key) }
})

new ResizeObserver(() => { if (model && !view.graph) drawLines(model, view) }).observe($('map'))
new ResizeObserver(draw).observe($('graph'))
if (view.picked.length === 2) trace()
