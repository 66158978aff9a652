// Text and markup. All values in html`...` are escaped: names come from other people.

class Markup {
  constructor(text) { this.text = text }
  toString() { return this.text }
}

const escapes = { '&': '&amp;', '<': '&lt;', '>': '&gt;', '"': '&quot;', "'": '&#39;' }
const render = value =>
  value instanceof Markup ? value.text
  : Array.isArray(value) ? value.map(render).join('')
  : value === null || value === undefined || value === false ? ''
  : String(value).replace(/[&<>"']/g, character => escapes[character])

export const html = (strings, ...values) =>
  new Markup(strings.reduce((text, part, i) => text + render(values[i - 1]) + part))

export const plural = (count, noun, more = noun + 's') => `${count.toLocaleString('en')} ${count === 1 ? noun : more}`

export function rate(bytes) {
  const megabits = bytes * 8 / 1e6
  if (megabits >= 1000) return `${(megabits / 1000).toFixed(1)} Gbit/s`
  return `${megabits >= 100 ? megabits.toFixed(0) : megabits.toFixed(1)} Mbit/s`
}

export const clock = (seconds, options = { hour: '2-digit', minute: '2-digit', second: '2-digit' }) =>
  new Date(seconds * 1000).toLocaleTimeString('en-GB', options)

export const moment = seconds =>
  new Date(seconds * 1000).toLocaleString('en-GB', { day: 'numeric', month: 'short', hour: '2-digit', minute: '2-digit' })

export function duration(seconds) {
  const minutes = Math.floor(seconds / 60), hours = Math.floor(minutes / 60)
  if (minutes < 1) return 'less than a minute'
  if (minutes < 60) return plural(minutes, 'minute')
  return hours < 48 ? `${hours} h ${minutes % 60} min` : plural(Math.floor(hours / 24), 'day')
}

const shapes = {
  good: html`<circle cx="8" cy="8" r="7.2" fill="none" stroke="currentColor" stroke-width="1.4"/><path d="m4.9 8.3 2.2 2.2 4.1-4.7" fill="none" stroke="currentColor" stroke-width="1.7" stroke-linecap="round" stroke-linejoin="round"/>`,
  bad: html`<circle cx="8" cy="8" r="8" fill="var(--bad-fill)"/><path d="m5.3 5.3 5.4 5.4m0-5.4-5.4 5.4" stroke="#fff" stroke-width="1.9" stroke-linecap="round"/>`,
  warn: html`<circle cx="8" cy="8" r="7.2" fill="none" stroke="currentColor" stroke-width="1.4"/><path d="M8 4.4v4.4m0 2.4v.2" stroke="currentColor" stroke-width="1.9" stroke-linecap="round"/>`,
  soft: html`<circle cx="8" cy="8" r="7.2" fill="none" stroke="currentColor" stroke-width="1.2" stroke-dasharray="2.5 2.5"/>`,
}
const labels = { good: 'passed', bad: 'failed', warn: 'warning', soft: 'not checked' }

export const icon = (kind, label = false) => html`<svg class="icon ${kind}" viewBox="0 0 16 16" ${label
  ? html`role="img" aria-label="${labels[kind]}"` : html`aria-hidden="true"`}>${shapes[kind]}</svg>`

export const command = text => html`<div class="command"><code>${text}</code><button data-copy="${text}">Copy</button></div>`

// Writes only what changed, and keeps the keyboard focus on the element with the same data attribute.
export function put(element, markup) {
  const text = String(markup)
  if (element.shown === text) return false
  const focused = element.contains(document.activeElement) && Object.entries(document.activeElement.dataset)[0]
  element.innerHTML = element.shown = text
  if (focused) [...element.querySelectorAll(`[data-${focused[0]}]`)].find(each => each.dataset[focused[0]] === focused[1])?.focus()
  return true
}
