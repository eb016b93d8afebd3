// The map: hands move the camera, titan sends tiles for what it looks at, and the address remembers the place.

import { Camera } from './camera.js';
import { count, drawStrip, listen, pointed } from './hosts.js';
import { Layers } from './layers.js';
import { Decimal } from './number.js';
import { saving } from './save.js';

/** Least time between two requests while a hand moves, in ms. */
const ASK_SPAN = 40;
/** Time after which titan is asked again for what has come only in part, in ms. */
const AGAIN_SPAN = 1000;
/** Time without a movement after which the browser's history gets the place, in ms. */
const STAY_SPAN = 700;
/** Most pixels for each of the screen's own units: more can't be told apart on a phone. */
const MOST_RATIO = 2;
/** Parts of the screen that an arrow key moves, and times that a key zooms. */
const [STEP, TIMES] = [0.2, 1.6];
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
/** What the person has chosen, and what titan has found to suit that. */
const look = { palette: startup.palette ?? 'ultra', density: 1, offset: 0, samples: 1, iterations: 1000, isAuto: true };

let request = null;
/** Number of views that titan was asked for. It ignores one that arrives after a later one. */
let turns = 0;
/** True from a change of the view until its request. The open request describes an older view then, but its tiles are still useful. */
let isRequestOutdated = false;
let command = '';
/** True if all has to be drawn again, and tiles that are to be added if it hasn't. */
let isDirty = true;
let fresh = [];
let isDrawing = true;

// Tiles

/** Asks titan for what the camera looks at. What was asked for before is taken back by that. */
async function ask() {
  request?.abort();
  const own = (request = new AbortController());
  turns += 1;
  isRequestOutdated = false;
  const layer = layers.current(camera);
  const requested = view(layer);
  try {
    const answer = await fetch('view', { method: 'POST', body: JSON.stringify(requested), signal: own.signal });
    if (!answer.ok) {
      // What titan refuses once it refuses again.
      if (own === request) tell(await answer.text());
      return;
    }
    for await (const [message, pixels] of messages(answer.body)) {
      if (own !== request) return;
      take(message, pixels, layer, requested);
    }
  } catch (error) {
    if (own !== request || error.name === 'AbortError') return;
    tell(error.message);
  }
  if (own === request && isDrawing && !isRequestOutdated) asks = setTimeout(ask, AGAIN_SPAN);
}

/** What titan needs to know of the view. */
function view(layer) {
  const place = (of) => `${of.re},${of.im}`;
  return {
    page,
    turn: turns,
    sheet: { center: place(layer), width: layer.width.toShort(), columns: layer.columns },
    at: layer.corner(camera),
    size: [camera.columns, camera.rows],
    center: place(camera),
    iterations: look.iterations,
    is_auto: look.isAuto,
    from_count: layer.fromCount,
    palette: look.palette,
    colors: { density: look.density, offset: look.offset },
    samples: look.samples,
  };
}

/** Reads messages: two lengths, a description, and pixels. */
async function* messages(body) {
  let rest = new Uint8Array();
  for (const reader = body.getReader(); ; ) {
    const { done, value } = await reader.read();
    if (done) return;
    const bytes = new Uint8Array(rest.length + value.length);
    bytes.set(rest);
    bytes.set(value, rest.length);
    let at = 0;
    while (bytes.length - at >= 8) {
      const lengths = new DataView(bytes.buffer, at, 8);
      const text = at + 8 + lengths.getUint32(0, true);
      const end = text + lengths.getUint32(4, true);
      if (bytes.length < end) break;
      yield [JSON.parse(new TextDecoder().decode(bytes.subarray(at + 8, text))), bytes.slice(text, end)];
      at = end;
    }
    rest = bytes.subarray(at);
  }
}

