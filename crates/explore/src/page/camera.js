// Where the screen is in the plane. The place is exact; the way there is a matter of pixels.

import { Decimal } from './number.js';

/** Digits of a width. */
const WIDTH_DIGITS = 6;
/** Digits of the centre below the width: a ten-thousandth of a pixel. */
const CENTER_DIGITS = 8;
/** Time in which two thirds of a movement are made, in ms. */
const EASE = 35;
/** The widest and the narrowest picture. */
const WIDEST = Decimal.of(12);
const NARROWEST = Decimal.parse('1e-4990');

export class Camera {
  constructor(re, im, width) {
    [this.re, this.im, this.width] = [re, im, width];
    // The screen is still so many pixels away from there, and so many times as wide.
    [this.x, this.y, this.wider] = [0, 0, 1];
  }

  /** True if a view may be this wide. */
  static allows(width) {
    return width.digits > 0n && width.over(WIDEST) <= 1 && width.over(NARROWEST) >= 1;
  }

  /** Sets the size of the screen, in pixels. Each pixel keeps its size in the plane. */
  resize(columns, rows) {
    if (this.columns) this.width = this.width.times(Decimal.of(columns / this.columns)).withDigits(WIDTH_DIGITS);
    [this.columns, this.rows] = [columns, rows];
  }

  /** So many pixels as a distance in the plane. */
  distance(pixels) {
    return this.width.times(Decimal.of(pixels / this.columns)).rounded(this.width.size - CENTER_DIGITS);
  }

  /** A distance in the plane in pixels. */
  pixels(distance) {
    return distance.digits === 0n ? 0 : distance.over(this.width) * this.columns;
  }

  /** Goes so many whole pixels to the right and down. */
  move(right, down, isEased = true) {
    this.re = this.re.plus(this.distance(right));
    this.im = this.im.minus(this.distance(down));
    if (isEased) [this.x, this.y] = [this.x - right, this.y - down];
  }

  /** Makes the screen so many times as wide. What is at (x, y), seen from the middle, stays there. */
  zoom(times, x, y) {
    const width = this.width.times(Decimal.of(times)).withDigits(WIDTH_DIGITS);
    if (!Camera.allows(width)) return;
    const factor = width.over(this.width);
    const [right, down] = [this.x + this.wider * x - factor * x, this.y + this.wider * y - factor * y];
    this.move(right, down);
    this.width = width;
    [this.x, this.y, this.wider] = [this.x / factor, this.y / factor, this.wider / factor];
  }

  /** Goes to another place: the whole way if it is near, or at once. */
  go(re, im, width) {
    const before = { re: this.re, im: this.im, width: this.width };
    [this.re, this.im, this.width] = [re, im, width.withDigits(WIDTH_DIGITS)];
    const factor = this.width.over(before.width);
    this.x = this.x / factor + this.pixels(before.re.minus(re));
    this.y = this.y / factor - this.pixels(before.im.minus(im));
    this.wider /= factor;
    const isNear = this.wider > 1e-3 && this.wider < 1e3 && Math.hypot(this.x, this.y) < 1e4 * Math.max(1, this.wider);
    if (!isNear) this.arrive();
  }

  arrive() {
    [this.x, this.y, this.wider] = [0, 0, 1];
  }

  get isMoving() {
    return this.x !== 0 || this.y !== 0 || this.wider !== 1;
  }

  /** Goes on for so many ms. */
  advance(span) {
    const rest = Math.exp(-span / EASE);
    const wider = this.wider ** rest;
    // While the scale changes, one point of the screen stays where it is.
    const left = Math.abs(Math.log(this.wider)) > 1e-3 ? (1 - wider) / (1 - this.wider) : rest;
    [this.x, this.y, this.wider] = [this.x * left, this.y * left, wider];
    if (Math.hypot(this.x, this.y) < 1 && Math.abs(Math.log(wider)) * this.columns < 1) this.arrive();
  }
}
