// The graph of services: a card for each, with a row for each port that others connect to, and an arrow for each client.

import { arrange } from './layout.js'
import { groupBy, natural, severity, shortName, sum } from './model.js'
import { command, html, plural, put } from './text.js'

const $ = id => document.getElementById(id)
const HEAD = 30, ROW = 20, FOOT = 5 // heights in a card, as in page.css
const MARGIN = 22 // room for arrows that turn around
const MIN_GAP = 56, MAX_GAP = 150 // between columns
const MIN_WIDTH = 104, MAX_WIDTH = 560, FRAME = 12
const READABLE = .75, MIN_SCALE = .6 // a graph that would have to be smaller to fit is wrapped, or else scrolls
const MAX_ROWS = 8, MAX_ARROWS = 150
const MARK = 9, CLEARANCE = MARK + 3 // the radius of a mark, and its distance from other arrows
const SPOTS = [.5, .4, .6, .3, .7, .2, .8] // where on a curve a mark may be, in order of preference
const SAMPLES = 40 // points that stand for a curve
const compact = new Intl.NumberFormat('en', { notation: 'compact' }).format
const worst = flows => flows.map(each => each.verdict).reduce((a, b) => severity(b) > severity(a) ? b : a)
const bySeverity = (a, b) => severity(b.verdict) - severity(a.verdict) || b.count - a.count
export const VERDICTS = { allowed: 'allowed', audited: 'would be refused', refused: 'refused' }
export const TONES = { allowed: 'soft', audited: 'warn', refused: 'bad' }

let revealed // the selection that was last scrolled into view

export function drawGraph(model, view) {
  const flows = model.flowsOn(view.network), all = bundle(flows)
  // A large graph shows only the neighbours of the selection, or else what is refused and what is busiest.
  const near = all.length > MAX_ARROWS ? all.filter(each => touches(each, view.picked)) : []
  const arrows = (near.length > 0 ? near : all).toSorted(bySeverity).slice(0, MAX_ARROWS)
    .sort((a, b) => natural(model.find(a.server).name, model.find(b.server).name) || natural(a.key, b.key))
  put($('graph-notes'), flows.length === 0 ? empty(model, view) : legend(model, arrows.length, all.length))
  put($('graph-list'), arrows.toSorted(bySeverity).map(each => html`<li><span>${model.find(each.client).name} → ${
    model.find(each.server).name} <span class="soft">${each.port}</span></span><span class="${TONES[each.verdict]}">${VERDICTS[each.verdict]}</span></li>`).join(''))
  const cards = cardsOf(model, arrows)
  const { layout, grid, scale } = fit([...cards.values()], arrows.map(each => ({
    from: each.client, to: each.server, start: HEAD / 2, end: each.y, bundle: `${each.server} ${each.y} ${each.verdict}`,
    weight: each.verdict === 'refused' ? 0 : String(each.count).length }))) // by magnitude, so that cards rarely move
  const matches = view.query && new Set(model.search(view.query).map(each => each.id))
  const focus = matches ? [...matches] : view.picked.filter(id => cards.has(id))
  const lit = new Set(matches || focus.length > 0 ? arrows.filter(each => touches(each, focus)) : arrows)
  const litCards = new Set([...focus, ...[...lit].flatMap(each => [each.client, each.server])])
  put($('cards'), [...cards.values()].map(each => card(each, view.picked.includes(each.id), !litCards.has(each.id))).join(''))
  const stops = [...$('cards').children], current = stops.find(each => each === document.activeElement) ?? stops[0]
  for (const element of stops) { // the page's security policy forbids style attributes
    const { column, top } = layout.places.get(element.dataset.id)
    Object.assign(element.style, { left: `${grid.left(column)}px`, top: `${top}px`, width: `${grid.right(column) - grid.left(column)}px` })
    element.tabIndex = element === current ? 0 : -1
  }
  $('cards').style.transform = `scale(${scale})`
  $('arrows').setAttribute('viewBox', `0 0 ${grid.width} ${layout.height + 2}`)
  $('arrows').setAttribute('width', grid.width * scale)
  $('arrows').setAttribute('height', (layout.height + 2) * scale)
  if (view.picked !== revealed) $('cards').querySelector('.picked')?.scrollIntoView({ block: 'nearest', inline: 'nearest' })
  revealed = view.picked
  const courses = new Map(arrows.map((each, i) => [each, course(each, layout.routes[i], layout.places, grid)]))
  put($('arrows'), layout.frames.map(each => frame(each, grid)).join('') + arrows.toSorted((a, b) => severity(a.verdict) - severity(b.verdict))
    .map(each => arrow(each, courses, !lit.has(each))).join(''))
}

