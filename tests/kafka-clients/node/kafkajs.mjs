// KafkaJS as a client of test_clients.py.
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import kafkajs from "kafkajs";

const [addresses, topic, groupId] = process.argv.slice(2);
const { TRUNKLINE_CA: ca, TRUNKLINE_TOKEN: password } = process.env;
const security = ca ? { ssl: { ca: readFileSync(ca) }, sasl: { mechanism: "plain", username: "token", password } } : {};
// The default, five retries with a doubling delay, can end before a failover does.
const retry = { retries: 30, maxRetryTime: 1000 };
const kafka = new kafkajs.Kafka({ brokers: addresses.split(","), retry, ...security });
const producer = kafka.producer({ retry });
// A consumer retries an unreachable coordinator, with a fetch each time. Only then does it restart, as a new member that
// waits for the session of the old one to expire.
const consumer = kafka.consumer({ groupId, retry: { retries: 1 }, maxWaitTimeInMs: 500, sessionTimeout: 6000 });

await Promise.all([producer.connect(), consumer.connect()]);
await consumer.subscribe({ topic, fromBeginning: true });
await consumer.run({ eachMessage: async ({ partition, message }) => console.log(`received ${partition} ${message.offset} ${message.value}`) });
for await (const line of createInterface({ input: process.stdin })) {
  const [sent] = await producer.send({ topic, messages: [{ key: line, value: line }] });
  console.log(`produced ${sent.partition} ${sent.baseOffset} ${line}`);
}
await Promise.all([producer.disconnect(), consumer.disconnect()]);
// After a failover, KafkaJS can leave a connection open, which would keep the process running.
process.exit();
