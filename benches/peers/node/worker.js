// The worker for redis-semaphore and node-redlock. See ../protocol.rs for the protocol. It only
// implements the commands that the interoperability check uses.
const net = require('node:net');
const readline = require('node:readline');
const { setTimeout } = require('node:timers/promises');
const Redis = require('ioredis');
const { Mutex } = require('redis-semaphore');
const { default: Redlock } = require('redlock');

const TTL = 30000;

const [port, library, url] = process.argv.slice(2);
const client = new Redis(url);
const redlock = new Redlock([client], { retryCount: -1 });
const now = process.hrtime.bigint;
const sleep = (nanos) => setTimeout(Number(nanos) / 1e6);

async function acquire(name) {
  if (library === 'node-redlock') return redlock.acquire([name], TTL);
  // redis-semaphore adds this prefix itself.
  const key = name.replace(/^mutex:/, '');
  const mutex = new Mutex(client, key, { lockTimeout: TTL, acquireTimeout: TTL });
  await mutex.acquire();
  return mutex;
}

async function run(name, end, pause, ...holds) {
  const samples = [];
  for (let i = 0; i === 0 || now() < BigInt(end); i += 1) {
    const lockName = name.endsWith(':') ? name + i : name;
    const started = now();
    const lock = await acquire(lockName);
    const acquired = now();
    await sleep(holds[i % holds.length]);
    const releasing = now();
    await lock.release();
    samples.push(started, acquired, releasing, now());
    await sleep(pause);
  }
  return samples;
}

async function serve(harness) {
  let samples = [];
  for await (const line of readline.createInterface({ input: harness })) {
    const [command, ...args] = line.split(' ');
    if (command === 'run') {
      samples = await run(...args);
      harness.write('\n');
    } else if (command === 'samples') {
      harness.write(`${samples.join(' ')}\n`);
    } else {
      throw new Error(`unknown command: ${command}`);
    }
  }
}

const harness = net.connect(Number(port), '127.0.0.1');
serve(harness).then(
  () => process.exit(0),
  (error) => harness.end(`error ${error}\n`, () => process.exit(1)),
);
