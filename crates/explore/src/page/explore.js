// The map. User input moves the camera, Titan sends the tiles of the view, and the URL stores the location.

import { Camera } from './camera.js';
import { countTile, drawStrip, watchHosts, highlight } from './hosts.js';
import { Layers } from './layers.js';
import { Decimal } from './number.js';
import { connectSavePanel } from './save.js';

/** Minimum interval between tile requests while the view changes. */
const MIN_REQUEST_INTERVAL_MS = 40;
/** Delay before an incomplete view is requested again. */
const RETRY_DELAY_MS = 1000;
/** Time without movement after which the location is added to the browser's history. */
const HISTORY_DELAY_MS = 700;
/** Maximum canvas pixels per CSS pixel. A higher resolution is not visible on a phone. */
const MAX_PIXEL_RATIO = 2;
/** Fraction of the screen that an arrow key pans. */
const KEY_PAN_FRACTION = 0.2;
const KEY_ZOOM_FACTOR = 1.6;
/** Previews of the palettes that are more than their gradient. */
const SWATCHES = {
  titan: '#050d17, #c8209a, #3cf0d0, #8050e0, #f0d040, #050d17',
  ink: '#ffffff, #ffffff 70%, #000000',
  relief: '#fae8c4, #ecaa6e 25%, #c46e6e 50%, #788caa 70%, #c4d6d6 85%, #000000',
};

const startup = await (await fetch('startup')).json();
const palettes = new Map(startup.palettes.map((palette) => [palette.name, palette]));
const byId = (id) => document.getElementById(id);
const map = byId('map');
const camera = new Camera(...['-0.5', '0', '3'].map(Decimal.parse));
const layers = new Layers(map);
const page = Math.floor(Math.random() * 2 ** 50);
/** The user's rendering settings. If `isAuto` is set, Titan chooses the iteration limit. */
const settings = {
  palette: startup.palette ?? 'ultra',
  density: 1,
  offset: 0,
  samples: 1,
  iterations: 1000,
  isAuto: true,
};

let request = null;
/** Number of views requested so far. Titan uses it to ignore a request that arrives out of order. */
let requestCount = 0;
/** True from a change of the view until its request. The open request describes an older view then, but its tiles are still useful. */
let isRequestOutdated = false;
let command = '';
/** True if the whole map must be redrawn. */
let isDirty = true;
/** Tiles that have arrived since the last frame. */
let newTiles = [];
let isDrawing = true;

// Tiles

/** Requests the tiles of the current view, and cancels the previous request. */
async function requestTiles() {
  request?.abort();
  const controller = new AbortController();
  request = controller;
  requestCount += 1;
  isRequestOutdated = false;
  const layer = layers.current(camera);
  const requested = view(layer);
  try {
    const body = JSON.stringify(requested);
    const response = await fetch('view', { method: 'POST', body, signal: controller.signal });
    if (!response.ok) {
      // Do not retry, because Titan would reject the same request again.
      if (controller === request) showMessage(await response.text());
      return;
    }
    for await (const [message, pixels] of readMessages(response.body)) {
      if (controller !== request) return;
      handleMessage(message, pixels, layer, requested);
    }
  } catch (error) {
    if (controller !== request || error.name === 'AbortError') return;
    showMessage(error.message);
  }
  const needsRetry = controller === request && isDrawing && !isRequestOutdated;
  if (needsRetry) requestTimer = setTimeout(requestTiles, RETRY_DELAY_MS);
}

/** Describes the current view for a request. */
function view(layer) {
  const formatCenter = ({ re, im }) => `${re},${im}`;
  return {
    page,
    turn: requestCount,
    sheet: { center: formatCenter(layer), width: layer.width.toShort(), columns: layer.columns },
    at: layer.corner(camera),
    size: [camera.columns, camera.rows],
    center: formatCenter(camera),
    iterations: settings.iterations,
    is_auto: settings.isAuto,
    from_count: layer.fromCount,
    palette: settings.palette,
    colors: { density: settings.density, offset: settings.offset },
    samples: settings.samples,
  };
}

