// Filters the task table of a report file.
'use strict';
(() => {
  const text = /** @type {HTMLInputElement} */ (document.getElementById('task-text'));
  const state = /** @type {HTMLSelectElement} */ (document.getElementById('task-state'));
  /** The columns that the search covers: id, host, values and reason. */
  const searchedColumns = [0, 2, 6, 7];

  /**
   * @param {HTMLTableRowElement} row
   * @returns {boolean}
   */
  const matches = row =>
    (state.value === '' || row.className === state.value) &&
    searchedColumns.some(column => row.cells[column].textContent.toLowerCase().includes(text.value.toLowerCase()));

  for (const control of [text, state]) {
    control.addEventListener('input', () => {
      for (const row of document.querySelectorAll('#task-list tbody tr')) row.hidden = !matches(row);
    });
  }
})();
