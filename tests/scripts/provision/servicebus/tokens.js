// Verifies tokens. Every shared access policy has the key `dummy`, and all but `listen` have the Manage right.
// A bearer token is `dummy`, or `dummy.EXPIRY` with the expiry in seconds since 1970.
'use strict';

const crypto = require('crypto');

const { pathOf } = require('./namespace');

/** @typedef {{ scope: string, expiresAt: number, manages: boolean }} Grant */

const KEY = 'dummy';
const SIGNATURE_PREFIX = 'SharedAccessSignature ';

/**
 * Returns what a valid token grants. This ignores the declared type, because the Python SDK calls every token a JWT.
 * @param {string} token
 * @returns {Grant | undefined}
 */
function verify(token) {
  const grant = token.startsWith(SIGNATURE_PREFIX) ? signatureGrant(token) : bearerGrant(token);
  return grant && grant.expiresAt > Date.now() ? grant : undefined;
}

/**
 * @param {string} token
 * @returns {Grant | undefined}
 */
function signatureGrant(token) {
  const fields = Object.fromEntries(token.slice(SIGNATURE_PREFIX.length).split('&').map((field) => field.split('=')));
  const signature = crypto.createHmac('sha256', KEY).update(`${fields.sr}\n${fields.se}`).digest('base64');
  if (signature !== decodeURIComponent(fields.sig)) return undefined;
  return { scope: pathOf(decodeURIComponent(fields.sr)), expiresAt: 1000 * fields.se, manages: fields.skn !== 'listen' };
}

/**
 * @param {string} token
 * @returns {Grant | undefined}
 */
function bearerGrant(token) {
  const [key, expiry = Infinity] = token.replace(/^Bearer /, '').split('.');
  return key === KEY ? { scope: '', expiresAt: 1000 * Number(expiry), manages: true } : undefined;
}

/**
 * Returns whether a grant is unexpired and covers the entity at `path`.
 * @param {Grant} grant
 * @param {string} path
 */
function covers(grant, path) {
  return grant.expiresAt > Date.now() && (grant.scope === '' || `${path}/`.startsWith(`${grant.scope}/`));
}

module.exports = { covers, verify };
