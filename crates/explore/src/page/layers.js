// The tiles received so far, in one layer for each scale. Finer tiles cover coarser ones as they arrive.

/** Width and height of a layer in pixels. The server uses the same value. */
const LAYER_SIDE = 16384;
/** Layer pixels per pixel of the layer's preview. */
const PREVIEW_SCALE = 16;
/** Number of layers to keep. Older layers fill the screen while the newest is rendered. */
const MAX_LAYERS = 6;
/** Magnification up to which an older layer looks better than a preview. */
const MAX_USEFUL_SCALE = 8;

class Layer {
  constructor(camera) {
    const { re, im, width, columns } = camera;
    Object.assign(this, { re, im, width, columns, fromCount: null, coarse: new Map(), sharp: new Map() });
    this.preview = new OffscreenCanvas(LAYER_SIDE / PREVIEW_SCALE, LAYER_SIDE / PREVIEW_SCALE);
  }

  /** Returns the screen's top left pixel in this layer, or null unless the layer contains the screen at its scale. */
  corner(camera) {
    if (this.columns !== camera.columns || this.width.over(camera.width) !== 1) return null;
    const corner = [
      LAYER_SIDE / 2 - camera.columns / 2 + Math.round(camera.pixels(camera.re.minus(this.re))),
      LAYER_SIDE / 2 - camera.rows / 2 - Math.round(camera.pixels(camera.im.minus(this.im))),
    ];
    const fitsHorizontally = corner[0] >= 0 && corner[0] + camera.columns <= LAYER_SIDE;
    const fitsVertically = corner[1] >= 0 && corner[1] + camera.rows <= LAYER_SIDE;
    return fitsHorizontally && fitsVertically ? corner : null;
  }

  /** Adds a tile of `side` samples that spans `across` pixels. Returns it if no finer tile will cover it. */
  add({ tile: [column, row], across, side, host }, pixels) {
    const image = new ImageData(new Uint8ClampedArray(pixels.buffer), side);
    if (across === side * PREVIEW_SCALE) {
      this.preview.getContext('2d').putImageData(image, column * side, row * side);
      return null;
    }
    const canvas = new OffscreenCanvas(side, side);
    canvas.getContext('2d').putImageData(image, 0, 0);
    const tile = { column, row, across, canvas, host };
    const isSharp = across === side;
    (isSharp ? this.sharp : this.coarse).set(`${column} ${row}`, tile);
    return isSharp ? tile : null;
  }

  /** All tiles, the coarse ones first. */
  *tiles() {
    yield* this.coarse.values();
    yield* this.sharp.values();
  }
}

export class Layers {
  constructor(canvas) {
    this.context = canvas.getContext('2d', { alpha: false });
    this.all = [];
  }

  /** Returns the layer of the current view, and moves it to the top. */
  current(camera) {
    const known = this.all.findIndex((layer) => layer.corner(camera));
    const layer = known < 0 ? new Layer(camera) : this.all.splice(known, 1)[0];
    // Discard the layers that the user left before any tile arrived.
    this.all = [...this.all.filter((other) => other.sharp.size + other.coarse.size).slice(1 - MAX_LAYERS), layer];
    return layer;
  }

  /** Draws all layers, the newest on top. The tiles of a host are tinted if the user points at it. */
  draw(camera, { host, color }) {
    const { context } = this;
    context.fillStyle = '#05060a';
    context.fillRect(0, 0, camera.columns, camera.rows);
    const newest = this.all.at(-1);
    if (!newest) return;
    const lowest = this.all.findLastIndex((layer) => this.covers(layer, camera));
    if (lowest < 0) this.drawPreview(newest, camera);
    for (const layer of this.all.slice(Math.max(0, lowest))) {
      this.place(layer, camera, (at, scale) => {
        const highlightedHost = layer === newest && host;
        if (layer === newest || scale < MAX_USEFUL_SCALE) this.drawTiles(layer.tiles(), at, scale, camera, highlightedHost, color);
      });
    }
  }

  /** Draws tiles that have arrived since the last frame, if nothing has moved. */
  drawMore(tiles, camera, { host, color }) {
    this.place(this.all.at(-1), camera, (at, scale) => this.drawTiles(tiles, at, scale, camera, host, color));
  }

  /** True if sharp tiles of a layer fill the screen, so that nothing below them shows. */
  covers(layer, camera) {
    const [tile] = layer.sharp.values();
    let isCovered = false;
    this.place(layer, camera, (at, scale) => {
      const side = tile?.across * scale;
      const screenSize = [camera.columns, camera.rows];
      const first = at.map((from) => Math.floor(-from / side));
      const last = at.map((from, axis) => Math.ceil((screenSize[axis] - from) / side));
      const isFull = (row) => {
        for (let column = first[0]; column < last[0]; column++) if (!layer.sharp.has(`${column} ${row}`)) return false;
        return true;
      };
      isCovered = Boolean(tile) && scale < MAX_USEFUL_SCALE;
      for (let row = first[1]; isCovered && row < last[1]; row++) isCovered = isFull(row);
    });
    return isCovered;
  }

  drawPreview(layer, camera) {
    const { context } = this;
    this.place(layer, camera, (at, scale) => {
      const from = [0, 1].map((axis) => Math.max(0, Math.floor(-at[axis] / scale / PREVIEW_SCALE)));
      const size = [camera.columns, camera.rows].map((pixels) => Math.ceil(pixels / scale / PREVIEW_SCALE) + 2);
      const to = from.map((first, axis) => at[axis] + first * PREVIEW_SCALE * scale);
      context.drawImage(layer.preview, ...from, ...size, ...to, ...size.map((pixels) => pixels * PREVIEW_SCALE * scale));
    });
  }

  /** Calls `draw` with the position of a layer's corner on the screen and the layer's magnification. */
  place(layer, camera, draw) {
    const scale = ((layer.width.over(camera.width) * camera.columns) / layer.columns) / camera.relativeWidth;
    if (!(scale > 1e-3 && scale < 1e4)) return;
    const middle = [
      (camera.pixels(layer.re.minus(camera.re)) - camera.x) / camera.relativeWidth + camera.columns / 2,
      (-camera.pixels(layer.im.minus(camera.im)) - camera.y) / camera.relativeWidth + camera.rows / 2,
    ];
    draw(middle.map((at) => (camera.isMoving ? at : Math.round(at)) - (LAYER_SIDE / 2) * scale), scale);
  }

  drawTiles(tiles, [left, top], scale, camera, host, color) {
    for (const tile of tiles) {
      const edges = [tile.column, tile.column + 1, tile.row, tile.row + 1];
      // Whole pixels, so that no seams show.
      const [x, right, y, bottom] = edges.map((edge, at) => Math.round((at < 2 ? left : top) + edge * tile.across * scale));
      if (right < 0 || bottom < 0 || x > camera.columns || y > camera.rows) continue;
      this.context.drawImage(tile.canvas, x, y, right - x, bottom - y);
      if (host && tile.host === host) {
        this.context.fillStyle = color;
        this.context.fillRect(x + 1, y + 1, right - x - 2, bottom - y - 2);
      }
    }
  }
}
