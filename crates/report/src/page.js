'use strict';
(() => {
  let data = JSON.parse(document.getElementById('data').textContent);
  const byId = id => document.getElementById(id);
  const [lanes, use, told] = ['lanes', 'use', 'told'].map(byId);
  // Colours that people tell apart who don't see all of them (Okabe and Ito).
  const colours = ['#0072b2', '#e69f00', '#009e73', '#cc79a7', '#56b4e9', '#d55e00', '#b8a800', '#777777'];
  // Ends of tasks, each with how it is drawn. What isn't COMPLETED can be told without colours too.
  const outcomes = [
    ['COMPLETED', 'job'],
    ['FAILED', 'var(--ink)'],
    ['failed and retried', 'url(#failed)'],
    ['RUNNING', 'color-mix(in srgb, var(--use) 25%, var(--paper))'],
    ['lost in a host failure', 'url(#lost)'],
    ['stopped', 'var(--paper)'],
    ['stopped (another attempt finished first)', 'var(--paper)'],
  ];
  // Sizes in pixels: names of hosts, space at the right, a lane, the lanes of a host that are summed.
  const left = 110, right = 8, summed = 30;
  const steps = [1, 2, 5, 10, 20, 50, 100, 200, 500]
    .concat([1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 21600, 43200, 86400].map(seconds => seconds * 1000));
  let row, isSummed, present;
  // The part of the time that is shown, the tasks in it, and the place of the chosen one among them.
  let from = 0, to = data.span, shown = [], current = -1;

  const make = (name, attributes, parent) => {
    const node = document.createElementNS('http://www.w3.org/2000/svg', name);
    for (const key in attributes) node.setAttribute(key, attributes[key]);
    if (parent) parent.append(node);
    return node;
  };
  const text = (words, x, y, parent, anchor) => {
    const node = make('text', { x, y, 'text-anchor': anchor || 'start' }, parent);
    node.textContent = words;
    return node;
  };
  const explain = (node, words) => { make('title', {}, node).textContent = words; };
  const span = ms => {
    if (ms < 1000) return Math.round(ms) ? Math.round(ms) + ' ms' : '0';
    if (ms < 59950) return +(ms / 1000).toFixed(1) + ' s';
    const isLong = ms >= 3599500, small = isLong ? 60000 : 1000, count = Math.round(ms / small);
    const [whole, rest] = [Math.floor(count / 60), count % 60];
    return `${whole} ${isLong ? 'h' : 'min'}` + (rest ? ` ${rest} ${isLong ? 'min' : 's'}` : '');
  };
  const width = () => Math.max(280, lanes.clientWidth - 4);
  const place = ms => left + (Math.min(to, Math.max(from, ms)) - from) / (to - from) * (width() - left - right);
  const isSeen = (start, end) => end >= from && start <= to;
  const shorten = name => name.length > 15 ? name.slice(0, 14) + '…' : name;
  const fill = (job, outcome) => outcomes[outcome][1] === 'job' ? colours[job % colours.length] : outcomes[outcome][1];
  const isWanted = (job, outcome) =>
    (byId('job').value === '' || +byId('job').value === job) &&
    (byId('outcome').value === '' || +byId('outcome').value === outcome);

  const setOptions = (id, options) => {
    const select = byId(id), known = [...select.options].map(option => option.value);
    for (const [value, textContent] of options.filter(([value]) => !known.includes(String(value)))) {
      select.append(Object.assign(document.createElement('option'), { value, textContent }));
    }
  };

  const addPatterns = svg => {
    const patterns = make('defs', {}, svg);
    for (const [id, angle] of [['failed', 45], ['lost', 0]]) {
      const pattern = make('pattern', { id, width: 4, height: 4, patternUnits: 'userSpaceOnUse', patternTransform: `rotate(${angle})` }, patterns);
      make('rect', { width: 4, height: 4, fill: 'var(--paper)' }, pattern);
      make('rect', { width: 2, height: 4, fill: 'var(--ink)' }, pattern);
    }
  };

  // Marks of hosts, as they are drawn around a point.
  const marks = {
    fault: (x, y, parent) => make('path', { d: `M${x - 4} ${y - 3}h8l-4 7z`, fill: 'var(--ink)' }, parent),
    help: (x, y, parent) => make('path', { d: `M${x - 4} ${y}l4 -4l4 4l-4 4z`, fill: 'var(--paper)', stroke: 'var(--ink)' }, parent),
  };
  const outage = { fill: 'var(--ink)', 'fill-opacity': 0.12, stroke: 'var(--ink)', 'stroke-dasharray': '2 2' };
  const outline = { stroke: 'var(--ink)', 'stroke-width': 0.75 };

  const addLegend = () => {
    const add = (words, draw) => {
      const item = document.createElement('li'), svg = make('svg', { width: 20, height: 12, 'aria-hidden': true }, item);
      draw(svg);
      item.append(words);
      byId('legend').append(item);
    };
    const box = attributes => svg => make('rect', { x: 1, y: 1, width: 18, height: 10, ...attributes }, svg);
    if (data.jobs.length > 1 && data.jobs.length <= colours.length) data.jobs.forEach((job, number) => add(job, box({ fill: colours[number] })));
    present.filter(number => number).forEach(number => add(outcomes[number][0], box({ fill: fill(0, number), ...outline })));
    if (data.faults.length) add('host failure', svg => marks.fault(10, 6, svg));
    if (data.helps.length) add('speculative execution', svg => marks.help(10, 6, svg));
    if (data.out.length) add('host disconnected or quarantined', box(outage));
    if (data.waits.some(wait => wait[1].length)) add('tasks waiting', box({ y: 4, height: 4, fill: 'var(--ink)' }));
  };

  const drawTimes = (svg, height, hasNames) => {
    const most = Math.max(2, Math.floor((width() - left) / 90));
    const step = steps.find(step => (to - from) / step <= most) || Math.ceil((to - from) / most / 86400000) * 86400000;
    for (let at = Math.ceil(from / step) * step; at <= to; at += step) {
      make('line', { x1: place(at), x2: place(at), y1: hasNames ? 14 : 0, y2: height, class: 'axis' }, svg);
      if (hasNames) text(span(at), place(at), 11, svg, place(at) > width() - 30 ? 'end' : 'middle');
    }
  };

  const drawUse = () => {
    const height = 90, slots = Math.max(1, data.hosts.reduce((sum, host) => sum + host[2], 0)), pieces = data.running.length;
    const svg = make('svg', { width: width(), height, role: 'img', 'aria-label': 'Number of running tasks over time' });
    drawTimes(svg, height, true);
    const y = value => height - 2 - (height - 20) * value / slots;
    const points = data.running.flatMap((value, piece) => {
      const [start, end] = [piece, piece + 1].map(at => at * data.span / pieces);
      return isSeen(start, end) ? [`${place(start)} ${y(value)}`, `${place(end)} ${y(value)}`] : [];
    });
    make('path', { d: `M${place(from)} ${y(0)}L${points.join('L')}L${place(to)} ${y(0)}Z`, fill: 'var(--use)', 'fill-opacity': 0.6 }, svg);
    data.waits.forEach(([start, why], number) => {
      const end = number + 1 < data.waits.length ? data.waits[number + 1][0] : data.span;
      if (!why.length || !isSeen(start, end)) return;
      const line = make('rect', { x: place(start), y: height - 6, width: Math.max(2, place(end) - place(start)), height: 4, fill: 'var(--ink)' }, svg);
      explain(line, `${why.join('; ')} (${span(end - start)})`);
    });
    text('running tasks', 0, 30, svg);
    text(`(${slots} slot${slots === 1 ? '' : 's'})`, 0, 44, svg);
    data.manager_changes.filter(([at]) => isSeen(at, at)).forEach(([at, label], index) => {
      make('line', { x1: place(at), x2: place(at), y1: 14, y2: height, stroke: 'var(--ink)', 'stroke-dasharray': '3 3' }, svg);
      // Labels alternate between two lines, because a detach can follow a resume at once.
      text(label, place(at) + 3, index % 2 ? 40 : 26, svg);
    });
    use.replaceChildren(svg);
  };

  const drawTask = (svg, top, number) => {
    const bar = data.bars[number], [host, lane, job, outcome, start, length] = bar;
    if (!top.has(host) || !isWanted(job, outcome) || !isSeen(start, start + length)) return;
    const x = place(start), node = make('rect', {
      class: 'task', x, y: top.get(host) + lane * row, width: Math.max(1, place(start + length) - x), height: row - 2,
      fill: fill(job, outcome), ...(outcome ? outline : {}),
    }, svg);
    const position = shown.push({ node, bar }) - 1;
    node.addEventListener('mouseenter', () => tell(position));
    node.addEventListener('click', () => announce(position));
  };

  const drawSums = (svg, top) => {
    const heights = new Map(), piece = data.span / data.running.length;
    for (const [host, number, job, outcome, share] of data.sums) {
      const start = number * piece, end = start + piece;
      if (!top.has(host) || !isWanted(job, outcome) || !isSeen(start, end)) continue;
      const key = host + ' ' + number, below = heights.get(key) || 0, size = summed * share / Math.max(1, data.hosts[host][2]);
      heights.set(key, below + size);
      make('rect', {
        x: place(start), y: top.get(host) + Math.max(0, summed - below - size), height: Math.min(summed, size),
        width: Math.max(0.5, place(end) - place(start)), fill: fill(job, outcome),
      }, svg);
    }
  };

  const drawLanes = () => {
    const wanted = byId('host').value.toLowerCase(), top = new Map();
    const heightOf = host => isSummed ? summed : Math.max(2, data.hosts[host][1]) * row;
    let height = 10;
    data.hosts.forEach(([name, lanes], host) => {
      if (!lanes || !name.toLowerCase().includes(wanted)) return;
      top.set(host, height);
      height += heightOf(host) + 10;
    });
    const svg = make('svg', { width: width(), height });
    addPatterns(svg);
    drawTimes(svg, height, false);
    top.forEach((y, host) => explain(text(shorten(data.hosts[host][0]), 4, y + 11, svg), data.hosts[host][0]));
    for (const [host, why, start, end] of data.out) {
      if (!top.has(host) || !isSeen(start, end)) continue;
      const size = { width: Math.max(2, place(end) - place(start)), height: heightOf(host) + 2 };
      explain(make('rect', { x: place(start), y: top.get(host) - 2, ...size, ...outage }, svg), `${data.hosts[host][0]} ${why} for ${span(end - start)}`);
    }
    [shown, current] = [[], -1];
    data.bars.forEach((_, number) => drawTask(svg, top, number));
    drawSums(svg, top);
    for (const [kind, all, words] of [['help', data.helps, 'speculative execution of a task that is slow on another host'], ['fault', data.faults, 'host failure']]) {
      all.filter(([host, at]) => top.has(host) && isSeen(at, at))
        .forEach(([host, at]) => explain(marks[kind](place(at), top.get(host) - 4, svg), words));
    }
    lanes.replaceChildren(svg);
  };

  const tell = number => {
    if (!shown[number]) return;
    if (shown[current]) shown[current].node.classList.remove('at');
    current = number;
    const { node, bar: [host, , job, outcome, start, length, label] } = shown[number];
    node.classList.add('at');
    const name = 'task ' + label;
    const wait = data.waits.filter(wait => wait[0] <= start + 1500).pop();
    const why = wait && wait[1].length ? '; waiting at the time: ' + wait[1].join('; ') : '';
    told.textContent = `${name} on ${data.hosts[host][0]}: ${outcomes[outcome][0]}, duration ${span(length)}, started at ${span(start)}${why}`;
  };

  // The live page listens for this event, and shows the task's details.
  const announce = number => shown[number] && document.dispatchEvent(new CustomEvent('task', { detail: shown[number].bar[6] }));

  const draw = () => { drawUse(); drawLanes(); };
  const zoom = factor => {
    const middle = shown[current] ? shown[current].bar[4] + shown[current].bar[5] / 2 : (from + to) / 2;
    const size = Math.min(data.span, Math.max(10, (to - from) * factor));
    from = Math.min(data.span - size, Math.max(0, middle - size / 2));
    to = from + size;
    draw();
  };
  const keys = {
    ArrowRight: () => tell(Math.min(shown.length - 1, current + 1)),
    ArrowLeft: () => tell(Math.max(0, current - 1)),
    Enter: () => announce(current),
    '+': () => zoom(0.5),
    '-': () => zoom(2),
  };
  byId('in').addEventListener('click', keys['+']);
  byId('out').addEventListener('click', keys['-']);
  for (const id of ['job', 'outcome', 'host']) byId(id).addEventListener('input', draw);
  lanes.addEventListener('keydown', event => {
    if (!keys[event.key]) return;
    event.preventDefault();
    keys[event.key]();
  });
  addEventListener('resize', draw);
  addEventListener('beforeprint', draw);
  const load = newData => {
    // Unless the user has zoomed in, the timeline grows with the batch.
    if (from === 0 && to === data.span) to = newData.span;
    data = newData;
    row = data.hosts.reduce((sum, host) => sum + host[1], 0) > 40 ? 9 : 14;
    isSummed = data.sums.length > 0;
    present = outcomes.map((_, number) => number)
      .filter(number => data.bars.some(bar => bar[3] === number) || data.sums.some(sum => sum[3] === number));
    setOptions('job', data.jobs.map((job, number) => [number, job]));
    setOptions('outcome', present.map(number => [number, outcomes[number][0]]));
    if (isSummed) told.textContent = 'Too many tasks to show individually. Bar height shows the number of running tasks. Press + or − to zoom.';
    byId('legend').replaceChildren();
    addLegend();
    draw();
  };
  document.addEventListener('timeline', event => load(event.detail));
  load(data);
})();
