// Uses a gateway through a Redis client for Node.js: node client.js PACKAGE URL

const assert = require("node:assert/strict");

const [name, url] = process.argv.slice(2);
const library = require(name);

async function main() {
  const client = name === "ioredis" ? new library(url) : await library.createClient({ url }).connect();
  assert.equal(await client.get("from-python"), "hello");
  assert.equal(await client.set(name, "grüße"), "OK");
  assert.equal(await client.expire(name, 1000), 1);
  const pipelined = [1, 2, 3].map(() => client.incr(`${name}:count`));
  assert.deepEqual(await Promise.all(pipelined), [1, 2, 3]);
  await assert.rejects(client.multi().del(name).exec(), /MULTI is not supported/);
  await client.quit();
}

main();
