// Prints the first COUNT records of a topic as JSON, with kafkajs as it is installed: without codec plug-ins.
'use strict';

const { Kafka, logLevel } = require('kafkajs');

const [bootstrap, topic, count] = process.argv.slice(2);

async function main() {
  const kafka = new Kafka({ brokers: [bootstrap], logLevel: logLevel.NOTHING });
  const consumer = kafka.consumer({ groupId: `plain-${process.pid}`, maxWaitTimeInMs: 100 });
  await consumer.connect();
  await consumer.subscribe({ topics: [topic], fromBeginning: true });
  const records = [];
  await new Promise((resolve, reject) => {
    consumer.on(consumer.events.CRASH, ({ payload }) => payload.restart || reject(payload.error));
    const eachMessage = async ({ message: { offset, timestamp, key, value } }) => {
      if (records.push([Number(offset), Number(timestamp), `${key}`, `${value}`]) === Number(count)) resolve();
    };
    consumer.run({ autoCommit: false, eachMessage }).catch(reject);
  });
  process.stdout.write(JSON.stringify(records), () => process.exit(0));
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
