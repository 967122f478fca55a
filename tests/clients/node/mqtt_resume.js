// mqtt.js with a persistent session: URL CLIENT_ID COUNT [FILTER].
// Subscribes at QoS 2 if it is given a filter, prints the payloads of COUNT messages, and disconnects.
'use strict';

const mqtt = require('mqtt');

const [url, clientId, count, filter] = process.argv.slice(2);
const client = mqtt.connect(url, { clientId, clean: false, reconnectPeriod: 0 });
let left = Number(count);

client.on('connect', () => {
  if (filter) client.subscribe(filter, { qos: 2 }, () => client.end());
});
client.on('message', (_topic, payload) => {
  console.log(payload.toString());
  left -= 1;
  if (left === 0) setImmediate(() => client.end());
});