function take(message, pixels, layer, requested) {
  if (message.tile) {
    const tile = layer.add(message, pixels);
    if (tile) fresh.push(tile);
    else isDirty = true;
    if (message.across === message.side) count(message.host);
  } else if (message.iterations) {
    // A limit that was set after the request takes precedence.
    if (look.isAuto && look.iterations === requested.iterations) look.iterations = message.iterations;
    layer.fromCount = message.from_count;
    command = message.command;
    if (!byId('keep').hidden) showCommand();
    if (look.isAuto) byId('iterations').value = look.iterations;
  } else if (message.done) {
    isDrawing = isRequestOutdated;
  } else {
    tell(message.problem);
  }
}

// Movement

let asked = 0;
let asks = 0;
let stays = 0;

/** Has the new view drawn, soon and not too often, and remembers it when the hand rests. */
function moved(record = 'pushState') {
  [isDirty, isDrawing, map.ariaBusy] = [true, true, 'true'];
  isRequestOutdated = true;
  byId('depth').textContent = `${camera.width.withDigits(3).toShort()} wide`;
  const askNow = () => {
    asked = performance.now();
    ask();
  };
  clearTimeout(asks);
  const wait = asked + ASK_SPAN - performance.now();
  if (wait > 0) asks = setTimeout(askNow, wait);
  else askNow();
  clearTimeout(stays);
  stays = setTimeout(remember, STAY_SPAN, record);
  if (!byId('coordinates').contains(document.activeElement)) showCoordinates();
}

function remember(record) {
  const { re, im, width } = camera;
  const parts = { re, im, width: width.toShort(), palette: encodeURIComponent(look.palette), iterations: look.iterations };
  if (look.density !== 1) parts.density = look.density;
  if (look.offset !== 0) parts.offset = look.offset;
  if (!look.isAuto) parts.limit = 'fixed';
  const fragment = `#${Object.entries(parts).map((part) => part.join('=')).join('&')}`;
  if (fragment !== location.hash) history[location.hash ? record : 'replaceState'](null, '', fragment);
}

/** Goes to the place in the address, if there is one. */
function recall() {
  const parts = Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
  const [re, im, width] = ['re', 'im', 'width'].map((name) => Decimal.parse(parts[name] ?? ''));
  if (palettes.has(parts.palette)) look.palette = parts.palette;
  look.density = parts.density > 0 && parts.density < Infinity ? Number(parts.density) : 1;
  look.offset = parts.offset >= 0 && parts.offset <= 1 ? Number(parts.offset) : 0;
  if (parts.iterations > 0) look.iterations = Number(parts.iterations);
  look.isAuto = parts.limit !== 'fixed';
  if (re && im && width?.digits > 0n) camera.go(re, im, width);
  else if (startup.location) goTo(startup.location);
  else camera.go(...whole());
  showLook();
  // A new entry for the normalized address would make Back return to this one forever.
  moved('replaceState');
}

function goTo({ center, width, iterations }) {
  const [re, im] = center.split(',').map(Decimal.parse);
  look.iterations = Math.max(look.iterations, iterations);
  camera.go(re, im, Decimal.parse(width));
  showLook();
  moved();
}

function showCoordinates() {
  [byId('center').value, byId('width').value] = [`${camera.re},${camera.im}`, camera.width.toShort()];
}

byId('coordinates').addEventListener('submit', (event) => {
  event.preventDefault();
  const parts = byId('center').value.replaceAll('−', '-').trim().split(/[\s,]+/);
  if (parts.length !== 2 || !parts.every(Decimal.parse)) return tell('Enter the center as RE,IM, such as -0.746,0.102.');
  const width = Decimal.parse(byId('width').value);
  if (!width || !Camera.allows(width)) return tell('Enter a width from 1e-4990 to 12.');
  tell('');
  goTo({ center: parts.join(), width: byId('width').value, iterations: 1 });
  map.focus({ preventScroll: true });
});

/** The search for a minibrot that is in progress. */
let search = null;