// Returns the layout that has to shrink least to fit the window, the positions of its columns, and its scale.
function fit(cards, edges) {
  const notes = $('graph-notes'), style = getComputedStyle($('graph'))
  const width = $('graph').offsetWidth - parseFloat(style.paddingLeft) - parseFloat(style.paddingRight)
  const used = notes.offsetHeight + parseFloat(getComputedStyle(notes).marginBottom) + parseFloat(style.paddingTop) + parseFloat(style.paddingBottom)
  const height = style.overflowY === 'auto' && innerWidth > 1100 ? $('graph').offsetHeight - used - 3 : Infinity // else the page scrolls
  const attempt = limits => {
    const layout = arrange(cards, edges, limits), grid = columns(layout, width)
    return { layout, grid, across: Math.min(1, width / grid.width), scale: Math.min(1, width / grid.width, height / layout.height) }
  }
  const plain = attempt({})
  // Wrapping makes the arrows harder to follow, so it has to be worth it.
  const wrapped = plain.scale >= READABLE ? [] : [{ maxHeight: height }, { maxHeight: height / 2 }, { maxColumns: Math.ceil(plain.layout.columns / 2) }]
  const best = wrapped.map(attempt).reduce((a, b) => b.scale > a.scale + .1 ? b : a, plain)
  return best.scale >= MIN_SCALE ? best : { ...plain, scale: plain.across >= MIN_SCALE ? plain.across : 1 }
}

// Each column is as wide as its widest card, and the gaps share the remaining room.
function columns(layout, room) {
  const widths = Array(layout.columns).fill(0), lefts = []
  for (const each of layout.places.values()) widths[each.column] = Math.max(widths[each.column], each.width)
  const gap = Math.floor(Math.max(MIN_GAP, Math.min(MAX_GAP, (room - 2 * MARGIN - sum(widths)) / Math.max(1, widths.length - 1))))
  const end = widths.reduce((left, width) => { lefts.push(left); return left + width + gap }, MARGIN)
  return { left: column => lefts[column], right: column => lefts[column] + widths[column], width: end - gap + MARGIN }
}

const ruler = document.createElement('canvas').getContext('2d')

function measure(text, font) {
  ruler.font = `${font} ${getComputedStyle(document.body).fontFamily}`
  return Math.ceil(ruler.measureText(text.replace(/\d/g, '0')).width * 1.03) // the page has tabular digits
}

function widthOf(label, detail, rows, stack) {
  const texts = [measure(label, '650 13px') + 8 + measure(detail, '11px'), measure(stack, '600 12px') - FRAME,
    ...rows.map(each => measure(`${each.label} 000K`, '12px') + 8)]
  return Math.max(MIN_WIDTH, Math.min(MAX_WIDTH, Math.max(...texts) + 22))
}

function frame({ group, first, last, top, bottom }, grid) {
  const x = grid.left(first) - FRAME
  return html`<g class="frame"><rect x="${x}" y="${top + 1}" width="${grid.right(last) + FRAME - x}" height="${bottom - top - 1}" rx="9"/><text x="${
    x + FRAME}" y="${top + 18}">${group}</text></g>`
}

