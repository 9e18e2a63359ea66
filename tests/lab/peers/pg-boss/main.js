// pg-boss's side of `lab jobs`. The lab's README describes the commands.

import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { Client } from "pg";
import { PgBoss } from "pg-boss";

/** @typedef {{ n: number, account_id: number, call?: boolean }} Credit */

const QUEUE = "credits";
const CALL_MS = 100;
/** The shortest interval that pg-boss allows. */
const POLL_SECONDS = 0.5;
const STATEMENTS = {
  credit: "UPDATE accounts SET balance = balance + $1 WHERE id = $2",
  record: "INSERT INTO ledger (event_id, account_id, amount) VALUES ($1, $2, $3)",
};

const connectionString = process.env.DATABASE_URL;

async function start() {
  const boss = new PgBoss({ connectionString, max: 20 });
  boss.on("error", console.error);
  await boss.start();
  await boss.createQueue(QUEUE);
  return boss;
}

/**
 * Runs a prepared statement, as the other queues' programs do.
 * @param {import("pg-boss").Db} transaction
 * @param {keyof typeof STATEMENTS} name
 * @param {unknown[]} values
 */
function execute(transaction, name, values) {
  // @ts-expect-error pg-boss declares a string, but passes it to node-postgres, which prepares only named statements.
  return transaction.executeSql({ name, text: STATEMENTS[name] }, values);
}

/**
 * @param {import("pg-boss").Job<Credit>[]} jobs
 * @param {import("pg-boss").Db} transaction
 */
async function creditAll(jobs, transaction) {
  // Sorted, so that concurrent batches cannot deadlock.
  const credits = jobs.map((job) => job.data).toSorted((a, b) => a.account_id - b.account_id);
  await Promise.all(credits.filter((credit) => credit.call).map(() => setTimeout(CALL_MS)));
  for (const { n, account_id } of credits) {
    await execute(transaction, "credit", [1, account_id]);
    await execute(transaction, "record", [String(n), account_id, 1]);
  }
}

/**
 * @param {number} localConcurrency
 * @param {number} batchSize
 */
async function work(localConcurrency, batchSize) {
  const boss = await start();
  const polling = { pollingIntervalSeconds: POLL_SECONDS, burstWhenBatchFull: true };
  await boss.work(QUEUE, { transactional: true, localConcurrency, batchSize, ...polling }, creditAll);
}

/** @param {boolean} call */
async function submit(call) {
  const boss = await start();
  const client = new Client({ connectionString });
  await client.connect();
  /** @type {import("pg-boss").Db} */
  const db = { executeSql: (text, values) => client.query(text, values) };
  /** @type {(n: number) => Credit} */
  const credit = (n) => ({ n, account_id: (((n * n * 7_919 + n) % 1_000_003) % 1_000) + 1, call: call || undefined });
  console.log("ready");
  for await (const line of createInterface({ input: process.stdin })) {
    const [first, count, each, mark] = line.split(" ").map(Number);
    for (let next = first; next < first + count; next += each) {
      const length = Math.min(each, first + count - next);
      const jobs = Array.from({ length }, (_, index) => ({ data: credit(next + index) }));
      await client.query("BEGIN");
      await boss.insert(QUEUE, jobs, { db });
      if (mark === 1) {
        await client.query("INSERT INTO sent (event_id) VALUES ($1)", [String(next)]);
      }
      await client.query("COMMIT");
    }
    console.log("done");
  }
  await client.end();
  await boss.stop();
}

const [command, ...operands] = process.argv.slice(2);
if (command === "submit" && ["credit", "call"].includes(operands[0])) {
  await submit(operands[0] === "call");
} else if (command === "work" && operands.length === 2) {
  await work(Number(operands[0]), Number(operands[1]));
} else {
  throw new Error("expected `submit credit|call` or `work WORKERS BATCH`");
}
