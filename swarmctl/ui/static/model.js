// The state of the cluster as the manager sends it, and what the page derives from it.

// Applies a change (JSON merge patch, RFC 7386): null removes a key.
export function merge(target, change) {
  if (change === null || typeof change !== 'object' || Array.isArray(change)) return change
  const merged = target !== null && typeof target === 'object' && !Array.isArray(target) ? target : {}
  for (const [key, value] of Object.entries(change)) {
    if (value === null) delete merged[key]
    else merged[key] = merge(merged[key], value)
  }
  return merged
}

const COLOURS = 6
export const natural = new Intl.Collator('en', { numeric: true }).compare
const byName = (a, b) => natural(a.name, b.name)
const listed = objects => Object.entries(objects ?? {}).map(([id, object]) => ({ ...object, id }))

// A network's name decides its colour, or the next free one if an older network has it. So neither containers nor new
// networks change a colour. When all are taken, newer networks are grey.
function assignColours(networks) {
  const taken = new Set()
  return new Map(networks.toSorted((a, b) => (a.created ?? 0) - (b.created ?? 0) || byName(a, b)).map(network => {
    if (taken.size === COLOURS) return [network.id, 'n0']
    let colour = [...network.name].reduce((hash, character) => (hash * 31 + character.codePointAt(0)) % 65521, 0) % COLOURS
    while (taken.has(colour)) colour = (colour + 1) % COLOURS
    taken.add(colour)
    return [network.id, `n${colour + 1}`]
  }))
}

export function groupBy(objects, key) {
  const groups = new Map()
  for (const object of objects) groups.get(key(object))?.push(object) ?? groups.set(key(object), [object])
  return groups
}

export const sum = values => values.reduce((total, value) => total + value, 0)

export const severity = verdict => ['allowed', 'audited', 'refused'].indexOf(verdict)

export class Model {
  constructor(state) {
    this.time = state.time
    this.server = state.server
    this.problems = state.problems ?? []
    this.events = state.events ?? []
    this.traffic = state.traffic ?? []
    this.hosts = listed(state.hosts).sort((a, b) => natural(a.zone ?? '', b.zone ?? '') || byName(a, b))
    this.services = listed(state.services).sort(byName)
    this.containers = listed(state.containers).sort(byName)
    this.paths = listed(state.paths)
    this.networks = listed(state.networks).sort(byName)
    this.host = new Map(this.hosts.map(each => [each.id, Object.assign(each, { containers: [], rate: 0 })]))
    this.service = new Map(this.services.map(each => [each.id, Object.assign(each, { containers: [] })]))
    this.container = new Map(this.containers.map(each => [each.id, each]))
    const sizes = new Map(this.networks.map(each => [each.id, 0]))
    for (const container of this.containers) {
      container.networks = Object.keys(container.addresses ?? {}).filter(id => sizes.has(id))
      this.host.get(container.host)?.containers.push(container)
      this.service.get(container.service)?.containers.push(container)
      for (const id of container.networks) sizes.set(id, sizes.get(id) + 1)
    }
    const colours = assignColours(this.networks)
    this.network = new Map(this.networks.map(each => [each.id, Object.assign(each, { size: sizes.get(each.id), colour: colours.get(each.id) })]))
    for (const path of this.paths) {
      for (const id of path.hosts) if (this.host.has(id)) this.host.get(id).rate += path.rate ?? 0
    }
    this.party = new Map(listed(state.parties).map(each => [each.id, each])) // clients and servers that are not on the map
    this.flows = listed(state.flows).filter(each => this.find(each.client) && this.find(each.server))
    this.findings = state.findings ?? []
    this.flowGaps = state.flowGaps ?? []
    this.failing = new Set(this.problems.filter(each => each.severity === 'bad').flatMap(each => each.hosts ?? []))
  }

  get layout() { return this.hosts.length <= 4 ? 'rooms' : this.hosts.length <= 30 ? 'shelves' : 'tiles' }

  find(id) { return this.container.get(id) ?? this.service.get(id) ?? this.host.get(id) ?? this.party.get(id) }

  kind(id) { return this.container.has(id) ? 'container' : this.service.has(id) ? 'service' : this.party.has(id) ? 'party' : 'host' }

  canTrace(id) { return this.container.has(id) || this.service.has(id) }

  // The flows on a network, and the outbound ones of its members; all without a network.
  flowsOn(network) {
    const isMember = party => (party.containers ?? [party]).some(each => each.networks?.includes(network))
    return this.flows.filter(each => !network || (each.network ? each.network === network : isMember(this.find(each.client))))
  }

  where(id) {
    const container = this.container.get(id)
    return container ? `on ${this.host.get(container.host)?.name ?? 'an unknown host'}` : this.party.get(id)?.detail ?? this.kind(id)
  }

  // The host on which a container runs, or the host itself.
  home(id) { return this.container.get(id)?.host ?? (this.host.has(id) ? id : undefined) }

  path(a, b) { return this.paths.find(each => each.hosts.includes(a) && each.hosts.includes(b)) }

  // Which hosts, services and containers match a text.
  search(text) {
    const query = text.toLowerCase()
    const matches = (each, addresses) => each.name.toLowerCase().includes(query) || addresses.some(address => address.startsWith(query))
    return [
      ...this.hosts.filter(each => matches(each, [each.address ?? ''])),
      ...this.services.filter(each => matches(each, Object.values(each.addresses ?? {}))),
      ...this.containers.filter(each => matches(each, Object.values(each.addresses ?? {}))),
    ]
  }
}

// The name of a service within its stack.
export const shortName = ({ name, stack }) => stack && name.startsWith(`${stack}_`) ? name.slice(stack.length + 1) : name

export const isBroken = container => container.state !== 'running'
