// What the tasks of the selected service, host or container use. Nodes measure them only while this table is visible.

import { html, plural, put } from './text.js'

const PAUSE = 1500 // milliseconds between two measurements
const MAX_ROWS = 50

const part = Object.assign(document.createElement('div'), { className: 'part usage' })
let query = '', following = null

// Puts the table for a query such as `service=ID` into the panel; with an empty query, the measuring ends.
export function showStats(wanted) {
  const place = document.getElementById('live-stats')
  if (place && part.parentNode !== place) place.append(part)
  if (wanted !== query) { query = wanted; follow() }
}

document.addEventListener('visibilitychange', follow)

async function follow() {
  following?.abort()
  const { signal } = following = new AbortController()
  if (!query || document.hidden) return
  draw({ rows: [], problems: [] }, 'measuring')
  while (!signal.aborted) {
    const usage = await measure(signal)
    if (!signal.aborted) draw(usage, usage.rows.length + usage.problems.length > 0 ? '' : 'no task is running')
    await new Promise(resolve => setTimeout(resolve, PAUSE))
  }
}

async function measure(signal) {
  try {
    const response = await fetch(`stats?${query}`, { signal })
    return response.ok ? await response.json() : { rows: [], problems: [await response.text()] }
  } catch { return { rows: [], problems: ['The manager is not responding.'] } }
}

// "12MiB / 64MiB" takes two lines.
function pair(text, before, between) {
  const [first, second] = text.split(' / ')
  return second ? html`${before}${first}<br><span class="soft">${between}${second}</span>` : first
}

function draw({ rows, problems }, status) {
  const row = each => html`<tr><td title="${each.TaskID}">${each.Name}<br><span class="soft">${each.Node}${
    each.Restarts !== '0' && `, ${each.Restarts === 'unknown' ? 'restarts unknown' : plural(Number(each.Restarts), 'restart')}`}</span>
    <td>${pair(each.CPUUsage, '', 'of ')}<td>${pair(each.MemUsage, '', 'of ')}<td>${pair(each.NetIO, 'in ', 'out ')}</tr>`
  put(part, html`<h3>Usage <span class="soft">${status}</span></h3>${rows.length > 0 &&
    html`<table><thead><tr><th>Task<th>CPU<th>Memory<th>Traffic</tr></thead><tbody>${rows.slice(0, MAX_ROWS).map(row)}</tbody></table>`}${
    rows.length > MAX_ROWS && html`<p class="soft">And ${plural(rows.length - MAX_ROWS, 'more task')}.</p>`}${
    problems.map(text => html`<p class="warn">${text}</p>`)}`)
}
