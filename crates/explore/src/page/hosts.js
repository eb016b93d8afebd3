// The strip at the bottom: the hosts, and a chart of the tiles that each has rendered recently.

/** Time covered by the whole strip, and by each of its bars. */
const [STRIP_DURATION_MS, BAR_DURATION_MS] = [15000, 125];
/** Number of tiles in a bar of full height, unless some bar has more. */
const MIN_FULL_BAR_TILES = 12;
const HOST_COLORS = ['#ffb454', '#59c2ff', '#aad94c', '#f07178', '#d2a6ff', '#95e6cb', '#ff8f40', '#e6b673'];

const byId = (id) => document.getElementById(id);
const hosts = new Map();
/** Tiles of each host in the last bars of the strip, with the bars' times. */
const bars = [];
/** The host that the user points at, and its color. */
export const highlight = { host: null, color: '' };

/** Counts a tile that a host has rendered. */
export function countTile(name) {
  const at = Math.floor(performance.now() / BAR_DURATION_MS);
  if (bars.at(-1)?.at !== at) bars.push({ at, tiles: new Map() });
  const { tiles } = bars.at(-1);
  tiles.set(name, (tiles.get(name) ?? 0) + 1);
}

function showHosts(states) {
  for (const state of states) {
    if (!hosts.has(state.name)) addHost(state.name);
    const host = hosts.get(state.name);
    const tiles = state.tiles - (host.tiles ?? state.tiles);
    host.tilesPerSecond = 0.7 * (host.tilesPerSecond ?? 0) + 0.3 * tiles * 2;
    host.tiles = state.tiles;
    host.item.className = [!state.is_up && 'is-away', state.running > 0 && 'is-busy'].filter(Boolean).join(' ');
    host.item.title = state.trouble ?? `${state.tiles} tiles, ${state.seconds.toFixed(1)} s of compute time`;
    const activity = host.tilesPerSecond >= 1 ? `${Math.round(host.tilesPerSecond)} tiles/s` : `${state.running}/${state.slots}`;
    const downStatus = state.trouble ? 'disconnected' : 'starting';
    host.item.lastChild.textContent = state.is_up ? activity : downStatus;
  }
}

function addHost(name) {
  const color = HOST_COLORS[hosts.size % HOST_COLORS.length];
  const item = document.createElement('li');
  item.style.setProperty('--host', color);
  item.tabIndex = 0;
  item.append(Object.assign(document.createElement('b'), { textContent: name }), document.createElement('small'));
  for (const [event, highlightedHost] of [['pointerenter', name], ['focus', name], ['pointerleave', null], ['blur', null]]) {
    item.addEventListener(event, () => Object.assign(highlight, { host: highlightedHost, color: `${color}55` }));
  }
  byId('hosts').append(item);
  hosts.set(name, { color, item });
}

/** Shows the status of the hosts until Titan exits. */
export async function watchHosts(showMessage) {
  try {
    const response = await fetch('hosts');
    if (!response.ok) throw new Error(await response.text());
    let rest = '';
    for (const reader = response.body.pipeThrough(new TextDecoderStream()).getReader(); ; ) {
      const { done, value } = await reader.read();
      if (done) break;
      const lines = (rest + value).split('\n');
      rest = lines.pop();
      if (lines.length) showHosts(JSON.parse(lines.at(-1)).hosts);
    }
    showMessage('Titan has exited. Run titan explore again to continue.', Infinity);
  } catch (error) {
    showMessage(error instanceof TypeError ? 'Titan has exited. Run titan explore again to continue.' : error.message, Infinity);
  }
}

/** Draws the chart of tiles per host, with the newest bar on the right. */
export function drawStrip(now) {
  if (!bars.length) return;
  const strip = byId('strip');
  const context = strip.getContext('2d');
  context.clearRect(0, 0, strip.width, strip.height);
  while (bars.length && now - bars[0].at * BAR_DURATION_MS > STRIP_DURATION_MS) bars.shift();
  const totalTiles = ({ tiles }) => [...tiles.values()].reduce((sum, tileCount) => sum + tileCount, 0);
  const fullBarTiles = Math.max(MIN_FULL_BAR_TILES, ...bars.map(totalTiles));
  const width = (strip.width * BAR_DURATION_MS) / STRIP_DURATION_MS;
  for (const { at, tiles } of bars) {
    const age = (now - at * BAR_DURATION_MS) / STRIP_DURATION_MS;
    context.globalAlpha = 1 - age;
    let top = strip.height;
    for (const [name, tileCount] of tiles) {
      const height = (tileCount / fullBarTiles) * strip.height;
      context.fillStyle = hosts.get(name)?.color ?? HOST_COLORS[0];
      top -= height;
      context.fillRect(strip.width * (1 - age), top, width - 2, height);
    }
  }
}