async function zoomToMinibrot() {
  search?.abort();
  search = new AbortController();
  tell('Searching for a minibrot… Press Esc to cancel.', Infinity);
  try {
    const body = JSON.stringify(view(layers.current(camera)));
    const answer = await fetch('minibrot', { method: 'POST', body, signal: search.signal });
    if (!answer.ok) throw new Error(await answer.text());
    const found = await answer.json();
    tell(found ? `Found a minibrot of period ${found.period}.` : 'No minibrot found. Center the view on some detail.');
    if (found) goTo(found);
  } catch (error) {
    if (error.name !== 'AbortError') tell(error.message);
  }
}

byId('minibrot').addEventListener('click', zoomToMinibrot);

const pointers = new Map();
/** Speed of the hand, in pixels for each ms. */
let speed = [0, 0];

/** A place on the map in its pixels, seen from the middle. */
function at(event) {
  const ratio = camera.columns / map.clientWidth;
  return [event.clientX * ratio - camera.columns / 2, event.clientY * ratio - camera.rows / 2];
}

/** The middle of all fingers, and how far they are apart. */
function grip() {
  const places = [...pointers.values()];
  const middle = [0, 1].map((axis) => places.reduce((sum, place) => sum + place[axis], 0) / places.length);
  return { middle, spread: Math.hypot(...places[0].map((from, axis) => from - places.at(-1)[axis])) };
}

map.addEventListener('pointerdown', (event) => {
  map.setPointerCapture(event.pointerId);
  camera.arrive();
  pointers.set(event.pointerId, at(event));
  map.classList.add('is-held');
  speed = [0, 0];
  closePanels();
});

map.addEventListener('pointermove', (event) => {
  if (!pointers.has(event.pointerId)) return;
  const before = grip();
  pointers.set(event.pointerId, at(event));
  const after = grip();
  const way = before.middle.map((from, axis) => Math.round(from) - Math.round(after.middle[axis]));
  camera.move(...way, false);
  if (pointers.size > 1 && before.spread > 0 && after.spread > 0) {
    camera.zoom(before.spread / after.spread, ...after.middle);
    camera.arrive();
  }
  const span = Math.max(1, event.timeStamp - (map.lastMove ?? 0));
  map.lastMove = event.timeStamp;
  speed = speed.map((pixels, axis) => 0.6 * pixels + (0.4 * way[axis]) / span);
  if (way[0] || way[1] || pointers.size > 1) moved();
});

for (const name of ['pointerup', 'pointercancel']) {
  map.addEventListener(name, (event) => {
    if (!pointers.delete(event.pointerId) || pointers.size) return;
    map.classList.remove('is-held');
    // The map slides on a little. What it slides to is drawn at once.
    const isThrown = event.timeStamp - (map.lastMove ?? 0) < 50 && Math.hypot(...speed) > 0.4;
    if (!isThrown) return;
    camera.move(...speed.map((pixels) => Math.round(pixels * 160)));
    moved();
  });
}

map.addEventListener('wheel', (event) => {
  event.preventDefault();
  const pixels = event.deltaY * (event.deltaMode === WheelEvent.DOM_DELTA_LINE ? 30 : 1);
  camera.zoom(Math.exp(Math.max(-300, Math.min(300, pixels)) * (event.ctrlKey ? 0.01 : 0.0022)), ...at(event));
  moved();
}, { passive: false });

map.addEventListener('dblclick', (event) => {
  camera.zoom(event.shiftKey ? 3 : 1 / 3, ...at(event));
  moved();
});

const KEYS = {
  ArrowLeft: () => step(-1, 0),
  ArrowRight: () => step(1, 0),
  ArrowUp: () => step(0, -1),
  ArrowDown: () => step(0, 1),
  '+': () => camera.zoom(1 / TIMES, 0, 0),
  '=': () => camera.zoom(1 / TIMES, 0, 0),
  '-': () => camera.zoom(TIMES, 0, 0),
  0: () => camera.go(...whole()),
  p: () => choose('palette', [...palettes.keys()][([...palettes.keys()].indexOf(look.palette) + 1) % palettes.size]),
};

/** The place that shows the whole set. */
function whole() {
  return [Decimal.of(-0.5), Decimal.of(0), Decimal.of(Math.max(3, (2.5 * camera.columns) / camera.rows))];
}

