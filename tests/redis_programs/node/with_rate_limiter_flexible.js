const Redis = require("ioredis");
const { RateLimiterRedis } = require("rate-limiter-flexible");
const { run, same, together, urls } = require("./steps");

const limiters = urls.map(
  (url) => new RateLimiterRedis({ storeClient: new Redis(url), points: 10, duration: 600 }),
);
const [limiter] = limiters;
const refused = (reason) => (reason instanceof Error ? Promise.reject(reason) : false);
const allows = (node, key) => limiters[node].consume(key).then(() => true, refused);

run({
  async consume() {
    same((await together(30, (node) => allows(node, "ada"))).filter(Boolean).length, 10);
    same((await limiter.get("ada")).consumedPoints, 90);
  },
  async "penalty and reward"() {
    await limiter.penalty("bob", 5);
    same((await limiter.reward("bob", 2)).remainingPoints, 7);
  },
  async "block and delete"() {
    await limiter.block("eve", 60);
    same(await allows(1, "eve"), false);
    await limiter.delete("eve");
    same(await allows(1, "eve"), true);
  },
});