/** Yields the messages of a response. Each consists of two lengths, a JSON header and pixels. */
async function* readMessages(body) {
  let rest = new Uint8Array();
  for (const reader = body.getReader(); ; ) {
    const { done, value } = await reader.read();
    if (done) return;
    const bytes = new Uint8Array(rest.length + value.length);
    bytes.set(rest);
    bytes.set(value, rest.length);
    let offset = 0;
    while (bytes.length - offset >= 8) {
      const lengths = new DataView(bytes.buffer, offset, 8);
      const headerEnd = offset + 8 + lengths.getUint32(0, true);
      const end = headerEnd + lengths.getUint32(4, true);
      if (bytes.length < end) break;
      const header = JSON.parse(new TextDecoder().decode(bytes.subarray(offset + 8, headerEnd)));
      yield [header, bytes.slice(headerEnd, end)];
      offset = end;
    }
    rest = bytes.subarray(offset);
  }
}

function handleMessage(message, pixels, layer, requested) {
  if (message.tile) {
    const tile = layer.add(message, pixels);
    if (tile) newTiles.push(tile);
    else isDirty = true;
    if (message.across === message.side) countTile(message.host);
  } else if (message.iterations) {
    // A limit that was set after the request takes precedence.
    if (settings.isAuto && settings.iterations === requested.iterations) settings.iterations = message.iterations;
    layer.fromCount = message.from_count;
    command = message.command;
    if (!byId('keep').hidden) showCommand();
    if (settings.isAuto) byId('iterations').value = settings.iterations;
  } else if (message.done) {
    isDrawing = isRequestOutdated;
  } else {
    showMessage(message.problem);
  }
}

// Movement

let lastRequestTime = 0;
let requestTimer = 0;
let historyTimer = 0;

/** Requests the new view at a limited rate, and saves it to the URL once the movement stops. */
function onViewChanged(historyMethod = 'pushState') {
  isDirty = true;
  isDrawing = true;
  map.ariaBusy = 'true';
  isRequestOutdated = true;
  byId('depth').textContent = `${camera.width.withDigits(3).toShort()} wide`;
  const requestNow = () => {
    lastRequestTime = performance.now();
    requestTiles();
  };
  clearTimeout(requestTimer);
  const wait = lastRequestTime + MIN_REQUEST_INTERVAL_MS - performance.now();
  if (wait > 0) requestTimer = setTimeout(requestNow, wait);
  else requestNow();
  clearTimeout(historyTimer);
  historyTimer = setTimeout(saveToUrl, HISTORY_DELAY_MS, historyMethod);
  if (!byId('coordinates').contains(document.activeElement)) showCoordinates();
}

function saveToUrl(historyMethod) {
  const { re, im, width } = camera;
  const palette = encodeURIComponent(settings.palette);
  const parts = { re, im, width: width.toShort(), palette, iterations: settings.iterations };
  if (settings.density !== 1) parts.density = settings.density;
  if (settings.offset !== 0) parts.offset = settings.offset;
  if (!settings.isAuto) parts.limit = 'fixed';
  const fragment = `#${Object.entries(parts).map((part) => part.join('=')).join('&')}`;
  if (fragment !== location.hash) history[location.hash ? historyMethod : 'replaceState'](null, '', fragment);
}

/** Restores the location and settings from the URL, if it has any. */
function restoreFromUrl() {
  const parts = Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
  const [re, im, width] = ['re', 'im', 'width'].map((name) => Decimal.parse(parts[name] ?? ''));
  if (palettes.has(parts.palette)) settings.palette = parts.palette;
  settings.density = parts.density > 0 && parts.density < Infinity ? Number(parts.density) : 1;
  settings.offset = parts.offset >= 0 && parts.offset <= 1 ? Number(parts.offset) : 0;
  if (parts.iterations > 0) settings.iterations = Number(parts.iterations);
  settings.isAuto = parts.limit !== 'fixed';
  if (re && im && width?.digits > 0n) camera.go(re, im, width);
  else if (startup.location) goTo(startup.location);
  else camera.go(...overview());
  showSettings();
  // A new entry for the normalized address would make Back return to this one forever.
  onViewChanged('replaceState');
}

