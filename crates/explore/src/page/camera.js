// The position of the screen in the complex plane. The target is exact, and the animation toward it is in pixels.

import { Decimal } from './number.js';

/** Significant digits of a width. */
const WIDTH_DIGITS = 6;
/** Digits of the center below the first digit of the width: a ten-thousandth of a pixel. */
const CENTER_DIGITS = 8;
/** Time in which an animation covers two thirds of its remaining distance. */
const EASING_TIME_MS = 35;
/** Limits of a view's width. */
const MAX_WIDTH = Decimal.of(12);
const MIN_WIDTH = Decimal.parse('1e-4990');

export class Camera {
  constructor(re, im, width) {
    [this.re, this.im, this.width] = [re, im, width];
    // The animation's state: the offset of the screen from the target in pixels, and the ratio of their widths.
    [this.x, this.y, this.relativeWidth] = [0, 0, 1];
  }

  /** True if a view may be this wide. */
  static allows(width) {
    return width.digits > 0n && width.over(MAX_WIDTH) <= 1 && width.over(MIN_WIDTH) >= 1;
  }

  /** Sets the size of the screen, in pixels. Each pixel keeps its size in the plane. */
  resize(columns, rows) {
    if (this.columns) this.width = this.width.times(Decimal.of(columns / this.columns)).withDigits(WIDTH_DIGITS);
    [this.columns, this.rows] = [columns, rows];
  }

  /** Converts pixels to a distance in the plane. */
  distance(pixels) {
    return this.width.times(Decimal.of(pixels / this.columns)).rounded(this.width.size - CENTER_DIGITS);
  }

  /** Converts a distance in the plane to pixels. */
  pixels(distance) {
    return distance.digits === 0n ? 0 : distance.over(this.width) * this.columns;
  }

  /** Pans right and down by a number of pixels. */
  move(right, down, isEased = true) {
    this.re = this.re.plus(this.distance(right));
    this.im = this.im.minus(this.distance(down));
    if (isEased) [this.x, this.y] = [this.x - right, this.y - down];
  }

  /** Multiplies the width by `times`. The point at (x, y), relative to the center, stays fixed. */
  zoom(times, x, y) {
    const width = this.width.times(Decimal.of(times)).withDigits(WIDTH_DIGITS);
    if (!Camera.allows(width)) return;
    const factor = width.over(this.width);
    const right = this.x + this.relativeWidth * x - factor * x;
    const down = this.y + this.relativeWidth * y - factor * y;
    this.move(right, down);
    this.width = width;
    [this.x, this.y, this.relativeWidth] = [this.x / factor, this.y / factor, this.relativeWidth / factor];
  }

  /** Moves to another location, with an animation only if it is near. */
  go(re, im, width) {
    const before = { re: this.re, im: this.im, width: this.width };
    [this.re, this.im, this.width] = [re, im, width.withDigits(WIDTH_DIGITS)];
    const factor = this.width.over(before.width);
    this.x = this.x / factor + this.pixels(before.re.minus(re));
    this.y = this.y / factor - this.pixels(before.im.minus(im));
    this.relativeWidth /= factor;
    const hasSimilarScale = this.relativeWidth > 1e-3 && this.relativeWidth < 1e3;
    const isNear = Math.hypot(this.x, this.y) < 1e4 * Math.max(1, this.relativeWidth);
    if (!hasSimilarScale || !isNear) this.finishAnimation();
  }

  finishAnimation() {
    [this.x, this.y, this.relativeWidth] = [0, 0, 1];
  }

  get isMoving() {
    return this.x !== 0 || this.y !== 0 || this.relativeWidth !== 1;
  }

  /** Advances the animation. */
  advance(elapsedMs) {
    const remaining = Math.exp(-elapsedMs / EASING_TIME_MS);
    const relativeWidth = this.relativeWidth ** remaining;
    // While the scale changes, one point of the screen stays where it is.
    const isZooming = Math.abs(Math.log(this.relativeWidth)) > 1e-3;
    const remainingOffset = isZooming ? (1 - relativeWidth) / (1 - this.relativeWidth) : remaining;
    [this.x, this.y, this.relativeWidth] = [this.x * remainingOffset, this.y * remainingOffset, relativeWidth];
    const offsetPixels = Math.hypot(this.x, this.y);
    const widthErrorPixels = Math.abs(Math.log(relativeWidth)) * this.columns;
    if (offsetPixels < 1 && widthErrorPixels < 1) this.finishAnimation();
  }
}
