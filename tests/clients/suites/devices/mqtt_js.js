// The driver of MQTT.js. __init__.py describes the arguments.
'use strict';

const timers = require('timers/promises');
const mqtt = require('mqtt');

const SLEEP_MS = 200;

const [action, url, clientId, argument] = process.argv.slice(2);

function report(event) {
  console.log(JSON.stringify(event));
}

// MQTT.js acknowledges a command, and reads the next packet, only after `done` was called.
function handle(command, done) {
  const [number, milliseconds] = command.payload.toString().split(' ').map(Number);
  setTimeout(() => {
    report({ handled: number });
    done();
  }, milliseconds);
}

async function receive(clean) {
  const client = mqtt.connect(url, { clientId, clean });
  client.handleMessage = handle;
  client.on('error', (error) => console.error(error.message));

  await client.subscribeAsync(`commands/${clientId}`, { qos: 1 });
  report({ subscribed: true });
}

async function wake(number) {
  const client = await mqtt.connectAsync(url, { clientId });
  await client.subscribeAsync(`commands/${clientId}`, { qos: 1 });
  await client.publishAsync(`readings/${clientId}`, String(number), { qos: number % 3 });
  await client.endAsync();
}

async function main() {
  if (action === 'receive') {
    await receive(argument === 'clean');
  } else {
    for (let number = 0; number < Number(argument); number += 1) {
      await wake(number);
      await timers.setTimeout(SLEEP_MS);
    }
  }
}

main();