const touches = (arrow, ids) => ids.includes(arrow.client) || ids.includes(arrow.server)

// One arrow stands for the flows of a client to a port, whatever the network or outside address.
const bundle = flows => [...groupBy(flows, each => `${each.client} ${each.server} ${each.port}`)].map(([key, members]) =>
  ({ ...members[0], key, verdict: worst(members), count: sum(members.map(each => each.count)) }))

// Returns the cards by id, and notes in each arrow where it ends.
function cardsOf(model, arrows) {
  const incoming = groupBy(arrows, each => each.server)
  const parties = [...new Set(arrows.flatMap(each => [each.client, each.server]))].map(id => model.find(id)).sort((a, b) => natural(a.name, b.name))
  return new Map(parties.map(party => {
    const toRow = (label, members) => ({ label, members, verdict: worst(members), count: sum(members.map(each => each.count)) })
    let rows = [...groupBy(incoming.get(party.id) ?? [], each => each.port)].map(([port, members]) => toRow(port, members)).sort(bySeverity)
    const rest = rows.length > MAX_ROWS ? rows.splice(MAX_ROWS - 1) : []
    rows = rows.sort((a, b) => natural(a.label, b.label))
    if (rest.length > 0) rows.push(toRow(plural(rest.length, 'more port'), rest.flatMap(each => each.members)))
    rows.forEach((row, i) => { for (const each of row.members) each.y = HEAD + ROW * i + ROW / 2 + 2 })
    const label = shortName(party), more = detail(model, party), group = party.stack ?? ''
    return [party.id, { id: party.id, name: party.name, label, detail: more, rows, group, width: widthOf(label, more, rows, group),
      height: HEAD + (rows.length && ROW * rows.length + FOOT) }]
  }))
}

const detail = (model, party) => model.kind(party.id) === 'service' ? `×${party.running}` : model.where(party.id)

const card = ({ id, name, label, detail, rows }, picked, faded) =>
  html`<button class="card go ${id === 'outside' && 'outside'} ${picked && 'picked'} ${faded && 'dim'}" data-id="${id}" title="${name}">
    <span class="title"><b>${label}</b><span class="soft">${detail}</span></span>${rows.length > 0 && html`<span class="ports">${rows.map(each =>
      html`<span class="port"><span>${each.label}</span><span class="soft">${compact(each.count)}</span></span>`)}</span>`}</button>`

function arrow(flow, courses, faded) {
  const { client, server, port, verdict } = flow, { line, tip } = courses.get(flow)
  return html`<g class="arrow ${verdict} ${faded && 'dim'}" data-client="${client}" data-server="${server}" data-port="${port}">
    <path class="line" d="${line}"/><path class="tip" d="M${tip.join()}l-8 -4v8z"/>${verdict !== 'allowed' && mark(verdict, ...freeSpot(flow, courses))}</g>`
}

// A mark on a crossing would seem to belong to both arrows. Returns the first spot that is clear of others, or else the clearest.
function freeSpot(flow, courses) {
  const others = [...courses].filter(([each]) => each !== flow).flatMap(([, each]) => each.samples)
  const room = ([x, y]) => Math.sqrt(others.reduce((least, [a, b]) => Math.min(least, (x - a) ** 2 + (y - b) ** 2), CLEARANCE ** 2))
  return courses.get(flow).spots.map(spot => [spot, room(spot)]).reduce((best, next) => next[1] > best[1] ? next : best)[0]
}

// Returns an arrow's line and tip, points along its curves, and the spots where its mark may be.
function course({ client, server, y }, lanes, places, grid) {
  const from = places.get(client), to = places.get(server), tip = [grid.left(to.column), to.top + y]
  return { tip, ...from === to ? loop(from.top + HEAD / 2, tip) : way(from, lanes, tip, from.column < to.column, grid) }
}