function goTo({ center, width, iterations }) {
  const [re, im] = center.split(',').map(Decimal.parse);
  settings.iterations = Math.max(settings.iterations, iterations);
  camera.go(re, im, Decimal.parse(width));
  showSettings();
  onViewChanged();
}

function showCoordinates() {
  [byId('center').value, byId('width').value] = [`${camera.re},${camera.im}`, camera.width.toShort()];
}

byId('coordinates').addEventListener('submit', (event) => {
  event.preventDefault();
  const parts = byId('center').value.replaceAll('−', '-').trim().split(/[\s,]+/);
  const isValidCenter = parts.length === 2 && parts.every(Decimal.parse);
  if (!isValidCenter) return showMessage('Enter the center as RE,IM, such as -0.746,0.102.');
  const width = Decimal.parse(byId('width').value);
  if (!width || !Camera.allows(width)) return showMessage('Enter a width from 1e-4990 to 12.');
  showMessage('');
  goTo({ center: parts.join(), width: byId('width').value, iterations: 1 });
  map.focus({ preventScroll: true });
});

/** The search for a minibrot that is in progress. */
let search = null;

async function zoomToMinibrot() {
  search?.abort();
  search = new AbortController();
  showMessage('Searching for a minibrot… Press Esc to cancel.', Infinity);
  try {
    const body = JSON.stringify(view(layers.current(camera)));
    const response = await fetch('minibrot', { method: 'POST', body, signal: search.signal });
    if (!response.ok) throw new Error(await response.text());
    const found = await response.json();
    showMessage(found ? `Found a minibrot of period ${found.period}.` : 'No minibrot found. Center the view on some detail.');
    if (found) goTo(found);
  } catch (error) {
    if (error.name !== 'AbortError') showMessage(error.message);
  }
}

byId('minibrot').addEventListener('click', zoomToMinibrot);

const pointers = new Map();
/** Speed of the drag, in pixels per millisecond. */
let speed = [0, 0];

/** Returns the position of an event in canvas pixels, relative to the center. */
function pointerPosition(event) {
  const ratio = camera.columns / map.clientWidth;
  return [event.clientX * ratio - camera.columns / 2, event.clientY * ratio - camera.rows / 2];
}

/** Returns the midpoint of all pointers, and the distance between the first and the last. */
function measurePointers() {
  const positions = [...pointers.values()];
  const middle = [0, 1].map((axis) => positions.reduce((sum, point) => sum + point[axis], 0) / positions.length);
  return { middle, spread: Math.hypot(...positions[0].map((from, axis) => from - positions.at(-1)[axis])) };
}

map.addEventListener('pointerdown', (event) => {
  map.setPointerCapture(event.pointerId);
  camera.finishAnimation();
  pointers.set(event.pointerId, pointerPosition(event));
  map.classList.add('is-held');
  speed = [0, 0];
  closePanels();
});

map.addEventListener('pointermove', (event) => {
  if (!pointers.has(event.pointerId)) return;
  const before = measurePointers();
  pointers.set(event.pointerId, pointerPosition(event));
  const after = measurePointers();
  const delta = before.middle.map((from, axis) => Math.round(from) - Math.round(after.middle[axis]));
  camera.move(...delta, false);
  if (pointers.size > 1 && before.spread > 0 && after.spread > 0) {
    camera.zoom(before.spread / after.spread, ...after.middle);
    camera.finishAnimation();
  }
  const elapsedMs = Math.max(1, event.timeStamp - (map.lastMove ?? 0));
  map.lastMove = event.timeStamp;
  speed = speed.map((pixels, axis) => 0.6 * pixels + (0.4 * delta[axis]) / elapsedMs);
  if (delta[0] || delta[1] || pointers.size > 1) onViewChanged();
});

for (const name of ['pointerup', 'pointercancel']) {
  map.addEventListener(name, (event) => {
    const wasDown = pointers.delete(event.pointerId);
    if (!wasDown || pointers.size > 0) return;
    map.classList.remove('is-held');
    // After a flick, the map keeps sliding. Its destination is requested immediately.
    const isFlick = event.timeStamp - (map.lastMove ?? 0) < 50 && Math.hypot(...speed) > 0.4;
    if (!isFlick) return;
    camera.move(...speed.map((pixels) => Math.round(pixels * 160)));
    onViewChanged();
  });
}

