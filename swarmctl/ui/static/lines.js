// The lines between hosts. Up to four hosts, every pair has one. With more, only paths that fail, that are traced, or that
// belong to the host under the pointer: a hundred hosts have 4950 pairs.

import { clock, html, rate } from './text.js'

const $ = id => document.getElementById(id)
const width = bytes => 1.5 + Math.min(7, Math.sqrt(bytes * 8 / 1e6) * .33)

export function drawLines(model, view) {
  const map = $('map'), svg = $('lines'), base = map.getBoundingClientRect()
  const elements = new Map([...map.querySelectorAll('.host')].map(each => [each.dataset.host, each]))
  const boxes = new Map([...elements].map(([id, element]) => {
    const box = element.getBoundingClientRect(), left = box.left - base.left + map.scrollLeft, top = box.top - base.top + map.scrollTop
    return [id, { left, top, right: left + box.width, bottom: top + box.height, x: left + box.width / 2, y: top + box.height / 2 }]
  }))
  const paths = model.paths.filter(each => each.hosts.every(id => boxes.has(id)))
  const rooms = model.layout === 'rooms'
  const first = map.querySelector('.hosts')
  let drawn
  if (rooms) drawn = cables(model, view, paths, boxes)
  else {
    if (first) first.style.marginBottom = ''
    drawn = arcs(model, view, paths, boxes, elements)
  }
  if (rooms && first) first.style.marginBottom = `${drawn.depth}px`
  svg.setAttribute('width', map.scrollWidth - 1)
  svg.setAttribute('height', map.scrollHeight - 1)
  svg.innerHTML = drawn.markup.join('')
  $('legend').textContent = {
    rooms: '',
    shelves: 'Numbers show traffic with other hosts. Hover over a host to see its peers.',
    tiles: 'Each square is a container, and bars show traffic. Hover over a host to see its peers.',
  }[model.layout]
}

const cross = (x, y, r = 13) => html`<circle class="badge" cx="${x}" cy="${y}" r="${r}"/><path class="cross" d="M${x - r * .36} ${y - r * .36}l${r * .72} ${r * .72}m0 ${-r * .72}l${-r * .72} ${r * .72}"/>`

function cables(model, view, paths, boxes) {
  const order = model.hosts.map(each => each.id), markup = []
  const traced = view.picked.length === 2 ? view.picked.map(id => model.home(id)) : []
  let depth = 0
  const sorted = paths.map(path => ({ path, ends: path.hosts.map(id => order.indexOf(id)).sort() })).sort((a, b) => a.ends[0] - b.ends[0] || a.ends[1] - b.ends[1])
  for (const { path, ends: [i, j] } of sorted) {
    const a = boxes.get(order[i]), b = boxes.get(order[j]), cut = path.state === 'cut'
    const kind = cut ? 'cut' : path.hosts.every(id => traced.includes(id)) ? 'traced' : 'link'
    const thickness = html`stroke-width="${cut ? 3 : width(path.rate ?? 0)}"`, label = path.rate ? rate(path.rate) : ''
    const since = path.since ? `since ${clock(path.since, { hour: '2-digit', minute: '2-digit' })}` : ''
    let x, y, line
    if (j === i + 1) {
      x = (a.right + b.left) / 2
      y = a.top + 104
      line = `M${a.right} ${y}H${b.left}`
    } else { // around the hosts in between
      const r = 10
      y = Math.max(...[...boxes.values()].map(each => each.bottom)) + 32 + 34 * depth
      depth += 1
      x = (a.right + boxes.get(order[i + 1]).left) / 2 // between two hosts, where no other line crosses the label
      line = `M${a.x} ${a.bottom}V${y - r}q0 ${r} ${r} ${r}H${b.x - r}q${r} 0 ${r} ${-r}V${b.bottom}`
    }
    markup.push(html`<path class="${kind}" ${thickness} d="${line}"/>`)
    if (cut) markup.push(cross(x, y, 17), html`<text class="failing" x="${x}" y="${y + 36}">${path.only_encrypted ? 'Encryption fails' : 'No packets arrive'}</text><text class="failing" x="${x}" y="${y + 52}">${since}</text>`)
    else markup.push(html`<text x="${x}" y="${y - 7}">${label}</text>${path.encryption && html`<text x="${x}" y="${y + 18}">${path.encryption.split(' (')[0]}</text>`}`)
  }
  return { markup, depth: depth ? 34 * depth + 20 : 0 }
}

function arcs(model, view, paths, boxes, elements) {
  const [from, to] = view.picked.map(id => model.home(id)), point = view.pointed ?? (to ? undefined : from)
  const lines = [], peers = new Set()
  for (const path of paths) {
    if (path.state === 'cut') lines.push([...path.hosts, 'cut'])
    else if (path.rate && point && path.hosts.includes(point)) {
      lines.unshift([...path.hosts, 'thin'])
      peers.add(path.hosts.find(id => id !== point))
    }
  }
  if (from && to && from !== to && model.path(from, to)?.state !== 'cut') lines.unshift([from, to, 'traced'])
  $('map').classList.toggle('pointing', peers.size > 0)
  for (const [id, element] of elements) {
    element.classList.toggle('peer', peers.has(id))
    element.classList.toggle('point', id === point)
  }
  const markup = lines.filter(([a, b]) => boxes.has(a) && boxes.has(b)).map(([one, other, kind]) => {
    const a = boxes.get(one), b = boxes.get(other), x = (a.x + b.x) / 2 + (b.y - a.y) * .12, y = (a.y + b.y) / 2 - (b.x - a.x) * .12
    const border = box => { // where the line towards (x, y) leaves the box
      const share = Math.min((box.right - box.left) / 2 / Math.abs(x - box.x || 1e-6), (box.bottom - box.top) / 2 / Math.abs(y - box.y || 1e-6))
      return [box.x + (x - box.x) * share, box.y + (y - box.y) * share]
    }
    const [x1, y1] = border(a), [x2, y2] = border(b), line = `M${x1} ${y1}Q${x} ${y} ${x2} ${y2}`
    return html`${kind !== 'thin' && html`<path class="halo" d="${line}"/>`}<path class="${kind}" d="${line}"/>${kind === 'cut' && cross((x1 + 2 * x + x2) / 4, (y1 + 2 * y + y2) / 4)}`
  })
  return { markup }
}
