// Arranges a directed graph in columns, clients to the left of their servers (Sugiyama's method). It knows nothing about the page.

import { groupBy, natural, sum } from './model.js'

const GAP = 14, LANE_GAP = 12, GROUP_GAP = 20, SWEEPS = 6
const FRAME_TOP = 26, FRAME_BOTTOM = 10 // room in the frame of a group
const REACH = 200 // how far a node may be below its first neighbour, so that a hub is visible without scrolling

// Takes nodes as { id, height, group }, and edges as { from, to, start, end, weight, bundle }: start and end are the distances from the
// top of the two nodes. Returns the column and top of each node, a frame around each named group, and for each edge the lanes on which
// it passes other nodes, as { column, y }. Edges with the same bundle share lanes. A group's column that is higher than maxHeight
// continues in the next one, and columns beyond maxColumns start again on the left.
// The same input always gives the same picture.
export function arrange(nodes, edges, { maxHeight = Infinity, maxColumns = Infinity } = {}) {
  const places = new Map(nodes.map(each => [each.id, { ...each, column: 0, top: 0, links: [] }]))
  assignColumns(places, edges)
  wrap(places, edges, maxHeight)
  for (const each of places.values()) each.column %= maxColumns
  const lanes = new Map(), routes = edges.map(edge => route(edge, places, lanes))
  const blocks = [...groupBy([...places.values(), ...lanes.values()], each => each.group)]
    .sort(([a], [b]) => !a - !b || natural(a, b)).map(([group, members]) => {
      const parts = connected(members)
      parts.forEach(stack)
      pile(parts.map(part => ({ members: part, above: 0, below: 0 })), GAP)
      return { group, members, above: group ? FRAME_TOP : 0, below: group ? FRAME_BOTTOM : 0 }
    })
  const height = pile(blocks, GROUP_GAP)
  return {
    places,
    routes: routes.map(each => each.map(({ column, top }) => ({ column, y: top }))),
    frames: blocks.filter(each => each.group).map(({ group, members, above, below }) => {
      const { first, last, top, bottom } = bounds(members.filter(each => each.height))
      return { group, first, last, top: top - above, bottom: bottom + below }
    }),
    columns: 1 + Math.max(0, ...[...places.values()].map(each => each.column)),
    height,
  }
}

const bounds = members => ({
  first: Math.min(...members.map(each => each.column)), last: Math.max(...members.map(each => each.column)),
  top: Math.min(...members.map(each => each.top)), bottom: Math.max(...members.map(each => each.top + each.height)),
})

// Moves each block up as far as the earlier ones in its columns allow, and returns the height of all.
function pile(blocks, gap) {
  const free = []
  for (const { members, above, below } of blocks) {
    const { first, last, top, bottom } = bounds(members), columns = Array.from({ length: last - first + 1 }, (_, i) => first + i)
    const shift = Math.max(...columns.map(column => free[column] ?? 0)) + above - top
    for (const each of members) each.top = Math.round(each.top + shift)
    for (const column of columns) free[column] = Math.round(bottom + shift) + below + gap
  }
  return Math.max(gap, ...free.filter(Boolean)) - gap
}

// Moves every other pure server of a column that is too high to the next one.
function wrap(places, edges, limit) {
  const clients = new Set(edges.filter(each => each.from !== each.to).map(each => each.from))
  for (const members of groupBy([...places.values()], each => `${each.column} ${each.group}`).values()) {
    if (sum(members.map(each => each.height + GAP)) <= limit) continue
    members.filter(each => !clients.has(each.id)).forEach((each, i) => { each.column += i % 2 })
  }
}