map.addEventListener('wheel', (event) => {
  event.preventDefault();
  const pixels = event.deltaY * (event.deltaMode === WheelEvent.DOM_DELTA_LINE ? 30 : 1);
  const clampedPixels = Math.max(-300, Math.min(300, pixels));
  // Browsers report a pinch on a touchpad as small wheel movements with Ctrl held.
  const sensitivity = event.ctrlKey ? 0.01 : 0.0022;
  camera.zoom(Math.exp(clampedPixels * sensitivity), ...pointerPosition(event));
  onViewChanged();
}, { passive: false });

map.addEventListener('dblclick', (event) => {
  camera.zoom(event.shiftKey ? 3 : 1 / 3, ...pointerPosition(event));
  onViewChanged();
});

const KEYS = {
  ArrowLeft: () => step(-1, 0),
  ArrowRight: () => step(1, 0),
  ArrowUp: () => step(0, -1),
  ArrowDown: () => step(0, 1),
  '+': () => camera.zoom(1 / KEY_ZOOM_FACTOR, 0, 0),
  '=': () => camera.zoom(1 / KEY_ZOOM_FACTOR, 0, 0),
  '-': () => camera.zoom(KEY_ZOOM_FACTOR, 0, 0),
  0: () => camera.go(...overview()),
  p: () => changeSetting('palette', nextPalette()),
};

function nextPalette() {
  const names = [...palettes.keys()];
  return names[(names.indexOf(settings.palette) + 1) % names.length];
}

/** Returns the center and width of a view of the whole set. */
function overview() {
  return [Decimal.of(-0.5), Decimal.of(0), Decimal.of(Math.max(3, (2.5 * camera.columns) / camera.rows))];
}

function step(right, down) {
  const pixels = Math.round(Math.min(camera.columns, camera.rows) * KEY_PAN_FRACTION);
  camera.move(right * pixels, down * pixels);
}

addEventListener('keydown', (event) => {
  if (event.ctrlKey || event.altKey || event.metaKey) return;
  if (event.key === 'Escape') {
    closePanels();
    search?.abort();
    showMessage('');
    map.focus({ preventScroll: true });
  }
  // Text fields need all keys, and radio buttons and sliders need the arrow keys.
  if (event.target.matches('input:not([type=radio], [type=range], [type=checkbox])')) return;
  if (event.target.matches('[type=radio], [type=range]') && event.key.startsWith('Arrow')) return;
  if (event.key === 'm') zoomToMinibrot();
  if (event.key === 'c') copy(command);
  if (event.key === 's') save();
  if (event.key === '?') toggle('help');
  if (!(event.key in KEYS)) return;
  event.preventDefault();
  KEYS[event.key]();
  onViewChanged();
});

// After a click on a choice, the arrow keys pan again. Keyboard activation has no click count, and keeps the focus.
addEventListener('click', (event) => {
  if (event.detail > 0 && event.target.matches('[type=radio], [type=checkbox]')) map.focus({ preventScroll: true });
});

addEventListener('popstate', restoreFromUrl);

// Panels

const panels = [...document.querySelectorAll('[data-panel]')];

function toggle(id) {
  for (const button of panels) {
    const panel = byId(button.dataset.panel);
    panel.hidden = panel.id !== id || !panel.hidden;
    button.ariaExpanded = String(!panel.hidden);
  }
  if (!byId('keep').hidden) showCommand();
}

function closePanels() {
  toggle(null);
}

for (const button of panels) {
  button.addEventListener('click', () => toggle(button.dataset.panel));
}

/** Changes a rendering setting and redraws the map. */
function changeSetting(name, value) {
  settings[name] = value;
  if (['palette', 'density', 'offset'].includes(name)) layers.all.splice(0, layers.all.length - 1);
  showSettings();
  onViewChanged();
}

