// The Save panel: shows the command for an image or a video, and has Titan run it.

/** The palette of a video whose view has a shaded one. */
const VIDEO_PALETTE = 'ultra';

const byId = (id) => document.getElementById(id);

/**
 * Connects the panel to the page.
 * @param {{view: () => object, isShaded: (palette: string) => boolean, tell: (text: string, ms?: number) => void}} page
 */
export function saving({ view, isShaded, tell }) {
  /** The request for the file that the panel describes. */
  function wanted() {
    const size = ['across', 'down'].map((id) => Number(byId(id).value) || 2);
    if (document.querySelector('[name=kind]:checked').value !== 'film') return { view: view(), size, seconds: null };
    const palette = isShaded(view().palette) ? VIDEO_PALETTE : view().palette;
    const even = size.map((pixels) => pixels + (pixels % 2));
    return { view: { ...view(), palette }, size: even, seconds: Number(byId('seconds').value) || 20 };
  }

  async function showCommand() {
    const file = wanted();
    document.querySelector('.film').hidden = file.seconds === null;
    byId('shaded').hidden = file.view.palette === view().palette;
    const answer = await fetch('command', { method: 'POST', body: JSON.stringify(file) });
    byId('command').textContent = await answer.text();
  }

  /** @param {string} text */
  async function copy(text) {
    try {
      await navigator.clipboard.writeText(text);
      tell('Command copied to the clipboard.');
    } catch {
      tell(text);
    }
  }

  async function save() {
    const file = wanted();
    byId('save').disabled = true;
    tell(file.seconds ? 'Rendering the video…' : 'Rendering the image…', Infinity);
    try {
      const answer = await fetch('save', { method: 'POST', body: JSON.stringify(file) });
      if (!answer.ok) throw new Error(await answer.text());
      const link = document.createElement('a');
      link.href = URL.createObjectURL(await answer.blob());
      link.download = file.seconds ? 'zoom.mp4' : 'mandelbrot.png';
      link.click();
      setTimeout(() => URL.revokeObjectURL(link.href), 60000);
      tell(`Saved as ${link.download}`);
    } catch (error) {
      tell(error.message);
    }
    byId('save').disabled = false;
  }

  byId('keep').addEventListener('change', showCommand);
  byId('save').addEventListener('click', save);
  byId('copy').addEventListener('click', () => copy(byId('command').textContent));
  return { copy, save, showCommand };
}
