/**
 * Names of keys, which are any bytes. In a string, a byte that is not part of UTF-8 is the lone surrogate 0xDC00 + byte,
 * which no text contains. So prefixes, comparisons and drafts work as for any other name.
 */

const RAW_BYTE = /[\udc80-\udcff]/gu;
const DECODER = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** @param {string} escaped */
const hex = (escaped) => (escaped.charCodeAt(0) - 0xdc00).toString(16).toUpperCase();

/** @param {string} binary one character for each byte */
export const nameOfBytes = (binary) =>
  binary.replace(/[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[\x80-\xff]/g, (part) => {
    const bytes = Uint8Array.from(part, (byte) => byte.charCodeAt(0));
    try {
      return DECODER.decode(bytes);
    } catch {
      return String.fromCharCode(...Array.from(bytes, (byte) => 0xdc00 + byte));
    }
  });

/** @param {string} name */
export const encodeName = (name) =>
  name.replace(/([\udc80-\udcff])|[^\udc80-\udcff]+/gu, (part, raw) =>
    raw ? `%${hex(raw)}` : encodeURIComponent(part.toWellFormed()),
  );

/** @param {string} encoded */
export const decodeName = (encoded) =>
  encoded.replace(/(%[\da-f]{2})+/gi, (run) =>
    nameOfBytes(run.replace(/%(..)/g, (_, byte) => String.fromCharCode(parseInt(byte, 16)))),
  );

/**
 * Spells raw bytes as `\xE9`.
 *
 * @param {string} text
 */
export const printable = (text) => (text.isWellFormed() ? text : text.replace(RAW_BYTE, (raw) => `\\x${hex(raw)}`));

/**
 * Returns the last part of a key, with its final slash if it has one.
 *
 * @param {string} key
 */
export const lastPart = (key) => key.slice(parentOf(key).length);

/** @param {string} key */
export const parentOf = (key) => key.slice(0, key.slice(0, -1).lastIndexOf('/') + 1);

/**
 * Consul's routes replace raw bytes. Returns such a name up to the prefix that is still exact, and any other as it is.
 *
 * @param {string} name
 */
export const exactPart = (name) => name.replace(/[^/]*\ufffd.*/s, '');