function showSettings() {
  for (const input of document.querySelectorAll('[name=palette]')) {
    input.checked = input.value === settings.palette;
  }
  document.querySelector(`[name=samples][value="${settings.samples}"]`).checked = true;
  // The density slider is logarithmic.
  byId('density').value = Math.log2(settings.density);
  byId('density-value').value = `× ${settings.density}`;
  byId('offset').value = settings.offset;
  byId('offset-value').value = settings.offset.toFixed(2);
  byId('colors').disabled = palettes.get(settings.palette).colors.length === 0;
  byId('auto').checked = settings.isAuto;
  byId('iterations').value = settings.iterations;
  byId('iterations').disabled = settings.isAuto;
}

for (const { name, colors } of palettes.values()) {
  const label = Object.assign(document.createElement('label'), { title: name });
  label.innerHTML = '<input type="radio" name="palette"><span><i></i></span>';
  label.querySelector('input').value = name;
  label.querySelector('span').append(name.split('/').at(-1));
  const stops = Object.hasOwn(SWATCHES, name) ? SWATCHES[name] : colors.map((rgb) => `rgb(${rgb})`).join();
  label.querySelector('i').style.background = `linear-gradient(90deg, ${stops})`;
  byId('palettes').append(label);
}
byId('palettes').addEventListener('change', (event) => changeSetting('palette', event.target.value));
byId('density').addEventListener('input', (event) => changeSetting('density', Number((2 ** event.target.value).toPrecision(3))));
byId('offset').addEventListener('input', (event) => changeSetting('offset', Number(event.target.value)));
byId('samples').addEventListener('change', (event) => changeSetting('samples', Number(event.target.value)));
byId('auto').addEventListener('change', (event) => changeSetting('isAuto', event.target.checked));
byId('iterations').addEventListener('change', (event) => {
  if (event.target.validity.valid && event.target.value) changeSetting('iterations', Number(event.target.value));
});

async function showPlaces() {
  for (const place of await (await fetch('places')).json()) {
    const button = document.createElement('button');
    button.type = 'button';
    button.append(place.name, Object.assign(document.createElement('small'), { textContent: Decimal.parse(place.width).withDigits(2).toShort() }));
    button.addEventListener('click', () => goTo(place));
    byId('place-list').append(button);
  }
}

// Saving

const { copy, save, showCommand } = connectSavePanel({
  view: () => view(layers.current(camera)),
  isShaded: (name) => palettes.get(name).is_shaded,
  showMessage,
});

let messageTimer = 0;

function showMessage(text, durationMs = 5000) {
  byId('told').textContent = text;
  clearTimeout(messageTimer);
  if (durationMs < Infinity) messageTimer = setTimeout(() => byId('told').replaceChildren(), durationMs);
}

// Frames

let lastFrameTime = performance.now();
/** The host whose tiles are marked. */
let highlightedHost = null;

function frame(now) {
  if (camera.isMoving) camera.advance(now - lastFrameTime);
  if (isDirty || camera.isMoving || highlight.host !== highlightedHost) {
    highlightedHost = highlight.host;
    isDirty = camera.isMoving;
    layers.draw(camera, highlight);
    newTiles = [];
  } else if (newTiles.length) {
    layers.drawMore(newTiles.splice(0), camera, highlight);
  }
  const isBusy = String(isDrawing || isDirty);
  if (map.ariaBusy !== isBusy) map.ariaBusy = isBusy;
  drawStrip(now);
  lastFrameTime = now;
  requestAnimationFrame(frame);
}

function resize() {
  const ratio = Math.min(devicePixelRatio, MAX_PIXEL_RATIO);
  // Even numbers, so that the middle lies between pixels at every scale.
  const [columns, rows] = [innerWidth, innerHeight].map((length) => Math.max(2, 2 * Math.round((length * ratio) / 2)));
  [map.width, map.height, byId('strip').width, byId('strip').height] = [columns, rows, columns, 64];
  camera.resize(columns, rows);
  [byId('across').value, byId('down').value] = [columns, rows];
  onViewChanged();
}

addEventListener('resize', resize);
resize();
restoreFromUrl();
showPlaces();
watchHosts(showMessage);
requestAnimationFrame(frame);
map.focus({ preventScroll: true });