function step(right, down) {
  const pixels = Math.round(Math.min(camera.columns, camera.rows) * STEP);
  camera.move(right * pixels, down * pixels);
}

addEventListener('keydown', (event) => {
  if (event.ctrlKey || event.altKey || event.metaKey) return;
  if (event.key === 'Escape') {
    closePanels();
    search?.abort();
    tell('');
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
  moved();
});

// After a click on a choice, the arrow keys pan again. Keyboard activation has no click count, and keeps the focus.
addEventListener('click', (event) => {
  if (event.detail > 0 && event.target.matches('[type=radio], [type=checkbox]')) map.focus({ preventScroll: true });
});

addEventListener('popstate', recall);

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

panels.forEach((button) => button.addEventListener('click', () => toggle(button.dataset.panel)));

/** Changes how the map looks. */
function choose(name, value) {
  look[name] = value;
  if (['palette', 'density', 'offset'].includes(name)) layers.all.splice(0, layers.all.length - 1);
  showLook();
  moved();
}

function showLook() {
  document.querySelectorAll('[name=palette]').forEach((input) => (input.checked = input.value === look.palette));
  document.querySelector(`[name=samples][value="${look.samples}"]`).checked = true;
  // The density slider is logarithmic.
  byId('density').value = Math.log2(look.density);
  byId('density-value').value = `× ${look.density}`;
  byId('offset').value = look.offset;
  byId('offset-value').value = look.offset.toFixed(2);
  byId('colors').disabled = palettes.get(look.palette).colors.length === 0;
  byId('auto').checked = look.isAuto;
  byId('iterations').value = look.iterations;
  byId('iterations').disabled = look.isAuto;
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
byId('palettes').addEventListener('change', (event) => choose('palette', event.target.value));
byId('density').addEventListener('input', (event) => choose('density', Number((2 ** event.target.value).toPrecision(3))));
byId('offset').addEventListener('input', (event) => choose('offset', Number(event.target.value)));
byId('samples').addEventListener('change', (event) => choose('samples', Number(event.target.value)));
byId('auto').addEventListener('change', (event) => choose('isAuto', event.target.checked));
byId('iterations').addEventListener('change', (event) => {
  if (event.target.validity.valid && event.target.value) choose('iterations', Number(event.target.value));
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

const { copy, save, showCommand } = saving({
  view: () => view(layers.current(camera)),
  isShaded: (name) => palettes.get(name).is_shaded,
  tell,
});

let silences = 0;

function tell(text, span = 5000) {
  byId('told').textContent = text;
  clearTimeout(silences);
  if (span < Infinity) silences = setTimeout(() => byId('told').replaceChildren(), span);
}

// Frames

let last = performance.now();
/** The host whose tiles are marked. */
let shown = null;

function frame(now) {
  if (camera.isMoving) camera.advance(now - last);
  if (isDirty || camera.isMoving || pointed.host !== shown) {
    shown = pointed.host;
    isDirty = camera.isMoving;
    layers.draw(camera, pointed);
    fresh = [];
  } else if (fresh.length) {
    layers.drawMore(fresh.splice(0), camera, pointed);
  }
  const isBusy = String(isDrawing || isDirty);
  if (map.ariaBusy !== isBusy) map.ariaBusy = isBusy;
  drawStrip(now);
  last = now;
  requestAnimationFrame(frame);
}

function resize() {
  const ratio = Math.min(devicePixelRatio, MOST_RATIO);
  // Even numbers, so that the middle lies between pixels at every scale.
  const [columns, rows] = [innerWidth, innerHeight].map((length) => Math.max(2, 2 * Math.round((length * ratio) / 2)));
  [map.width, map.height, byId('strip').width, byId('strip').height] = [columns, rows, columns, 64];
  camera.resize(columns, rows);
  [byId('across').value, byId('down').value] = [columns, rows];
  moved();
}

addEventListener('resize', resize);
resize();
recall();
showPlaces();
listen(tell);
requestAnimationFrame(frame);
map.focus({ preventScroll: true });
