// The panel of a service: its findings, rollout, runs, homes, usage, task history, log and rules.

import { shortName } from './model.js'
import { command, duration, html, moment, plural } from './text.js'

const TONES = { running: 'good', failed: 'warn', rejected: 'warn', orphaned: 'warn', unknown: 'warn' }

export const STATS = html`<div id="live-stats"></div>` // the place for the element of stats.js

export const servicePanel = (model, service) => [
  model.findings.filter(each => each.service === service.id).map(finding),
  rollout(model, service), runs(model, service), homes(service), STATS, history(model, service), failure(model, service),
  log(model, service), rules(model, service)]

export const finding = each => html`<div class="finding ${each.severity !== 'note' && 'problem'}"><b>${each.title}</b>${
  each.effect && html`<p>${each.effect}</p>`}${each.fix && html`<p class="soft">${each.fix}</p>`}${each.command && command(each.command)}</div>`

const relative = (model, time) => time > model.time ? `in ${duration(time - model.time)}` : `${duration(model.time - time)} ago`

const STUCK = new Set(['paused', 'failed', 'blocked', 'given up'])

function rollout(model, { rollout }) {
  if (!rollout) return ''
  const phase = text => html`<b class="${STUCK.has(text) ? 'warn' : ''}">${text}</b>`
  const wait = each => each && html` <span class="soft">${each.text}${(each.until ?? 0) > model.time && `, ends ${relative(model, each.until)}`}</span>`
  const slot = each => each.host ? model.host.get(each.host)?.name ?? 'removed' : `Slot ${each.number ?? 0}`
  return html`<div class="part rollout"><h3>Rollout <span class="soft">${rollout.kind}</span></h3><dl class="facts">
    <dt>${`${rollout.ready} of ${rollout.wanted} ready`}</dt><dd>${phase(rollout.phase)}${wait(rollout.wait)}</dd>${(rollout.slots ?? []).map(each =>
    html`<dt>${slot(each)}</dt><dd>${phase(each.phase)}${wait(each.wait)}</dd>`)}</dl>${
    rollout.moreSlots && html`<p class="soft">And ${plural(rollout.moreSlots, 'more slot')}.</p>`}</div>`
}

function runs(model, { job }) {
  if (!job) return ''
  const at = (time, none) => time ? html`${moment(time)} <span class="soft">${relative(model, time)}</span>` : none
  const result = job.running ? 'running' : job.result
  return html`<div class="part runs"><h3>Runs <span class="soft">in your time zone</span></h3><dl class="facts">
    ${job.schedule && html`<dt>Schedule</dt><dd><code>${job.schedule}</code> <span class="soft">${job.zone}</span></dd>`}
    <dt>Last run</dt><dd>${at(job.last, 'none yet')}${result && html`<br><b class="${job.failed ? 'warn' : 'good'}">${result}</b>`}</dd>
    ${job.schedule && html`<dt>Last success</dt><dd>${at(job.success, 'none recorded')}</dd><dt>Next run</dt><dd>${at(job.next, 'paused')}</dd>`}</dl></div>`
}

function homes({ homes }) {
  return homes && html`<div class="part homes"><h3>Homes <span class="soft">where the data is</span></h3><dl class="facts">${homes.map(each =>
    html`<dt>Slot ${each.slot}</dt><dd>${each.host} ${each.problem && html`<b class="warn">${each.problem}</b>`}</dd>`)}</dl></div>`
}

function history(model, { name, stack, tasks, olderTasks }) {
  if (!tasks) return ''
  const short = task => shortName({ name: task.name, stack })
  const rows = Object.entries(tasks).sort(([, a], [, b]) => b.created - a.created).map(([id, task]) => html`<tr>
    <td title="${id}">${model.container.has(id) ? html`<button data-id="${id}">${short(task)}</button>` : short(task)}
    <td>${task.host && (model.host.get(task.host)?.name ?? 'removed')}
    <td class="${TONES[task.state] ?? 'soft'}">${task.state}<td class="soft">${task.time && moment(task.time)}</tr>${
    task.error && html`<tr class="why"><td colspan="4" class="soft">${task.error}</tr>`}`)
  return html`<div class="part tasks"><h3>Task history</h3><table><thead><tr><th>Task<th>Host<th>State<th>Since</tr></thead><tbody>${rows}</tbody></table>${
    olderTasks && html`<p class="soft">And ${plural(olderTasks, 'older task')}:</p>${command(`swarm service ps ${name}`)}`}</div>`
}

// The place for the element of log.js.
function log(model, { tasks = {} }) {
  const down = new Set(Object.values(tasks).map(task => model.host.get(task.host)).filter(host => host?.state === 'down'))
  return html`<div id="live-log"></div>${[...down].map(host => html`<p class="soft">The output on ${host.name} is missing, because it is down.</p>`)}`
}

function rules(model, { allow, outbound, addresses, containers }) {
  const networks = [...Object.keys(addresses ?? {}), ...containers.flatMap(each => each.networks)]
  const hasPolicy = networks.some(each => model.network.get(each)?.policy)
  if (!allow && !outbound && !hasPolicy) return ''
  const list = (title, lines, none) => html`<dt>${title}</dt><dd>${lines?.length > 0 ? lines.map(each => html`<code>${each}</code>`) : html`<span class="soft">${none}</span>`}</dd>`
  return html`<div class="part rules"><h3>Rules</h3><dl class="facts">${list('Inbound', allow, allow || hasPolicy ? 'no client is allowed' : 'not limited')}${
    list('Outbound', outbound, outbound ? 'nothing is allowed' : 'not limited')}</dl></div>`
}

// A service's last error, and the output of the task that failed.
function failure(model, { name, error, failed, log, running, wanted }) {
  const host = model.host.get(failed?.host)?.name
  if (!error || !host) return '' // a task that was never placed has no output
  const output = !log ? html`<p class="soft">Reading its log…</p>`
    : log.error ? html`<p class="soft">Its log is not available: ${log.error}</p>`
    : log.lines.length === 0 ? html`<p class="soft">The task wrote no output.</p>`
    : html`<pre class="log" tabindex="0" aria-label="Last log lines" data-log="">${log.lines.join('\n')}</pre>`
  return html`<div class="failure ${running < wanted && 'current'}">
    <h3>Last error <span class="soft">${duration(model.time - failed.time)} ago on ${host}</span></h3>
    <p class="error">${error}</p>${output}${command(`swarm service logs ${name}`)}</div>`
}
