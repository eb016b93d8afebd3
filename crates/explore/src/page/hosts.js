// The strip at the bottom: the hosts, and who has drawn how much in the last moments.

/** Time that the strip shows, and that each of its bars stands for, in ms. */
const [STRIP_SPAN, BAR_SPAN] = [15000, 125];
/** Tiles in a bar that is as high as the strip, unless there were more. */
const MANY = 12;
const HOST_COLOURS = ['#ffb454', '#59c2ff', '#aad94c', '#f07178', '#d2a6ff', '#95e6cb', '#ff8f40', '#e6b673'];

const byId = (id) => document.getElementById(id);
const hosts = new Map();
/** Tiles of each host in the last bars of the strip, with the bars' times. */
const bars = [];
/** The host that the person points at, and its colour. */
export const pointed = { host: null, colour: '' };

/** Counts a tile that a host has drawn. */
export function count(name) {
  const at = Math.floor(performance.now() / BAR_SPAN);
  if (bars.at(-1)?.at !== at) bars.push({ at, tiles: new Map() });
  const { tiles } = bars.at(-1);
  tiles.set(name, (tiles.get(name) ?? 0) + 1);
}

function showHosts(states) {
  for (const state of states) {
    if (!hosts.has(state.name)) addHost(state.name);
    const host = hosts.get(state.name);
    const tiles = state.tiles - (host.tiles ?? state.tiles);
    host.pace = 0.7 * (host.pace ?? 0) + 0.3 * tiles * 2;
    host.tiles = state.tiles;
    host.item.className = [!state.is_up && 'is-away', state.running > 0 && 'is-busy'].filter(Boolean).join(' ');
    host.item.title = state.trouble ?? `${state.tiles} tiles, ${state.seconds.toFixed(1)} s of compute time`;
    const doing = host.pace >= 1 ? `${Math.round(host.pace)} tiles/s` : `${state.running}/${state.slots}`;
    host.item.lastChild.textContent = state.is_up ? doing : state.trouble ? 'disconnected' : 'starting';
  }
}

function addHost(name) {
  const colour = HOST_COLOURS[hosts.size % HOST_COLOURS.length];
  const item = document.createElement('li');
  item.style.setProperty('--host', colour);
  item.tabIndex = 0;
  item.append(Object.assign(document.createElement('b'), { textContent: name }), document.createElement('small'));
  for (const [event, is] of [['pointerenter', name], ['focus', name], ['pointerleave', null], ['blur', null]]) {
    item.addEventListener(event, () => Object.assign(pointed, { host: is, colour: `${colour}55` }));
  }
  byId('hosts').append(item);
  hosts.set(name, { colour, item });
}

/** Hears what hosts do, as long as titan is there. */
export async function listen(tell) {
  try {
    const answer = await fetch('hosts');
    if (!answer.ok) throw new Error(await answer.text());
    let rest = '';
    for (const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader(); ; ) {
      const { done, value } = await reader.read();
      if (done) break;
      const lines = (rest + value).split('\n');
      rest = lines.pop();
      if (lines.length) showHosts(JSON.parse(lines.at(-1)).hosts);
    }
    tell('Titan has exited. Run titan explore again to continue.', Infinity);
  } catch (error) {
    tell(error instanceof TypeError ? 'Titan has exited. Run titan explore again to continue.' : error.message, Infinity);
  }
}

/** Draws who has drawn how much, the last moment on the right. */
export function drawStrip(now) {
  if (!bars.length) return;
  const strip = byId('strip');
  const context = strip.getContext('2d');
  context.clearRect(0, 0, strip.width, strip.height);
  while (bars.length && now - bars[0].at * BAR_SPAN > STRIP_SPAN) bars.shift();
  const most = Math.max(MANY, ...bars.map(({ tiles }) => [...tiles.values()].reduce((sum, part) => sum + part, 0)));
  const width = (strip.width * BAR_SPAN) / STRIP_SPAN;
  for (const { at, tiles } of bars) {
    const age = (now - at * BAR_SPAN) / STRIP_SPAN;
    context.globalAlpha = 1 - age;
    let top = strip.height;
    for (const [name, part] of tiles) {
      const height = (part / most) * strip.height;
      context.fillStyle = hosts.get(name)?.colour ?? HOST_COLOURS[0];
      context.fillRect(strip.width * (1 - age), (top -= height), width - 2, height);
    }
  }
}
