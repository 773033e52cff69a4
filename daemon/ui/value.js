/** Values of keys, which are bytes and usually text. */

/** Characters that no text has. */
const BINARY = /[\0-\x08\x0e-\x1a\x1c-\x1f]/;

/** @param {string | null | undefined} base64 */
export const bytes = (base64) => Uint8Array.from(atob(base64 ?? ''), (byte) => byte.charCodeAt(0));

/**
 * Returns the text, or `null` if the value is none.
 *
 * @param {string | null | undefined} base64
 */
export function text(base64) {
  try {
    const found = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes(base64));
    return BINARY.test(found) ? null : found;
  } catch {
    return null;
  }
}

/**
 * Returns a JSON object or array of one line with a line for each member, and `null` for any other text. It changes only white space,
 * because parsing would round large numbers.
 *
 * @param {string} value
 */
export function indentedJson(value) {
  if (!/^[[{].*\n?$/.test(value)) return null;
  try {
    JSON.parse(value);
  } catch {
    return null;
  }
  let depth = 0;
  const newLine = () => `\n${'  '.repeat(depth)}`;
  return value.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[[\]{},:]|\s+/g, (token) => {
    depth += Number(token === '{' || token === '[') - Number(token === '}' || token === ']');
    if (['{', '[', ','].includes(token)) return token + newLine();
    if (['}', ']'].includes(token)) return newLine() + token;
    return token === ':' ? ': ' : token.trim();
  });
}

/** @param {number} count */
export function size(count) {
  if (count < 1024) return count === 1 ? '1 byte' : `${count} bytes`;
  const kib = count / 1024;
  return kib < 1024 ? `${Math.round(kib)} KiB` : `${(kib / 1024).toFixed(1)} MiB`;
}

/**
 * Names a token. The API describes the first one as Consul does, but in Konsul a bootstrap token forms a cluster.
 *
 * @param {string | undefined} description
 * @param {string} accessor
 */
export const tokenLabel = (description, accessor) =>
  description === 'Bootstrap Token (Global Management)'
    ? 'Initial management token'
    : description || `token ${accessor.slice(0, 8)}`;

/**
 * Names the client that made a change. Only the end of a session deletes a key without a client.
 *
 * @param {Writer | null | undefined} writer
 * @param {string} kind
 */
export function by(writer, kind = '') {
  switch (writer?.kind) {
    case 'token':
      return tokenLabel(writer.name, writer.id);
    case 'user':
      return writer.name || `user ${writer.id}`;
    case 'node':
      return `no token, via ${writer.name || writer.id}`;
    case 'restore':
      return 'a restore';
    default:
      return kind === 'deleted' ? 'session end' : 'unknown';
  }
}

/**
 * Says what a change, or a group of changes, has done.
 *
 * @param {Change} change
 */
export const kindOfChange = ({ kind, group }) =>
  group?.created ? `${group.keys - group.created} changed, ${group.created} created` : kind;
