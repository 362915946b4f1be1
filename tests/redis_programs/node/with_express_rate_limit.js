const express = require("express");
const { rateLimit } = require("express-rate-limit");
const { RedisStore } = require("rate-limit-redis");
const { createClient } = require("redis");
const { run, same, serve, together, urls } = require("./steps");

async function start(url) {
  const client = await createClient({ url }).connect();
  const store = new RedisStore({ sendCommand: (...args) => client.sendCommand(args) });
  const limiter = rateLimit({ windowMs: 15 * 60 * 1000, limit: 10, store });
  const app = express().use(limiter);
  return { limiter, address: await serve(app.get("/", (req, res) => res.end())) };
}

let sites;
const visit = async (node) => (await fetch(sites[node].address)).status;

run({
  async limit() {
    sites = await Promise.all(urls.map(start));
    same((await together(10, visit)).sort(), [...Array(10).fill(200), ...Array(20).fill(429)]);
  },
  async "getKey and resetKey"() {
    same((await sites[0].limiter.getKey("127.0.0.1")).totalHits, 30);
    await sites[0].limiter.resetKey("127.0.0.1");
    same(await visit(1), 200);
  },
});
