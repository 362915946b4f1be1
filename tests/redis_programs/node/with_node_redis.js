const { createClient } = require("redis-4");
const { run, same, urls } = require("./steps");

const client = createClient({ url: urls[0] });

run({
  async "get and set"() {
    await client.connect();
    await client.set("key", "value", { EX: 60, NX: true });
    same(await client.get("key"), "value");
  },
  async multi() {
    same(await client.multi().set("another-key", "1").get("key").exec(), ["OK", "value"]);
  },
  async scanIterator() {
    await Promise.all(Array.from({ length: 500 }, (_, n) => client.set(`item:${n}`, n)));
    const seen = [];
    for await (const key of client.scanIterator({ MATCH: "item:*", TYPE: "string" }))
      if (seen.push(key) > 5000) throw new Error("the scan does not end");
    same(new Set(seen).size, 500);
  },
});
