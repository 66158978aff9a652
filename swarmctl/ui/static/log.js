// The live log of the selected service. Its element outlives redraws of the panel, and so keeps its lines and its position.

import { clock, html, moment, plural } from './text.js'

const MAX_LINES = 500

const part = Object.assign(document.createElement('div'), { className: 'part' })
part.innerHTML = html`<h3>Log <span class="soft" role="status"></span></h3><div class="log output" role="log" aria-live="off" aria-label="Live log" tabindex="0"></div>`
const status = part.querySelector('span'), output = part.querySelector('.output')
let stream = null, service = null, model = null, skipped = 0

// Redraws the panel, and puts the log of a service into it; without one, the stream is closed.
export function withLog(current, id, redraw) {
  const position = output.scrollTop, hadFocus = document.activeElement === output
  model = current
  if (redraw() && id) {
    document.getElementById('live-log').append(part)
    output.scrollTop = position
    if (hadFocus) output.focus({ preventScroll: true })
  }
  if (id !== service) { service = id; connect() }
}

document.addEventListener('visibilitychange', connect) // browsers allow only six connections to a server

function connect() {
  stream?.close()
  output.replaceChildren()
  if (!service || document.hidden) return
  status.textContent = 'connecting'
  let problem = '', isNew = true
  stream = new EventSource(`logs?${new URLSearchParams({ service })}`)
  stream.addEventListener('lines', event => {
    if (isNew) { output.replaceChildren(); skipped = 0; problem = ''; isNew = false } // each connection begins with the recent lines
    add(JSON.parse(event.data))
  })
  stream.addEventListener('problem', event => { problem = JSON.parse(event.data) })
  stream.addEventListener('error', () => { isNew = true; status.textContent = `disconnected${problem && `: ${problem}`}` })
}

function add(batch) {
  const isAtEnd = output.scrollHeight - output.scrollTop - output.clientHeight < 8
  for (const line of batch.lines) {
    const row = Object.assign(document.createElement('div'), { time: line.time }), host = model.host.get(line.host)?.name
    row.innerHTML = html`<span class="soft" title="${moment(line.time)} on ${host}">${clock(line.time)} ${line.slot ? `.${line.slot}` : host}</span> ${line.text}`
    let before = output.lastChild
    while (before?.time > line.time) before = before.previousSibling // nodes answer in any order
    if (before) before.after(row)
    else output.prepend(row)
  }
  while (output.childElementCount > MAX_LINES) output.firstChild.remove()
  if (isAtEnd) output.scrollTop = output.scrollHeight
  skipped += batch.skipped
  const text = skipped ? `live, ${plural(skipped, 'line')} skipped` : output.firstChild ? 'live' : 'live, no output yet'
  if (status.textContent !== text) status.textContent = text
}
