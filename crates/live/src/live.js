// Keeps the live page current. The server renders all HTML, and says how long to wait before asking again.
'use strict';

/**
 * The server's response to a poll.
 * @typedef {object} Update
 * @property {Record<string, string>} fragments The new HTML of elements, by id.
 * @property {number} wait_ms
 * @property {string} [state] The state of the batch.
 * @property {object} [timeline] The data that page.js draws.
 * @property {?string} [image] The URL of the image, or null before its first tile. Only a render has one.
 */

(() => {
  /** The page waits this many times as long as an update took to show, so that it leaves the CPU to the batch. */
  const WAIT_FACTOR = 400;
  const MAX_WAIT_MS = 20000;
  const RETRY_WAIT_MS = 3000;
  /** Delay between a keystroke and the search. */
  const TYPING_WAIT_MS = 150;

  /** @type {(id: string) => any} */
  const byId = id => document.getElementById(id);
  /** The HTML that each element was last given. @type {Map<string, string>} */
  const shownHtml = new Map();
  let state = '';
  let hasImage = false;
  let offset = 0;
  let selectedTask = '';

  /**
   * Replaces an element's content if it has changed, and keeps the scroll positions inside it.
   * @param {string} id
   * @param {string} html
   */
  const showFragment = (id, html) => {
    if (shownHtml.get(id) === html) return;
    shownHtml.set(id, html);
    const scrollers = () => [...byId(id).querySelectorAll('.scroll, pre')];
    const positions = scrollers().map(element => [element.scrollLeft, element.scrollTop]);
    byId(id).innerHTML = html;
    scrollers().forEach((element, index) => {
      // New output is shown from its end.
      const initialTop = element.matches('.stdout, .stderr') ? element.scrollHeight : 0;
      element.scrollTo(...(positions[index] ?? [0, initialTop]));
    });
  };

  /** @param {Update} update */
  const show = update => {
    for (const [id, html] of Object.entries(update.fragments)) showFragment(id, html);
    if (update.timeline) document.dispatchEvent(new CustomEvent('timeline', { detail: update.timeline }));
    if (update.image !== undefined) {
      hasImage = true;
      byId('image').hidden = !update.image;
    }
    if (update.image && byId('image').getAttribute('src') !== update.image) byId('image').src = update.image;
    if (update.state && update.state !== state) {
      state = update.state;
      [analysis, image, tasks, details].forEach(poller => poller.restart(0));
    }
  };

  /** Requests one URL repeatedly. */
  class Poller {
    /**
     * @param {() => ?string} url Returns null if there is nothing to request.
     * @param {() => boolean} shouldRepeat
     */
    constructor(url, shouldRepeat) {
      this.url = url;
      this.shouldRepeat = shouldRepeat;
      this.timer = 0;
      /** Counts the restarts, so that the response to an outdated request can be ignored. */
      this.generation = 0;
    }

    /** @param {number} waitMs */
    restart(waitMs) {
      clearTimeout(this.timer);
      const generation = ++this.generation;
      // A hidden page gets no animation frames, and so makes no requests.
      this.timer = setTimeout(() => requestAnimationFrame(() => this.poll(generation)), waitMs);
    }

    /** @param {number} generation */
    async poll(generation) {
      const url = this.url();
      if (!url || generation !== this.generation) return;
      /** @type {?Update} */
      const update = await fetch(url).then(response => response.json()).catch(() => null);
      if (generation !== this.generation) return;
      if (!update) {
        showFragment('problem', 'This page is out of date: <code>titan report --serve</code> does not respond.');
        this.restart(RETRY_WAIT_MS);
        return;
      }
      const startedMs = performance.now();
      show(update);
      // Lay the page out now, so that the time includes it.
      document.body.getBoundingClientRect();
      const waitMs = Math.max(update.wait_ms, Math.min(MAX_WAIT_MS, (performance.now() - startedMs) * WAIT_FACTOR));
      // Showing the first status starts the other pollers, which says nothing about the cost of the next one.
      if (generation === this.generation && this.shouldRepeat()) this.restart(update.state ? update.wait_ms : waitMs);
    }
  }

  const isRunning = () => state === 'RUNNING';
  const taskQuery = () => {
    const [text, taskState, order] = ['task-text', 'task-state', 'task-order'].map(id => byId(id).value);
    return new URLSearchParams({ text, state: taskState, order, offset });
  };
  const detailsUrl = () => (byId('task').open ? `task?${new URLSearchParams({ id: selectedTask })}` : null);
  const analysis = new Poller(() => 'analysis', isRunning);
  const image = new Poller(() => 'preview', () => isRunning() && hasImage);
  const tasks = new Poller(() => `tasks?${taskQuery()}`, isRunning);
  const details = new Poller(detailsUrl, isRunning);

  /** @param {string} id */
  const openTask = id => {
    selectedTask = id;
    showFragment('task-details', '');
    byId('task').showModal();
    details.restart(0);
  };

  for (const id of ['task-text', 'task-state', 'task-order']) {
    byId(id).addEventListener('input', () => {
      offset = 0;
      tasks.restart(TYPING_WAIT_MS);
    });
  }
  byId('task-list').addEventListener('click', event => {
    const row = event.target.closest('tbody tr');
    if (row) openTask(row.cells[0].textContent);
    if (event.target.dataset.offset) {
      offset = Number(event.target.dataset.offset);
      byId('task-list').querySelector('.scroll').scrollTop = 0;
      tasks.restart(0);
    }
  });
  document.addEventListener('task', event => openTask(event.detail));
  byId('close').addEventListener('click', () => byId('task').close());
  // A batch that has stopped may be resumed.
  new Poller(() => 'status', () => true).restart(0);
})();