// The tasks of a service connect to each other.
const loop = (start, [x, y]) =>
  ({ line: `M${x} ${start}C${x - MARGIN} ${start} ${x - MARGIN - 4} ${y} ${x - 7} ${y}`, samples: [], spots: [[x - 16, (start + y) / 2 - 4]] })

// From the right side of the client, along the lanes, to the left side of the server. A lane always has room for a mark.
function way(from, lanes, tip, forward, grid) {
  const sides = forward ? [grid.left, grid.right] : [grid.right, grid.left]
  const points = [[grid.right(from.column), from.top + HEAD / 2], ...lanes.flatMap(lane => sides.map(side => [side(lane.column), lane.y])), [tip[0] - 7, tip[1]]]
  const curves = []
  let line = `M${points[0]}`
  for (let i = 1; i < points.length; i += 2) {
    const [x1, y1] = points[i - 1], [x2, y2] = points[i], isFirst = i === 1, isLast = i === points.length - 1
    const pull = !forward && isFirst ? x1 + MARGIN : !forward && isLast ? x2 - MARGIN + 4 : (x1 + x2) / 2
    line += `C${pull} ${y1} ${pull} ${y2} ${x2} ${y2}${isLast ? '' : `L${points[i + 1]}`}`
    curves.push(t => [bezier(t, x1, pull, pull, x2), bezier(t, y1, y1, y2, y2)])
  }
  const samples = curves.flatMap(curve => Array.from({ length: SAMPLES + 1 }, (_, i) => curve(i / SAMPLES)))
  return { line, samples, spots: lanes.length > 0 ? [[(points[1][0] + points[2][0]) / 2, points[1][1]]] : SPOTS.map(curves[0]) }
}

const bezier = (t, a, b, c, d) => (1 - t) ** 3 * a + 3 * (1 - t) ** 2 * t * b + 3 * (1 - t) * t ** 2 * c + t ** 3 * d

const mark = (verdict, x, y) => verdict !== 'allowed' && html`<circle class="mark" cx="${x}" cy="${y}" r="${MARK}"/><path class="sign" d="${
  verdict === 'refused' ? `M${x - 3} ${y - 3}l6 6m0 -6l-6 6` : `M${x} ${y - 4}v4.4m0 3.4v.2`}"/>`

function legend(model, shown, all) {
  const sample = verdict => html`<span><svg width="46" height="20" aria-hidden="true"><g class="key ${verdict}"><path class="line" d="M0 10H46"/>${
    mark(verdict, 23, 10)}</g></svg>${VERDICTS[verdict]}</span>`
  return html`<p class="keys soft">${Object.keys(VERDICTS).map(sample)}<span>×2 counts tasks; other numbers count connections.</span></p>${
    shown < all && html`<p class="warn">Showing ${shown} of ${all.toLocaleString('en')} arrows. Select a network or search for a service to see the others.</p>`}${gaps(model)}`
}

const gaps = model => model.flowGaps.slice(0, 3).map((each, i) =>
  html`<p class="warn">Incomplete: ${each}${i === 2 && model.flowGaps.length > 3 && ` (and ${model.flowGaps.length - 3} more)`}.</p>`)

function empty(model, view) {
  const networks = view.network ? model.networks.filter(each => each.id === view.network) : model.networks
  if (networks.some(each => each.policy)) return html`<p class="hint">No connections have been recorded yet.</p>${gaps(model)}`
  const routed = networks.filter(each => !each.bridged)
  if (networks.length > 0 && routed.length === 0) return html`<p class="hint">Connections on bridged networks are not recorded, because they have no policy.</p>`
  return html`<div class="nothing"><p><b>Connections are recorded on networks in audit or enforce mode.</b> Audit mode refuses nothing:</p>${
    command(`swarm network update --policy audit ${routed[0]?.name ?? 'NETWORK'}`)}</div>`
}
