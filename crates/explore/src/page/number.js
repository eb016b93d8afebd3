// Decimal numbers with as many digits as they need: digits · 10^exponent, and exactly that.

const power = (exponent) => 10n ** BigInt(exponent);

export class Decimal {
  constructor(digits, exponent) {
    this.digits = digits;
    this.exponent = exponent;
  }

  /** Reads `-0.75`, `1e-500` and the like. Returns null for anything else. */
  static parse(text) {
    const found = /^([+-]?)(\d*)\.?(\d*)(?:e([+-]?\d{1,6}))?$/i.exec(text.trim());
    if (!found || found[2] + found[3] === '') return null;
    const digits = BigInt(found[2] + found[3]);
    return new Decimal(found[1] === '-' ? -digits : digits, Number(found[4] ?? 0) - found[3].length);
  }

  static of(number) {
    return Decimal.parse(String(number));
  }

  /** The digits when the last one stands for 10^exponent. */
  at(exponent) {
    return this.digits * power(this.exponent - exponent);
  }

  plus(other) {
    const exponent = Math.min(this.exponent, other.exponent);
    return new Decimal(this.at(exponent) + other.at(exponent), exponent);
  }

  minus(other) {
    return this.plus(new Decimal(-other.digits, other.exponent));
  }

  times(other) {
    return new Decimal(this.digits * other.digits, this.exponent + other.exponent);
  }

  /** Drops the digits below 10^exponent. */
  rounded(exponent) {
    if (this.exponent >= exponent) return this;
    const unit = power(exponent - this.exponent);
    const half = this.digits < 0n ? -unit / 2n : unit / 2n;
    return new Decimal((this.digits + half) / unit, exponent);
  }

  /** The exponent of the first digit: 1 for 42, -3 for 0.0042. */
  get size() {
    return String(this.digits).replace('-', '').length - 1 + this.exponent;
  }

  /** Keeps so many digits. */
  withDigits(count) {
    return this.rounded(this.size - count + 1);
  }

  /** This number divided by another one, as an ordinary number. */
  over(other) {
    const lead = (number) => Number(`${number.digits}e${number.exponent - number.size}`);
    return (lead(this) / lead(other)) * 10 ** (this.size - other.size);
  }

  /** All digits, as a person would write them. */
  toString() {
    const [sign, digits] = this.digits < 0n ? ['-', String(-this.digits)] : ['', String(this.digits)];
    if (this.exponent >= 0) return sign + digits + '0'.repeat(this.digits === 0n ? 0 : this.exponent);
    const all = digits.padStart(1 - this.exponent, '0');
    const [whole, rest] = [all.slice(0, this.exponent), all.slice(this.exponent).replace(/0+$/, '')];
    return sign + whole + (rest && `.${rest}`);
  }

  /** The number with an exponent, if it is small: 1.9e-191. */
  toShort() {
    if (this.size >= -4) return String(this);
    const digits = String(this.digits).replace(/0+$/, '');
    return `${digits[0]}${digits.length > 1 ? '.' : ''}${digits.slice(1)}e${this.size}`;
  }
}
