// The HTTP management API: creates, describes and deletes entities.
'use strict';

const { pathOf } = require('./namespace');
const tokens = require('./tokens');

/** @import { IncomingMessage, RequestListener } from 'http' */
/** @import { Namespace } from './namespace' */
/** @import { Queue, Settings } from './queue' */
/** @typedef {[status: number, body?: string]} Answer */

const ATOM = 'http://www.w3.org/2005/Atom';
const DESCRIPTIONS = 'http://schemas.microsoft.com/netservices/2010/10/servicebus/connect';
const COUNTS = 'http://schemas.microsoft.com/netservices/2011/06/servicebus';
const NEVER = 'P10675199DT2H48M5.4775807S';
/** Each setting that the fake reports, with Service Bus's default. */
const DEFAULTS = {
  LockDuration: 'PT1M',
  RequiresSession: 'false',
  DefaultMessageTimeToLive: NEVER,
  DeadLetteringOnMessageExpiration: 'false',
  MaxDeliveryCount: '10',
  AutoDeleteOnIdle: NEVER,
  EnablePartitioning: 'false',
  UserMetadata: 'none',
};

/**
 * @param {Namespace} namespace
 * @returns {RequestListener}
 */
function handler(namespace) {
  return (request, response) => {
    /** @type {Buffer[]} */
    const chunks = [];
    request.on('data', (chunk) => chunks.push(chunk));
    request.on('end', () => {
      const [status, body] = answer(namespace, request, Buffer.concat(chunks).toString());
      response.writeHead(status, { 'content-type': 'application/atom+xml' }).end(body);
    });
  };
}

/**
 * @param {Namespace} namespace
 * @param {IncomingMessage} request
 * @param {string} xml
 * @returns {Answer}
 */
function answer(namespace, { method, url = '', headers }, xml) {
  const path = pathOf(url.split('?')[0]);
  const grant = tokens.verify(headers.authorization ?? '');
  if (!grant?.manages || !tokens.covers(grant, path)) return [401];
  if (method === 'PUT') return create(namespace, path, xml);
  if (!namespace.has(path)) return [404];
  if (method === 'GET' && namespace.queues.get(path)?.throttles()) return [503];
  if (method === 'GET') return [200, describe(namespace, path)];
  if (method !== 'DELETE') return [405];
  namespace.delete(path);
  return [200];
}

/**
 * @param {Namespace} namespace
 * @param {string} path
 * @param {string} xml
 * @returns {Answer}
 */
function create(namespace, path, xml) {
  const [topic, subscription] = path.split('/subscriptions/');
  if (namespace.has(path)) return [409];
  if (subscription && !namespace.topics.has(topic)) return [404];
  if (xml.includes('TopicDescription')) namespace.topics.add(path);
  else namespace.createQueue(path, parseSettings(xml));
  return [201, describe(namespace, path)];
}

/**
 * @param {string} xml
 * @returns {Settings}
 */
function parseSettings(xml) {
  /** @param {[string, string]} setting */
  const read = ([name, fallback]) => [name, xml.match(new RegExp(`[<:]${name}>([^<]+)</`))?.[1] ?? fallback];
  const elements = Object.fromEntries(Object.entries(DEFAULTS).map(read));
  /** @param {string} unit */
  const part = (unit) => Number(elements.LockDuration.match(new RegExp(`([\\d.]+)${unit}`))?.[1] ?? 0);
  return {
    elements,
    lockMs: 1000 * (60 * part('M') + part('S')),
    maxDeliveries: Number(elements.MaxDeliveryCount),
    requiresSession: elements.RequiresSession === 'true',
    partitions: elements.EnablePartitioning === 'true' ? 16 : 1,
    isThrottled: elements.UserMetadata === 'throttled',
    isMetered: elements.UserMetadata === 'metered',
    isStrict: elements.UserMetadata === 'strict',
  };
}

/**
 * @param {Namespace} namespace
 * @param {string} path
 */
function describe(namespace, path) {
  const queue = namespace.queues.get(path);
  const unpartitioned = element('EnablePartitioning', false);
  let [kind, content] = ['Topic', element('DefaultMessageTimeToLive', NEVER) + unpartitioned];
  if (queue && path.includes('/subscriptions/')) [kind, content] = ['Subscription', queueElements(queue)];
  else if (queue) [kind, content] = ['Queue', queueElements(queue)];
  const description = element(`${kind}Description`, content, ` xmlns="${DESCRIPTIONS}"`);
  const title = element('title', path.slice(path.lastIndexOf('/') + 1));
  return element('entry', title + element('content', description, ' type="application/xml"'), ` xmlns="${ATOM}"`);
}

/** @param {Queue} queue */
function queueElements(queue) {
  const [active, dead] = [queue.entries.size, queue.deadLetters?.entries.size ?? 0];
  const counts = element('d2p1:ActiveMessageCount', active) + element('d2p1:DeadLetterMessageCount', dead);
  const settings = Object.entries(queue.settings.elements).map(([name, value]) => element(name, value));
  // Azure reports these only as metrics.
  if (queue.settings.isMetered) settings.push(element('Senders', queue.senders), element('RejectedSends', queue.rejectedSends));
  return settings.join('') + element('MessageCount', active + dead) + element('CountDetails', counts, ` xmlns:d2p1="${COUNTS}"`);
}

/**
 * @param {string} name
 * @param {string | number | boolean} content
 */
function element(name, content, attributes = '') {
  return `<${name}${attributes}>${content}</${name}>`;
}

module.exports = { handler };
