// Keeps the live page current. The server renders all HTML, and says how long to wait before asking again.
'use strict';

/**
 * @typedef {object} Status
 * @property {number} version Changes whenever the content may have.
 * @property {string} state The state of the batch.
 * @property {?string} problem Why the server cannot read the batch.
 */

/**
 * The parts of the page at one moment. It has only the tasks if the page already shows that moment.
 * @typedef {object} Content
 * @property {number} version
 * @property {string} state
 * @property {Record<string, string>} fragments The new HTML of elements, by id.
 * @property {number} wait_ms
 * @property {object} [timeline] The data that page.js draws.
 * @property {?string} [image] The URL of the image, or null before its first tile. Only a render has one.
 */

(() => {
  /** The page waits this many times as long as an update took to show, so that it leaves the CPU to the batch. */
  const WAIT_FACTOR = 100;
  const MAX_WAIT_MS = 20000;
  const POLL_INTERVAL_MS = 3000;
  /** Delay between a keystroke and the search. */
  const TYPING_WAIT_MS = 150;

  /** @type {(id: string) => any} */
  const byId = id => document.getElementById(id);
  /** The HTML that each element was last given. @type {Map<string, string>} */
  const shownHtml = new Map();
  const UNKNOWN_MOMENT = { version: -1, state: '' };
  let shownMoment = UNKNOWN_MOMENT;
  /** Whether the wait after the last update is over. */
  let isUpdateDue = true;
  let waitTimer = 0;
  let typingTimer = 0;
  /** Counts the updates, so that one can be dropped if another has started since. */
  let updateCount = 0;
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

  /** Resolves to null if the server does not respond. @type {(url: string) => Promise<any>} */
  const fetchJson = url => fetch(url).then(response => response.json()).catch(() => null);

  /**
   * Loads an image off the page, so that it can appear together with the text. Resolves to null if there is no new one.
   * @param {?string} [url]
   * @returns {Promise<?HTMLImageElement>}
   */
  const loadImage = url => new Promise(resolve => {
    const { id, alt } = byId('image');
    if (!url || url === byId('image').getAttribute('src')) {
      resolve(null);
      return;
    }
    const image = Object.assign(new Image(), { id, alt, src: url });
    image.addEventListener('load', () => resolve(image));
    image.addEventListener('error', () => resolve(null));
  });

  /**
   * @param {Content} content
   * @param {?HTMLImageElement} image
   */
  const show = (content, image) => {
    const startedMs = performance.now();
    for (const [id, html] of Object.entries(content.fragments)) showFragment(id, html);
    if (content.timeline) document.dispatchEvent(new CustomEvent('timeline', { detail: content.timeline }));
    if (image) byId('image').replaceWith(image);
    if (content.image !== undefined) byId('image').hidden = !content.image;
    shownMoment = { version: content.version, state: content.state };
    // Lay the page out now, so that the time includes it.
    document.body.getBoundingClientRect();
    const waitMs = Math.max(content.wait_ms, Math.min(MAX_WAIT_MS, (performance.now() - startedMs) * WAIT_FACTOR));
    isUpdateDue = false;
    clearTimeout(waitTimer);
    waitTimer = setTimeout(() => { isUpdateDue = true; }, waitMs);
  };

  const update = async () => {
    const updateNumber = ++updateCount;
    const [text, state, order] = ['task-text', 'task-state', 'task-order'].map(id => byId(id).value);
    const task = byId('task').open ? selectedTask : '';
    const query = new URLSearchParams({ version: shownMoment.version, text, state, order, offset, task });
    /** @type {?Content} */
    const content = await fetchJson(`content?${query}`);
    const image = await loadImage(content?.image);
    if (updateNumber !== updateCount) return;
    if (content) show(content, image);
    // This makes the next poll try again.
    else shownMoment = UNKNOWN_MOMENT;
  };

  /** Polls for as long as the page is open, because a batch that has stopped may be resumed. */
  const poll = async () => {
    /** @type {?Status} */
    const status = await fetchJson('status');
    const problem = status ? status.problem : "'titan report --serve' does not respond.";
    const notice = problem ? `This page is out of date: ${problem}` : '';
    if (byId('problem').textContent !== notice) byId('problem').textContent = notice;
    const hasChanged = status && status.version !== shownMoment.version;
    if (hasChanged && (isUpdateDue || status.state !== shownMoment.state)) await update();
    // A hidden page gets no animation frames, and so makes no requests.
    setTimeout(() => requestAnimationFrame(poll), POLL_INTERVAL_MS);
  };

  /** @param {string} id */
  const openTask = id => {
    selectedTask = id;
    showFragment('task-details', '');
    byId('task').showModal();
    update();
  };

  for (const id of ['task-text', 'task-state', 'task-order']) {
    byId(id).addEventListener('input', () => {
      offset = 0;
      clearTimeout(typingTimer);
      typingTimer = setTimeout(update, TYPING_WAIT_MS);
    });
  }
  byId('task-list').addEventListener('click', event => {
    const row = event.target.closest('tbody tr');
    if (row) openTask(row.cells[0].textContent);
    if (event.target.dataset.offset) {
      offset = Number(event.target.dataset.offset);
      byId('task-list').querySelector('.scroll').scrollTop = 0;
      update();
    }
  });
  document.addEventListener('task', event => openTask(event.detail));
  byId('close').addEventListener('click', () => byId('task').close());
  poll();
})();
