// The map: hosts keep their places, whatever fails. The more hosts, the less is shown about each.

import { groupBy, isBroken } from './model.js'
import { html, icon, plural, put, rate } from './text.js'

const $ = id => document.getElementById(id)
const LONG_NAME = 12 // characters above which a name takes the room of the address

export function drawMap(model, view) {
  const map = $('map'), layout = model.layout
  const most = Math.max(0, ...model.hosts.map(each => each.containers.length))
  map.className = `map ${layout}${most > 24 ? ' dense' : ''}`
  const matches = view.query && new Set(model.search(view.query).map(each => each.id))
  const context = { model, view, matches, busiest: Math.max(1, ...model.hosts.map(each => each.rate)) }
  // Rooms stay in one row whatever their zones, so that the lines between them cross nothing.
  const zones = [...groupBy(model.hosts, each => layout === 'rooms' ? '' : each.zone ?? '')]
  map.classList.toggle('zoned', model.hosts.some(each => each.zone))
  // The frame changes only when hosts come or go. Below it, only hosts that changed are written.
  put($('hosts'), zones.map(([zone, hosts]) => html`${zone && html`<h3 class="zone">${zone}</h3>`}<ul class="hosts">${
    hosts.map(each => html`<li class="host" data-host="${each.id}"></li>`)}</ul>`).join(''))
  for (const element of $('hosts').querySelectorAll('.host')) drawHost(element, model.host.get(element.dataset.host), context)
  drawPaths(model)
  const stops = [...map.querySelectorAll('.go')], current = stops.find(each => each === document.activeElement) ?? stops[0]
  for (const each of stops) each.tabIndex = each === current ? 0 : -1 // the map is one tab stop; arrow keys move inside it
}

function drawHost(element, host, context) {
  const { model, view } = context, layout = model.layout
  const holdsPicked = layout === 'tiles' && host.containers.some(each => view.picked.includes(each.id))
  element.classList.toggle('failing', model.failing.has(host.id))
  element.classList.toggle('picked', view.picked.includes(host.id) || holdsPicked)
  const label = `Host ${host.name}, ${plural(host.containers.length, 'container')}${model.failing.has(host.id) ? ', failing' : ''}`
  const role = { leader: 'leader', manager: 'manager' }[host.role]
  const detail = host.state !== 'ready' ? html`<span class="bad">${host.state}</span>`
    : layout !== 'tiles' && html`<span class="soft">${role}</span><span class="soft" data-detail="">${layout === 'rooms' ? host.address : host.rate ? rate(host.rate) : ''}</span>`
  const head = html`<button class="head go" data-id="${host.id}" aria-label="${label}"><b>${host.name}</b>${detail}</button>`
  put(element, layout === 'tiles'
    ? html`${head}<div class="cells">${host.containers.map(each => tile(each, context))}</div>${
      host.rate > 0 && html`<svg class="load" width="${Math.ceil(100 * host.rate / context.busiest)}%" aria-hidden="true"></svg>`}`
    : html`${layout === 'rooms' && host.zone && html`<span class="zone">${host.zone}</span>`}${head}<ul>${host.containers.map(each => line(each, context))}</ul>`)
}

function tile(container, context) {
  const { model, view } = context
  const classes = [colour(container, context), view.picked.includes(container.id) && 'picked', isBroken(container) && 'broken',
    isFaded(container, context) ? 'dim' : context.matches && 'match']
  return html`<i class="${classes.filter(Boolean).join(' ')}" data-id="${container.id}" title="${container.name}"></i>`
}

function line(container, context) {
  const { model, view } = context, addresses = container.addresses ?? {}
  const classes = ['container go', container.name.length > LONG_NAME && 'long', isBroken(container) && 'broken', view.picked.includes(container.id) && 'picked', isFaded(container, context) && 'dim']
  return html`<li><button class="${classes.filter(Boolean).join(' ')}" data-id="${container.id}">
    <span class="dots">${container.networks.map(id => html`<span class="dot ${model.network.get(id).colour}"></span>`)}</span>
    <span class="name">${container.name}</span>
    <span class="address">${isBroken(container) ? container.state : addresses[view.network] ?? Object.values(addresses)[0]}</span></button></li>`
}

const colour = (container, { model, view }) =>
  model.network.get(container.networks.includes(view.network) ? view.network : container.networks[0])?.colour ?? 'n0'

function isFaded(container, { model, view, matches }) {
  const service = view.picked.length === 1 && model.service.get(view.picked[0])
  return Boolean(service && container.service !== service.id
    || view.network && !container.networks.includes(view.network)
    || matches && !matches.has(container.id) && !matches.has(container.host))
}

// The failing paths, then the busiest, as text.
function drawPaths(model) {
  const order = (a, b) => (b.state === 'cut') - (a.state === 'cut') || (b.rate ?? 0) - (a.rate ?? 0)
  put($('paths'), model.paths.filter(each => each.state === 'cut' || each.rate).sort(order).slice(0, 6).map(path => {
    const [a, b] = path.hosts.map(id => model.host.get(id)?.name ?? id)
    return path.state === 'cut' ? html`<li>${icon('bad')}<span>${a} – ${b}</span><span class="bad">no ${path.only_encrypted && 'encrypted '}packets arrive</span></li>`
      : html`<li><span>${a} – ${b}</span><span class="soft">${rate(path.rate)}</span></li>`
  }).join(''))
}

// Moves the focus to the nearest element in the direction of an arrow key.
export function moveFocus(from, key) {
  const [right, down] = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[key]
  const middle = element => { const box = element.getBoundingClientRect(); return [box.left + box.width / 2, box.top + box.height / 2] }
  const [x, y] = middle(from)
  let best, least = Infinity
  for (const element of from.closest('.map').querySelectorAll('.go')) {
    const [u, v] = middle(element), along = (u - x) * right + (v - y) * down, aside = Math.abs((u - x) * down) + Math.abs((v - y) * right)
    if (along > 4 && along + 3 * aside < least) { least = along + 3 * aside; best = element }
  }
  if (!best) return
  from.tabIndex = -1
  best.tabIndex = 0
  best.focus()
}
