// mqtt.js as a subscriber that accepts topic aliases: URL FILTER MAXIMUM COUNT.
// Prints a line once subscribed, then [topic, topic on the wire, alias] for each of COUNT messages.
'use strict';

const mqtt = require('mqtt');

const [url, filter, maximum, count] = process.argv.slice(2);
const client = mqtt.connect(url, {
  protocolVersion: 5,
  reconnectPeriod: 0,
  properties: { topicAliasMaximum: Number(maximum) },
});
let left = Number(count);

client.on('connect', () => client.subscribe(filter, { qos: 1 }, () => console.log('subscribed')));
client.on('message', (topic, _payload, packet) => {
  console.log(JSON.stringify([topic, packet.topic, packet.properties?.topicAlias ?? null]));
  left -= 1;
  if (left === 0) client.end();
});
