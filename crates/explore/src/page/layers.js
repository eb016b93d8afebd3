// What was drawn so far: a layer for each scale, with tiles that replace each other as finer ones come.

/** Pixels of a sheet, across and down, as titan has them. */
const SIDE = 16384;
/** Pixels of a sheet for each pixel of its first glance. */
const GLANCE = 16;
/** Layers that are kept: the last ones show something while the next is drawn. */
const MOST = 6;
/** Largest pixels that still look better than a glance. */
const COARSEST = 8;

class Layer {
  constructor(camera) {
    const { re, im, width, columns } = camera;
    Object.assign(this, { re, im, width, columns, fromCount: null, rough: new Map(), sharp: new Map() });
    this.glance = new OffscreenCanvas(SIDE / GLANCE, SIDE / GLANCE);
  }

  /** The first pixel of the screen on this sheet, if all of the screen is there at the same scale. */
  corner(camera) {
    if (this.columns !== camera.columns || this.width.over(camera.width) !== 1) return null;
    const corner = [
      SIDE / 2 - camera.columns / 2 + Math.round(camera.pixels(camera.re.minus(this.re))),
      SIDE / 2 - camera.rows / 2 - Math.round(camera.pixels(camera.im.minus(this.im))),
    ];
    const isInside = corner[0] >= 0 && corner[1] >= 0 && corner[0] + camera.columns <= SIDE && corner[1] + camera.rows <= SIDE;
    return isInside ? corner : null;
  }

  /** Adds a tile that spans so many pixels, and has `side` of its own. Returns it if nothing is to be drawn above it. */
  add({ tile: [column, row], across, side, host }, pixels) {
    const image = new ImageData(new Uint8ClampedArray(pixels.buffer), side);
    if (across === side * GLANCE) {
      this.glance.getContext('2d').putImageData(image, column * side, row * side);
      return null;
    }
    const canvas = new OffscreenCanvas(side, side);
    canvas.getContext('2d').putImageData(image, 0, 0);
    const tile = { column, row, across, canvas, host };
    const isSharp = across === side;
    (isSharp ? this.sharp : this.rough).set(`${column} ${row}`, tile);
    return isSharp ? tile : null;
  }

  /** All tiles, the coarse ones first. */
  *tiles() {
    yield* this.rough.values();
    yield* this.sharp.values();
  }
}

export class Layers {
  constructor(canvas) {
    this.context = canvas.getContext('2d', { alpha: false });
    this.all = [];
  }

  /** The layer for what the camera looks at. */
  current(camera) {
    const known = this.all.findIndex((layer) => layer.corner(camera));
    const layer = known < 0 ? new Layer(camera) : this.all.splice(known, 1)[0];
    // Those that a hand has only passed show nothing yet.
    this.all = [...this.all.filter((other) => other.sharp.size + other.rough.size).slice(1 - MOST), layer];
    return layer;
  }

  /** Draws all layers, the newest on top. The tiles of a host get its colour, if one is pointed at. */
  draw(camera, { host, colour }) {
    const { context } = this;
    context.fillStyle = '#05060a';
    context.fillRect(0, 0, camera.columns, camera.rows);
    const newest = this.all.at(-1);
    if (!newest) return;
    const lowest = this.all.findLastIndex((layer) => this.covers(layer, camera));
    if (lowest < 0) this.drawGlance(newest, camera);
    for (const layer of this.all.slice(Math.max(0, lowest))) {
      this.place(layer, camera, (at, scale) => {
        const mark = layer === newest && host;
        if (layer === newest || scale < COARSEST) this.drawTiles(layer.tiles(), at, scale, camera, mark, colour);
      });
    }
  }

  /** Draws tiles that have come since the last drawing, if nothing has moved. */
  drawMore(tiles, camera, { host, colour }) {
    this.place(this.all.at(-1), camera, (at, scale) => this.drawTiles(tiles, at, scale, camera, host, colour));
  }

  /** True if sharp tiles of a layer fill the screen, so that nothing below them shows. */
  covers(layer, camera) {
    const [tile] = layer.sharp.values();
    let isCovered = false;
    this.place(layer, camera, (at, scale) => {
      const side = tile?.across * scale;
      const [first, last] = [0, 1].map((end) => at.map((from, axis) => {
        const length = end * (axis ? camera.rows : camera.columns);
        return end ? Math.ceil((length - from) / side) : Math.floor(-from / side);
      }));
      const isFull = (row) => {
        for (let column = first[0]; column < last[0]; column++) if (!layer.sharp.has(`${column} ${row}`)) return false;
        return true;
      };
      isCovered = Boolean(tile) && scale < COARSEST;
      for (let row = first[1]; isCovered && row < last[1]; row++) isCovered = isFull(row);
    });
    return isCovered;
  }

  drawGlance(layer, camera) {
    const { context } = this;
    this.place(layer, camera, (at, scale) => {
      const from = [0, 1].map((axis) => Math.max(0, Math.floor(-at[axis] / scale / GLANCE)));
      const size = [camera.columns, camera.rows].map((pixels) => Math.ceil(pixels / scale / GLANCE) + 2);
      const to = from.map((first, axis) => at[axis] + first * GLANCE * scale);
      context.drawImage(layer.glance, ...from, ...size, ...to, ...size.map((pixels) => pixels * GLANCE * scale));
    });
  }

  /** Finds the corner of a sheet on the screen, and the size of its pixels there. */
  place(layer, camera, draw) {
    const scale = ((layer.width.over(camera.width) * camera.columns) / layer.columns) / camera.wider;
    if (!(scale > 1e-3 && scale < 1e4)) return;
    const middle = [
      (camera.pixels(layer.re.minus(camera.re)) - camera.x) / camera.wider + camera.columns / 2,
      (-camera.pixels(layer.im.minus(camera.im)) - camera.y) / camera.wider + camera.rows / 2,
    ];
    draw(middle.map((at) => (camera.isMoving ? at : Math.round(at)) - (SIDE / 2) * scale), scale);
  }

  drawTiles(tiles, [left, top], scale, camera, host, colour) {
    for (const tile of tiles) {
      const edges = [tile.column, tile.column + 1, tile.row, tile.row + 1];
      // Whole pixels, so that no seams show.
      const [x, right, y, bottom] = edges.map((edge, at) => Math.round((at < 2 ? left : top) + edge * tile.across * scale));
      if (right < 0 || bottom < 0 || x > camera.columns || y > camera.rows) continue;
      this.context.drawImage(tile.canvas, x, y, right - x, bottom - y);
      if (host && tile.host === host) {
        this.context.fillStyle = colour;
        this.context.fillRect(x + 1, y + 1, right - x - 2, bottom - y - 2);
      }
    }
  }
}
