// KafkaJS as a client of test_clients.py.
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import kafkajs from "kafkajs";

const [address, topic, groupId] = process.argv.slice(2);
const { TRUNKLINE_CA: ca, TRUNKLINE_TOKEN: password } = process.env;
const security = ca ? { ssl: { ca: readFileSync(ca) }, sasl: { mechanism: "plain", username: "token", password } } : {};
// The default, five retries with a doubling delay, can end before a failover does.
const retry = { retries: 30, maxRetryTime: 1000 };
const kafka = new kafkajs.Kafka({ brokers: [address], retry, ...security });
const [producer, consumer] = [kafka.producer({ retry }), kafka.consumer({ groupId, retry })];

await Promise.all([producer.connect(), consumer.connect()]);
await consumer.subscribe({ topic, fromBeginning: true });
await consumer.run({ eachMessage: async ({ partition, message }) => console.log(`received ${partition} ${message.offset} ${message.value}`) });
for await (const line of createInterface({ input: process.stdin })) {
  const [sent] = await producer.send({ topic, messages: [{ key: line, value: line }] });
  console.log(`produced ${sent.partition} ${sent.baseOffset} ${line}`);
}
await Promise.all([producer.disconnect(), consumer.disconnect()]);
