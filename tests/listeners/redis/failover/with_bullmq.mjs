// As jobs.py: with arguments it sends jobs, and without it is a worker.
import { appendFileSync, existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";
import { connection } from "./connection.mjs";

const record = (file, number) => appendFileSync(file, `${number} ${Date.now() / 1000}\n`);
const [count] = process.argv.slice(2).map(Number), began = Date.now();

async function work({ data: { number } }) {
  if (number === 0 && !existsSync("held")) {
    record("held", process.pid);
    await sleep(3600_000);
  }
  record("executed", number);
}

if (count === undefined) {
  const options = { connection, concurrency: 16, lockDuration: 10_000, stalledInterval: 5000, maxStalledCount: 9 };
  new Worker("trial", work, options).on("error", console.error);
} else {
  const queue = new Queue("trial", { connection }).on("error", console.error);
  const send = async (number, due) => {
    const add = () => queue.add("work", { number }, { delay: Math.max(0, due - Date.now()) });
    while (!(await add().catch(() => sleep(100))));
    record("accepted", number);
  };
  const sendAll = (next, end, due) =>
    Promise.all(Array.from({ length: 32 }, async () => { while (next < end) await send(next++, due); }));
  await sendAll(0, count >> 1, 0);
  const due = Math.floor((Date.now() + (Date.now() - began) * 1.75) / 1000);
  record("due", due);
  await sendAll(count >> 1, count, 1000 * due);
  for (;;) await send(-1, 0).then(() => sleep(1000));
}