// Puts each node to the right of its clients. Of the edges in a cycle, the lightest is left out, and will point backwards.
function assignColumns(places, edges) {
  const ahead = new Map([...places.keys()].map(id => [id, new Set()])), servers = new Set()
  const reachable = id => {
    const found = new Set([id])
    for (const each of found) for (const next of ahead.get(each)) found.add(next)
    return found
  }
  const push = (id, column) => {
    if (places.get(id).column >= column) return
    places.get(id).column = column
    for (const next of ahead.get(id)) push(next, column + 1)
  }
  for (const { from, to } of edges.toSorted((a, b) => b.weight - a.weight)) {
    if (reachable(to).has(from)) continue
    ahead.get(from).add(to)
    servers.add(to)
    push(to, places.get(from).column + 1)
  }
  for (const [id, next] of ahead) { // a pure client stands next to its first server
    if (!servers.has(id) && next.size > 0) places.get(id).column = Math.min(...[...next].map(each => places.get(each).column)) - 1
  }
}

// Reserves a lane in each column that an edge passes, and links everything along its way that is in the server's group.
function route(edge, places, lanes) {
  if (edge.from === edge.to) return []
  const from = places.get(edge.from), to = places.get(edge.to), forward = from.column < to.column
  const count = forward ? to.column - from.column - 1 : from.column - to.column + 1
  const passed = Array.from({ length: count }, (_, i) => {
    const column = forward ? from.column + 1 + i : from.column - i, key = `${column} ${forward} ${edge.bundle}`
    if (!lanes.has(key)) lanes.set(key, { column, group: to.group, top: 0, height: 0, links: [] })
    return lanes.get(key)
  })
  const stops = [[from, edge.start], ...passed.map(each => [each, 0]), [to, edge.end]]
  stops.slice(1).forEach(([next, there], i) => {
    const [last, here] = stops[i]
    if (last.group !== next.group) return
    last.links.push({ other: next, shift: there - here })
    next.links.push({ other: last, shift: here - there })
  })
  return passed
}

// Returns the groups of nodes and lanes that have no edge between them.
function connected(places) {
  const seen = new Set(), groups = []
  for (const first of places) {
    if (seen.has(first)) continue
    const group = new Set([first])
    for (const each of group) {
      seen.add(each)
      for (const { other } of each.links) group.add(other)
    }
    groups.push([...group])
  }
  return groups
}

// Moves everything towards the height at which its edges are level, column by column, back and forth.
function stack(group) {
  const columns = [...groupBy(group, each => each.column)].sort(([a], [b]) => a - b).map(([, members]) => members)
  for (const members of columns) pack(members, () => 0)
  for (let sweep = 0; sweep <= SWEEPS; sweep++) {
    const direction = sweep % 2 ? -1 : 1
    for (const members of direction > 0 ? columns : columns.toReversed()) {
      pack(members, each => {
        const behind = each.links.filter(({ other }) => (each.column - other.column) * direction > 0)
        const links = behind.length > 0 && sweep < SWEEPS ? behind : each.links
        const tops = links.map(({ other, shift }) => other.top + shift)
        return tops.length > 0 ? Math.min(sum(tops) / tops.length, Math.min(...tops) + REACH) : each.top
      })
    }
  }
}

// Places the members of a column as close to their wanted tops as is possible without overlaps (pool adjacent violators).
function pack(members, wanted) {
  const tops = new Map(members.map(each => [each, wanted(each)])), blocks = []
  members.sort((a, b) => tops.get(a) + a.height / 2 - tops.get(b) - b.height / 2)
  let offset = 0
  members.forEach((each, i) => {
    if (i > 0) offset += members[i - 1].height + (each.height || members[i - 1].height ? GAP : LANE_GAP)
    each.top = offset
    let block = { members: [each], shift: tops.get(each) - offset }
    while (blocks.length > 0 && blocks.at(-1).shift > block.shift) {
      const above = blocks.pop(), merged = [...above.members, ...block.members]
      block = { members: merged, shift: (above.shift * above.members.length + block.shift * block.members.length) / merged.length }
    }
    blocks.push(block)
  })
  for (const block of blocks) for (const each of block.members) each.top += block.shift
}
