// A fake of Azure Service Bus, on loopback. Usage: node main.js PORT CERTIFICATE KEY
//
// It serves AMQP on PORT and the management API on PORT + 1000, each with TLS on the port above. It follows Microsoft's
// documentation, and sdk_check.py checks it against Microsoft's client. It keeps everything in memory, and has no
// expiry of messages, filters, quotas or idle limits. It throttles the consumers of an entity whose `UserMetadata` is
// `throttled`, and the senders of a queue where that is `metered`.
'use strict';

const fs = require('fs');
const http = require('http');
const https = require('https');

const amqp = require('./amqp');
const atom = require('./atom');
const { Namespace } = require('./namespace');

const HOST = '127.0.0.1';

const [port, certificate, key] = process.argv.slice(2);
const tls = { cert: fs.readFileSync(certificate), key: fs.readFileSync(key) };
const namespace = new Namespace();

// The provisioning script waits for PORT, so that listener comes last.
http.createServer(atom.handler(namespace)).listen(Number(port) + 1000, HOST);
https.createServer(tls, atom.handler(namespace)).listen(Number(port) + 1001, HOST);
amqp.serve(namespace, [
  { host: HOST, port: Number(port) + 1, transport: 'tls', ...tls },
  { host: HOST, port: Number(port) },
]);
